"""Recomputes batch statistics, whatever the framework and the momentum of their layers."""

import functools
from collections.abc import Callable, Collection, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.errors import warn
from jaxdec.models.adapters.base import by_name, replace_leaves
from jaxdec.run.tasks.objective import Objective
from jaxdec.xla import internals

_Named = dict[str, np.ndarray]
_NEGLIGIBLE = 0.05  # The weight that the old statistics may keep without a warning.


def pool_batches(batch: PyTree, microbatches: int) -> PyTree:
    """Joins the batches of all nodes, which have the shape [nodes, rows, ...].

    Each of the `microbatches` gets evenly spaced rows, and so data of several nodes.

    >>> pool_batches(np.arange(8).reshape(2, 4), microbatches=4).tolist()
    [0, 4, 1, 5, 2, 6, 3, 7]
    """

    def join(x: np.ndarray) -> np.ndarray:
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
        return x[np.arange(first, first + nodes) % microbatches]

    firsts = range(0, microbatches, nodes)
    return [jax.tree.map(functools.partial(group, first), batch) for first in firsts]


def unread_state(objective: Objective, batch: PyTree) -> set[str]:
    """Returns the names of the state on which the test metrics of such a batch do not depend."""

    def scores(statistics: PyTree, params: PyTree, frozen: PyTree, batch: PyTree) -> PyTree:
        return objective(params, statistics, frozen, batch, jax.random.key(0), train=False)[1]

    pure = objective.pure
    traced = jax.make_jaxpr(scores)(pure.statistics, pure.params, pure.frozen, batch)
    is_read = dict(
        zip(by_name(pure.statistics), internals.dce_jaxpr(traced.jaxpr)[1], strict=False)
    )
    return {name for name in is_read if not is_read[name]}


def recompute(
    update: Callable[[PyTree, PyTree], PyTree],
    statistics: PyTree,
    batches: Sequence[PyTree],
    per_batch: int = 1,
    unread: Callable[[], Collection[str]] = tuple,
) -> PyTree:
    """Returns the mean statistics of `batches`, given a forward pass `update(statistics, batch)`.

    A moving average turns s into m s + (1 − m) b, where b is the batch's statistic. A pass from a
    huge s therefore reveals the momentum m, and a pass from 0 reveals b. If any state follows
    another rule, as with a counter for bias correction, the batches only continue the old state.
    The exception is the state that `unread` names, such as a seed, which stays as it is.
    `per_batch` of the batches make up one of the `recalibrate_batches`.
    """
    old = by_name(statistics)

    def filled(values: _Named) -> PyTree:
        cast = {k: np.full(old[k].shape, x, old[k].dtype) for k, x in values.items()}
        return replace_leaves(statistics, cast)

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

    others = set(changed) - momenta.keys()
    if all(map(is_moving_average, momenta)) and (not others or others.issubset(unread())):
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
