"""Values for a recipe's fields that follow `config.steps`, also when a flag changes it."""

import types
from collections.abc import Sequence

from ml_collections import ConfigDict, FieldReference


def boundaries(config: ConfigDict, epochs: Sequence[int], *, of: int) -> FieldReference:
    """Returns the steps at which the given `epochs` end, if the whole run counts as `of` epochs."""
    op = types.SimpleNamespace(fn=_boundaries, args=[config.get_ref("steps"), of])
    return FieldReference(tuple(epochs), op=op)


def interval(config: ConfigDict, epochs: int, *, of: int) -> FieldReference:
    """Returns the steps in `epochs` out of `of` epochs, or more than the run has if that is 0."""
    op = types.SimpleNamespace(fn=_interval, args=[config.get_ref("steps"), of])
    return FieldReference(epochs, op=op)


def _boundaries(epochs: Sequence[int], steps: int, total: int) -> tuple[int, ...]:
    return tuple(sorted({steps * epoch // total for epoch in epochs} - {0}))


def _interval(epochs: int, steps: int, total: int) -> int:
    return steps * epochs // total or total
