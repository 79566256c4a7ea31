"""Finds the state that a model learns from its batches without a gradient, such as a codebook."""

from collections.abc import Collection, Mapping
from typing import Any

from jax.extend import core

from jaxdec.xla import internals


def find(
    jaxpr: core.Jaxpr, loss: Any, state: Mapping[str, tuple[Any, Any]], batch: Collection[Any]
) -> frozenset[str]:
    """Returns the names of the state that is computed from a batch, and that affects a later loss.

    Either may happen through other state, as when a codebook is the ratio of two moving averages.

    Args:
      jaxpr: The training loss.
      loss: Its output with the minimized value.
      state: Its input and its output for each array of the state, by name.
      batch: Its inputs for the batch.
    """

    def inputs_of(outputs: list[Any]) -> set[Any]:
        """Returns the inputs on which outputs depend, in this step or through earlier ones."""
        found: set[Any] = set()
        while outputs:
            part = internals.replace_jaxpr(jaxpr, outvars=outputs)
            _, used = internals.dce_jaxpr(part)
            added = {x for x, is_used in zip(jaxpr.invars, used, strict=True) if is_used} - found
            found |= added
            outputs = [new for old, new in state.values() if old in added]
        return found

    read = inputs_of([loss]) if state else set()
    changed = {name: new for name, (old, new) in state.items() if old in read and new is not old}
    if inputs_of(list(changed.values())).isdisjoint(batch):  # One search serves most models.
        return frozenset()
    return frozenset(
        name for name, new in changed.items() if not inputs_of([new]).isdisjoint(batch)
    )
