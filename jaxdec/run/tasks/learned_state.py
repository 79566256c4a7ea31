"""Finds out what the state of a model is computed from, such as a codebook or a weight average."""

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
            added = _inputs_of(jaxpr, outputs) - found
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


def without_batches(
    jaxpr: core.Jaxpr, state: Mapping[str, tuple[Any, Any]], batch: Collection[Any]
) -> frozenset[str]:
    """Returns the names of the state that no batch enters, such as an average of the weights.

    A counter that no such state reads may correct the bias of batch statistics, and is then not
    among them. The arguments are those of `find`.
    """

    def sources(names: Collection[str]) -> set[Any]:
        return _inputs_of(jaxpr, [state[name][1] for name in names]) if names else set()

    def search(names: list[str]) -> set[str]:  # One pass clears all weights of a teacher.
        if sources(names).isdisjoint(batch):
            return set(names)
        half = len(names) // 2
        return search(names[:half]) | search(names[half:]) if half else set()

    found = search(sorted(state))
    numbers = (k for k in found if state[k][0].aval.size == 1 and state[k][0] is not state[k][1])
    counters = {name for name in numbers if sources([name]) == {state[name][0]}}
    read = sources(found - counters)
    free = {name for name in counters if state[name][0] not in read}
    return frozenset(found - free if len(found) < len(state) else found)


def _inputs_of(jaxpr: core.Jaxpr, outputs: list[Any]) -> set[Any]:
    _, used = internals.dce_jaxpr(internals.replace_jaxpr(jaxpr, outvars=outputs))
    return {x for x, is_used in zip(jaxpr.invars, used, strict=True) if is_used}
