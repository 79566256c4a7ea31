"""Recomputes batch statistics, whatever the framework and the momentum of their layers."""

import functools
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.errors import warn
from jaxdec.models.adapters.base import by_name, replaced

_Named = dict[str, np.ndarray]
_NEGLIGIBLE = 0.05  # The weight that the old statistics may keep without a warning.


def pooled(batch: PyTree, microbatches: int, *, mixes: bool) -> PyTree:
    """Joins the batches of all nodes, which have the shape [nodes, rows, ...].

    With `mixes`, each of the `microbatches` gets evenly spaced rows, and so data of several nodes.

    >>> pooled(np.arange(8).reshape(2, 4), microbatches=4, mixes=True).tolist()
    [0, 4, 1, 5, 2, 6, 3, 7]
    """

    def join(x: np.ndarray) -> np.ndarray:
        if mixes:
            x = x.reshape(-1, microbatches, *x.shape[2:]).swapaxes(0, 1)
        return x.reshape(-1, *x.shape[2:])

    return jax.tree.map(join, batch)


def rounds(batch: PyTree, microbatches: int, nodes: int) -> list[PyTree]:
    """Cuts a batch into microbatches, and returns them in groups of the shape [nodes, rows, ...].

    >>> [x.tolist() for x in rounds(np.arange(8), microbatches=4, nodes=2)]
    [[[0, 1], [2, 3]], [[4, 5], [6, 7]]]
    """

    def group(first: int, x: np.ndarray) -> np.ndarray:
        x = x.reshape(microbatches, -1, *x.shape[1:])
        return np.broadcast_to(x[first : first + nodes], (nodes, *x.shape[1:]))

    firsts = range(0, microbatches, nodes)
    return [jax.tree.map(functools.partial(group, first), batch) for first in firsts]


def recompute(
    update: Callable[[PyTree, PyTree], PyTree],
    statistics: PyTree,
    batches: Sequence[PyTree],
    per_batch: int = 1,
) -> PyTree:
    """Returns the mean statistics of `batches`, given a forward pass `update(statistics, batch)`.

    A moving average turns s into m s + (1 − m) b, where b is the batch's statistic. A pass from a
    huge s therefore reveals the momentum m, and a pass from 0 reveals b. If any state follows
    another rule, as with a counter for bias correction, the batches only continue the old state.
    `per_batch` of them make up one of the `recalibrate_batches`.
    """
    old = by_name(statistics)

    def filled(values: _Named) -> PyTree:
        cast = {k: np.full(old[k].shape, x, old[k].dtype) for k, x in values.items()}
        return replaced(statistics, cast)

    def after(values: _Named, batch: PyTree = batches[0]) -> _Named:
        return _numbers(update(filled(values), batch))

    start, new = _numbers(statistics), after({})
    changed = [k for k in start if not np.array_equal(start[k], new[k])]
    floats = {
        k: jnp.finfo(old[k].dtype) for k in changed if jnp.issubdtype(old[k].dtype, jnp.floating)
    }
    zeros = {k: np.zeros(()) for k in floats}
    huge = {k: np.array(2.0 ** (info.maxexp // 3)) for k, info in floats.items()}
    low, high = after(zeros), after(huge)
    momenta = {k: np.median((high[k] - low[k]) / huge[k]) for k in floats}
    momenta = {k: m for k, m in momenta.items() if 0 <= m < 1 - floats[k].eps}

    def is_moving_average(k: str) -> bool:
        error = abs(momenta[k] * start[k] + low[k] - new[k])
        return bool(np.all(error <= 8 * float(floats[k].eps) * (abs(start[k]) + abs(low[k]))))

    if all(k in momenta and is_moving_average(k) for k in changed):
        for batch in batches[1:]:
            low = jax.tree.map(np.add, low, after(zeros, batch))
        return filled({k: low[k] / len(batches) / (1 - m) for k, m in momenta.items()})
    if (slowest := max(momenta.values(), default=0)) ** len(batches) > _NEGLIGIBLE:
        warn(
            f"recalibrate_batches={len(batches) // per_batch} keeps {slowest ** len(batches):.0%} "
            "of the old statistics, because the model has other state than plain moving averages; "
            f"use at least {np.ceil(np.log(_NEGLIGIBLE) / np.log(slowest) / per_batch):.0f}"
        )
    return functools.reduce(update, batches, statistics)


def _numbers(tree: PyTree) -> _Named:
    """Copies all arrays to the host, in double precision."""
    return {k: np.asarray(x) * np.float64(1) for k, x in by_name(tree).items()}
