"""Matches a checkpoint's arrays to a run's state by name, also for earlier jaxdec versions.

Version 0.1.0 nested the optimizer state of plain-pytree models differently, saved the intermediate
values from Flax's `sow`, and stored the batch statistics of some NNX models as trained or frozen
parameters.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any

import jax

from jaxdec._typing import PyTree
from jaxdec.models.adapters.base import by_name, is_key

Named = Mapping[str, Any]
ROUNDING_ERROR = "rounding_error"  # The field of `outer.RoundingState`.


class Selection(dict[str, Any]):
    """Some arrays of a state, by the names that `named_leaves` gives them within the whole."""


def named_leaves(tree: PyTree) -> dict[str, Any]:
    """Flattens a pytree to {dotted path: leaf}. The paths do not depend on the container types.

    >>> named_leaves({"a": [{"value": 1}]}) == named_leaves({"a.0": 1})
    True
    >>> named_leaves({"a": 1, "a.value": 2})
    {'a': 1, 'a.value': 2}
    """
    if isinstance(tree, Selection):
        return dict(tree)
    leaves = by_name(tree)
    return {
        name if (short := name.removesuffix(".value")) in leaves else short: x
        for name, x in leaves.items()
    }


def map_named(f: Callable[[str, Any], Any], tree: PyTree) -> PyTree:
    """Maps `f(name, leaf)` over a pytree, where `name` is the leaf's dotted path."""
    leaves = {name: f(name, x) for name, x in named_leaves(tree).items()}
    if isinstance(tree, Selection):
        return leaves
    return jax.tree.unflatten(jax.tree.structure(tree), leaves.values())


def stored_shape(x: Any) -> tuple[int, ...]:
    """Returns the shape with which an array is saved. PRNG keys are saved as raw key data."""
    return tuple((jax.eval_shape(jax.random.key_data, x) if is_key(x) else x).shape)


def upgraded(saved: Named, wanted: Named, frozen: Callable[[], Named]) -> dict[str, Any]:
    """Renames the arrays of a checkpoint from an earlier jaxdec version to their current names.

    Batch statistics that used to be trained or frozen parameters move to "statistics", and their
    optimizer state is dropped. Saved statistics that are not in `wanted` are dropped too.

    Args:
      saved: The leaves of the saved state, keyed by dotted path.
      wanted: The leaves of the state to restore into, keyed in the same way.
      frozen: Returns the run's frozen arrays, stacked over nodes. It is only called if needed.

    >>> saved = {"params.mean": 1, "opt_state.mu.mean": 2, "statistics.losses.0": 3}
    >>> upgraded(saved, {"statistics.mean": None}, dict)
    {'statistics.mean': 1}
    """
    missing = {
        name.removeprefix("statistics.")
        for name in wanted.keys() - saved.keys()
        if name.startswith("statistics.")
    }
    moved = {name: saved[f"params.{name}"] for name in missing if f"params.{name}" in saved}
    if len(moved) < len(missing):
        moved |= {name: x for name, x in frozen().items() if name in missing}
    endings = tuple(f".{name}" for name in moved)
    kept = {
        name: x
        for name, x in saved.items()
        if name in wanted or not (name.startswith("statistics.") or name.endswith(endings))
    }
    return kept | {f"statistics.{name}": x for name, x in moved.items()}


def as_saved(like: PyTree, names: Collection[str]) -> PyTree:
    """Returns a state with None for the rounding errors that a checkpoint with `names` lacks.

    Earlier versions of `diloco` rounded the models, and kept no errors.

    >>> as_saved({"outer": {"rounding_error": 1, "trace": 2}}, [])
    {'outer': {'rounding_error': None, 'trace': 2}}
    """
    return map_named(
        lambda name, x: x if name in names or ROUNDING_ERROR not in name.split(".") else None, like
    )


def difference(saved: Named, wanted: Named) -> str | None:
    """Describes the first array whose shape differs between `saved` and `wanted`, if any.

    Both map names to arrays. The leading axis, which indexes the nodes, is ignored.
    """
    theirs, ours = ({n: stored_shape(x)[1:] for n, x in each.items()} for each in (saved, wanted))
    for name in {**ours, **theirs}:
        if theirs.get(name) != ours.get(name):
            there, here = theirs.get(name, "missing"), ours.get(name, "missing")
            return f"{name.removeprefix('params.')} is {there} in the checkpoint but {here} here"
    return None
