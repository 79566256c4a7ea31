"""Inspects the collectives in compiled HLO."""

from jaxdec.xla.compiled.hlo import HloModule


def collectives(text: str) -> dict[str, int]:
    """Returns the input bytes per device for each kind of collective that occurs."""
    module, total = HloModule(text), {}
    for computation, each in module.scheduled():
        if kind := module.collective(each):
            size = sum(array.bytes for array in module.read(computation, each))
            total[kind] = total.get(kind, 0) + size
    return total
