"""Evaluates a run whose nodes are MPI processes, without gathering their models."""

import itertools
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.data.indexed import InOrder
from jaxdec.distributed.placement import REPLICATED
from jaxdec.distributed.world import World
from jaxdec.models.adapters.base import by_name, is_overwritten, replace_leaves
from jaxdec.nodes import stacking
from jaxdec.run.evaluation.eval_batches import row_count
from jaxdec.run.evaluation.evaluate import Evaluation, with_node_means


class MpiEvaluation(Evaluation):
    """An `Evaluation` that all MPI processes call together, each with only its own node's model.

    The arrays have a node axis of length 1. The mean model comes from a ring all-reduce, so the
    memory and traffic of a process do not grow with the number of nodes.
    """

    def __init__(self, world: World, *args: Any, **kwargs: Any):
        super().__init__(*args, **kwargs)
        self._world = world
        self._means: dict[int, PyTree] = {}

    def mean_model(
        self, params: PyTree, statistics: PyTree, weights: jax.Array | None = None
    ) -> tuple[PyTree, PyTree]:
        del weights  # They differ only on unbalanced graphs, which the MPI engines reject.
        return self._place(self._host_mean(params, statistics))

    def _host_mean(self, params: PyTree, statistics: PyTree) -> PyTree:
        """Returns the parameters and batch statistics averaged over processes, in host memory.

        The result is cached until `params` is garbage collected.
        """
        first = jax.tree.leaves(params)[0]
        if id(first) not in self._means:
            mean, statistics = _average(self._world, (params, statistics))
            if self.recalibration:  # Each process may have other batches.
                own = self.recalibrate(*self._place((mean, statistics)))
                statistics = _average(self._world, jax.tree.map(lambda x: x[None], own))
            self._means[id(first)] = mean, statistics
            weakref.finalize(first, self._means.pop, id(first))
        return self._means[id(first)]

    def _place(self, model: PyTree) -> PyTree:
        return self._placement.replicate(model, (self._specs, REPLICATED))

    def _consensus_distance(self, params: PyTree, statistics: PyTree, known: PyTree) -> np.ndarray:
        mean, _ = self._host_mean(params, statistics)

        def squared(x: np.ndarray, mean: np.ndarray) -> float:  # ∞ − ∞ would be NaN.
            return float((abs(np.subtract(x, mean, np.zeros_like(x), where=x != mean)) ** 2).sum())

        own = sum(
            jax.tree.leaves(jax.tree.map(lambda x, m: squared(np.asarray(x), m), params, mean))
        )
        mean_square = self._world.reduce(own, lambda every: sum(every) / len(every))
        return np.asarray(np.sqrt(mean_square))

    def _evaluate(
        self,
        batches: Iterable[PyTree],
        mean: Callable[[], PyTree],
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
    ) -> dict[str, np.ndarray]:
        # Training may continue meanwhile, so only one more model is on the device at a time.
        del mean  # It would keep the mean model there.
        world = self._world
        own_share = slice(world.members.index(world.rank), None, len(world.members))
        of_mean = self._score(self.mean_model(params, statistics), frozen, batches, own_share)
        of_own = []
        if self._node_metrics == "own":
            own_model = jax.tree.map(lambda x: np.asarray(x)[0], (params, statistics))
            of_own = self._score(self._place(own_model), frozen, batches, slice(None))

        def means(scored: list[Any]) -> dict[str, np.ndarray]:
            return self._weighted_means([x for _, x in scored], [rows for rows, _ in scored])

        def combine(reports: list[Any]) -> dict[str, np.ndarray]:
            found = means([each for _, share in reports for each in share])
            if self._node_metrics != "own":
                return self._without_own_metrics(found, len(reports))
            of_nodes = {k: np.array([own[k] for own, _ in reports]) for k in found}
            return found | with_node_means(of_nodes)

        return world.reduce((means(of_own), of_mean), combine)

    def _sum_over_all_nodes(self, sums: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
        def join(every: list[dict[str, np.ndarray]]) -> dict[str, np.ndarray]:
            untested = {name: np.zeros_like(x) for name, x in max(every, key=len).items()}
            return {k: np.hstack([each.get(k, x) for each in every]) for k, x in untested.items()}

        return self._world.reduce(sums, join)

    def _score(
        self, model: PyTree, frozen: PyTree, batches: Iterable[PyTree], share: slice
    ) -> list[tuple[int, dict[str, Any]]]:
        """Returns the number of examples and the model's metrics for each of `batches[share]`."""
        scored = []
        chosen: Iterable[tuple[int, PyTree]]
        if isinstance(batches, InOrder):  # The other batches are not even read.
            numbers = range(len(batches))[share]
            chosen = zip(numbers, batches.only(numbers), strict=True)
        else:
            chosen = itertools.islice(enumerate(batches), share.start, None, share.step)
        for number, batch in chosen:
            specs = self._placement.row_specs(batch), REPLICATED
            [scores] = self._score_mean(model, frozen, [(batch, np.uint32(number))], specs)
            scored.append((row_count(batch), jax.device_get(scores)))
        return scored


def _average(world: World, tree: PyTree) -> PyTree:
    """Averages a pytree over all MPI processes, and drops its leading node axis of length 1."""
    tree = jax.device_get(tree)
    leaves, structure = jax.tree.flatten(tree)
    floats = {i: x for i, x in enumerate(leaves) if jnp.issubdtype(x.dtype, jnp.inexact)}
    sums = {
        i: np.array(x[0], np.promote_types(x.dtype, np.float32), order="C")
        for i, x in floats.items()
    }
    world.average_in_place(list(sums.values()), len(world.members))
    counters = world.reduce(
        [None if i in sums else x for i, x in enumerate(leaves)],
        lambda every: stacking.mean(jax.tree.map(lambda *xs: np.concatenate(xs), *every)),
    )
    means = [np.asarray(sums.get(i, counters[i]), x.dtype) for i, x in enumerate(leaves)]
    own = jax.tree.map(lambda x: x[0], tree)
    return with_maxima(world, jax.tree.unflatten(structure, means), own)


def with_maxima(world: World, mean: PyTree, own: PyTree) -> PyTree:
    """Gives the mean model the maxima of the FP8 scales in each MPI process's `own` model."""
    scales = {name: x for name, x in by_name(own).items() if is_overwritten(name)}
    if scales:
        scales = world.reduce(scales, lambda every: jax.tree.map(lambda *xs: np.max(xs, 0), *every))
    return replace_leaves(mean, scales)
