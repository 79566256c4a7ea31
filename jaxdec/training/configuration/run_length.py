"""Values for a recipe's fields that follow the run's size, also when a flag changes it."""

import types
from collections.abc import Callable, Sequence
from typing import Any

from ml_collections import ConfigDict, FieldReference

from jaxdec.training.configuration import fields


def boundaries(config: ConfigDict, epochs: Sequence[int], *, of: int) -> FieldReference:
    """Returns the steps at which the given `epochs` end, if the whole run counts as `of` epochs."""
    return _derived(_boundaries, tuple(epochs), config.get_ref("steps"), of)


def interval(config: ConfigDict, epochs: int, *, of: int) -> FieldReference:
    """Returns the steps in `epochs` out of `of` epochs, or more than the run has if that is 0."""
    return _derived(_interval, epochs, config.get_ref("steps"), of)


class Warmup(FieldReference):
    """A warm-up that keeps its full length while a user's code may still compute with it."""

    fits_run = False

    def get(self) -> Any:
        is_overridden = not self._ops
        return super().get() if self.fits_run or is_overridden else self._value

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__ = dict(state)  # The base class would drop `fits_run` from a deep copy.


def warmup(config: ConfigDict, steps: int) -> FieldReference:
    """Returns `steps`, or in a `completed` config a tenth of a run that ends within them."""
    return Warmup(steps, op=types.SimpleNamespace(fn=_warmup, args=[config.get_ref("steps")]))


def open_warmups(config: ConfigDict) -> list[Warmup]:
    """Returns the references in a config's warm-up that do not follow `config.steps` yet."""
    field, found = fields.flat(config).get("schedule.warmup_steps"), []
    while isinstance(field, FieldReference):
        if isinstance(field, Warmup) and not field.fits_run:
            found.append(field)
        field = field._value
    return found


def schedule(config: ConfigDict, name: str) -> FieldReference:
    """Returns "steps" or "inverse_sqrt", or "constant" if the run is too short for that shape."""
    needed = config.schedule.get_ref("boundaries" if name == "steps" else "warmup_steps")
    return _derived(_schedule, name, needed, config.get_ref("steps"))


def per_host(config: ConfigDict, local: int) -> FieldReference:
    """Returns `local`, or half of the nodes if the alternating ring would have only one host."""
    others = config.get_ref("nodes"), config.topology.get_ref("name"), config.get_ref("elastic")
    return _derived(_per_host, local, *others)


def row_tokens(config: ConfigDict, tokens: int) -> FieldReference:
    """Returns `tokens`, or a node's whole batch if that would be between one and two such rows.

    An elastic run always gets `tokens`, because it must keep its rows when it is resized.
    """
    share = config.get_ref("batch_size") // config.get_ref("nodes")
    return _derived(_row_tokens, tokens, share, config.get_ref("elastic"))


def _derived(f: Callable[..., Any], value: Any, *others: Any) -> FieldReference:
    """Returns a reference to `f(value, *others)`. The others may be references."""
    return FieldReference(value, op=types.SimpleNamespace(fn=f, args=others))


def _warmup(wanted: int, steps: int) -> int:
    return wanted if wanted < steps else steps // 10


def _schedule(name: str, needed: Any, steps: int) -> str:
    return name if needed or steps >= 10 else "constant"


def _per_host(local: int, nodes: int, graph: str, is_elastic: bool) -> int:
    needs_two = graph == "alternating_exponential_ring" and not is_elastic
    return nodes // 2 if needs_two and 1 < nodes <= local else local


def _row_tokens(wanted: int, share: int, is_elastic: bool) -> int:
    return share if wanted < share < 2 * wanted and not is_elastic else wanted


def _boundaries(epochs: Sequence[int], steps: int, total: int) -> tuple[int, ...]:
    return tuple(sorted({steps * epoch // total for epoch in epochs} - {0}))


def _interval(epochs: int, steps: int, total: int) -> int:
    return steps * epochs // total or total
