"""A recipe's warm-up, which shrinks if a flag makes the run shorter than it."""

import types
from typing import Any

from ml_collections import ConfigDict, FieldReference

from jaxdec.config import fields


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


def _warmup(wanted: int, steps: int) -> int:
    return wanted if wanted < steps else steps // 10


def open_warmups(config: ConfigDict) -> list[Warmup]:
    """Returns the references in a config's warm-up that do not follow `config.steps` yet."""
    field, found = fields.flat(config).get("schedule.warmup_steps"), []
    while isinstance(field, FieldReference):
        if isinstance(field, Warmup) and not field.fits_run:
            found.append(field)
        field = field._value
    return found
