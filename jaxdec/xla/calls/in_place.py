"""Carries in-place updates of NNX objects out of a compiled function, as `nnx.jit` does.

JAX passes copies of the arguments to the function. The function therefore also returns the arrays
that it changed, and the caller writes them to the original objects.
"""

import functools
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
from jax.api_util import flatten_axes

from jaxdec._typing import PyTree


class OutputWithUpdates(NamedTuple):
    """The output of a function that updates its arguments."""

    result: Any
    changed: PyTree  # Like the arguments, with None for the arrays that stay as they are.


def with_reported_changes(
    f: Callable[..., Any], in_axes: Any, donate_argnums: int | Sequence[int]
) -> Callable[..., tuple[Any, PyTree]]:
    """Returns a function that calls `f`, and returns its result and the changes to its arguments.

    The changes have the structure of the arguments, so `in_axes` also describes their node axes.
    They omit objects that `f` returns, so that a function without side effects stays one.
    """
    donated = {donate_argnums} if isinstance(donate_argnums, int) else {*donate_argnums}

    @functools.wraps(f)
    def reported(*args: Any, **keywords: Any) -> tuple[Any, PyTree]:
        leaves, structure = jax.tree.flatten_with_path(args)
        paths = [path for path, _ in leaves]
        axes = dict(zip(paths, flatten_axes("in_axes", structure, in_axes), strict=True))
        before = dict(_arrays((*args, keywords)))
        result = f(*args, **keywords)
        returned = {id(x) for _, x in _arrays(result)}
        after = {
            path: x
            for path, x in _arrays((*args, keywords))
            if path in before and id(x) not in returned
        }
        changed = [path for path, x in after.items() if x is not before[path]]
        if shared := [path for path in changed if axes.get(path) is None]:
            raise ValueError(
                f"the function changes {jax.tree_util.keystr(shared[0][1:])} of an NNX object that "
                "all nodes share, so the change would be lost; give each node its own with "
                "jaxdec.nodes.stack, return the object, or change an nnx.clone of it"
            )
        kept = set(changed)
        if kept:  # Donation deletes the unchanged arrays of these objects too.
            kept.update(p for p in after if p[0].idx in donated and axes.get(p) is not None)
        if not kept:
            return result, jax.tree.map(lambda _: None, in_axes)
        return result, jax.tree.unflatten(
            structure, [after[path] if path in kept else None for path in paths]
        )

    return reported


def join_changes(result: Any, changed: PyTree) -> Any:
    """Returns `OutputWithUpdates(result, changed)`, or only `result` if no argument has changed."""
    return OutputWithUpdates(result, changed) if jax.tree.leaves(changed) else result


def write_back(args: tuple[Any, ...], output: Any) -> Any:
    """Applies the changes in the `output` of a call to its `args`, and returns the result."""
    if not isinstance(output, OutputWithUpdates):
        return output
    nnx = sys.modules["flax.nnx"]

    def write(old: Any, new: Any) -> None:
        if jax.tree.leaves(new):
            whole = jax.tree.map(lambda x, y: x if y is None else y, old, new)
            nnx.update(old, whole if isinstance(old, nnx.Variable) else nnx.state(whole))

    jax.tree.map(write, args, output.changed, is_leaf=_is_object)
    return output.result


def _is_object(x: Any) -> bool:
    nnx = sys.modules.get("flax.nnx")  # Other trainers need not have Flax.
    return nnx is not None and isinstance(x, nnx.Pytree | nnx.Variable)


def _arrays(tree: PyTree) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yields the path and value of each array inside the NNX objects of a pytree."""
    for outer, each in jax.tree.leaves_with_path(tree, _is_object):
        if _is_object(each):
            yield from (((*outer, *inner), x) for inner, x in jax.tree.leaves_with_path(each))
