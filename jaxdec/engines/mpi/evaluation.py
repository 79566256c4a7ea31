"""Evaluates a run whose nodes are MPI processes, without gathering their models."""

import functools
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.distributed.placement import REPLICATED
from jaxdec.distributed.world import World
from jaxdec.models.adapters.base import by_name, is_overwritten, replace_leaves
from jaxdec.nodes import stacking
from jaxdec.run.evaluation.evaluate import Evaluation, with_node_means
from jaxdec.run.evaluation.tally import Pass, Tally, metrics_of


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
        each: Pass,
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
        of_mean = self._score(self.mean_model(params, statistics), frozen, each, batches, own_share)
        of_own = {}
        if self._node_metrics == "own":
            own_model = jax.tree.map(lambda x: np.asarray(x)[0], (params, statistics))
            tally = self._score(self._place(own_model), frozen, each, batches, slice(None))
            of_own = metrics_of(each.plan, tally)[0]

        def combine(reports: list[Any]) -> dict[str, np.ndarray]:
            found = metrics_of(each.plan, Tally.joined(share for _, share in reports))[0]
            if self._node_metrics != "own":
                return self._without_own_metrics(found, len(reports))
            of_nodes = {k: np.array([own[k] for own, _ in reports]) for k in found}
            return found | with_node_means(of_nodes)

        return world.reduce((of_own, of_mean.as_message()), combine)

    def _of_one_batch(
        self, numbered: Sequence[Any], mean: Callable[[], PyTree], *arguments: PyTree
    ) -> PyTree:
        uncached = functools.partial(self.mean_model, *arguments[:2])
        return super()._of_one_batch(numbered, uncached, *arguments)

    def _of_all_nodes[T](self, own: list[T]) -> tuple[list[T], int]:
        world = self._world
        everyone = world.reduce(own, lambda every: [x for each in every for x in each])
        return everyone, world.members.index(world.rank)

    def _score(
        self, model: PyTree, frozen: PyTree, each: Pass, batches: Iterable[PyTree], share: slice
    ) -> Tally:
        """Returns the tally of a model on `batches[share]`."""
        tally = Tally()
        for numbered in each.batches(batches, share):
            tally.add(self._score_mean(model, frozen, [numbered])[0], numbered[1])
            tally.wait()
        return tally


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
