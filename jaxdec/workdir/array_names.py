"""Names the arrays of a state by their paths, so that a checkpoint can be matched to a run."""

from collections.abc import Callable, Mapping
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
