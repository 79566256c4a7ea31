"""Evaluates a run whose nodes are MPI processes, without gathering their models."""

import weakref
from collections.abc import Callable, Iterable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec import nodes
from jaxdec._typing import PyTree
from jaxdec.distributed.world import World
from jaxdec.training.eval_batches import row_count
from jaxdec.training.evaluate import Evaluation
from jaxdec.training.placement import REPLICATED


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
        params, statistics = self._place(self._host_mean(params, statistics))
        return params, self.recalibrate(params, statistics)

    def _host_mean(self, params: PyTree, statistics: PyTree) -> PyTree:
        """Returns the parameters and batch statistics averaged over processes, in host memory.

        The result is cached until `params` is garbage collected.
        """
        first = jax.tree.leaves(params)[0]
        if id(first) not in self._means:
            self._means[id(first)] = _average(self._world, (params, statistics))
            weakref.finalize(first, self._means.pop, id(first))
        return self._means[id(first)]

    def _place(self, model: PyTree) -> PyTree:
        return self._placement.replicate(model, (self._specs, REPLICATED))

    def _consensus_distance(self, params: PyTree, statistics: PyTree) -> np.ndarray:
        mean, _ = self._host_mean(params, statistics)
        squares = jax.tree.map(lambda x, m: np.square(np.asarray(x) - m).sum(), params, mean)
        own = sum(map(float, jax.tree.leaves(squares)))
        return np.sqrt(self._world.reduce(own, lambda every: sum(every) / len(every)))

    def _evaluate(
        self,
        batches: Iterable[PyTree],
        mean: Callable[[], PyTree],
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
    ) -> dict[str, np.ndarray]:
        world, mean_model = self._world, mean()
        own_model = self._place(jax.tree.map(lambda x: np.asarray(x)[0], (params, statistics)))
        rows, of_own, of_mean = [], [], []
        for number, batch in enumerate(batches):
            rows.append(row_count(batch))
            of_own.append(self._score(own_model, frozen, batch, number))
            if world.members[number % len(world.members)] == world.rank:
                of_mean.append((rows[-1], self._score(mean_model, frozen, batch, number)))

        def combine(reports: list[Any]) -> dict[str, np.ndarray]:
            shares = [each for _, share in reports for each in share]
            found = self._weighted_means([x for _, x in shares], [n for n, _ in shares])
            return found | {f"{k}_nodes": np.array([own[k] for own, _ in reports]) for k in found}

        return world.reduce((self._weighted_means(of_own, rows), of_mean), combine)

    def _score(self, model: PyTree, frozen: PyTree, batch: PyTree, number: int) -> dict[str, Any]:
        specs = self._placement.row_specs(batch), REPLICATED
        return jax.device_get(
            self._score_mean(model, frozen, [(batch, np.uint32(number))], specs)[0]
        )


def _average(world: World, tree: PyTree) -> PyTree:
    """Averages a pytree over all MPI processes, and drops its leading node axis of length 1."""
    leaves, structure = jax.tree.flatten(jax.device_get(tree))
    floats = {i: x for i, x in enumerate(leaves) if jnp.issubdtype(x.dtype, jnp.inexact)}
    sums = {
        i: np.array(x[0], np.promote_types(x.dtype, np.float32), order="C")
        for i, x in floats.items()
    }
    world.sum_in_place(list(sums.values()))
    for x in sums.values():
        x /= len(world.members)
    counters = world.reduce(
        [None if i in sums else x for i, x in enumerate(leaves)],
        lambda every: nodes.mean(jax.tree.map(lambda *xs: np.concatenate(xs), *every)),
    )
    means = [np.asarray(sums.get(i, counters[i]), x.dtype) for i, x in enumerate(leaves)]
    return jax.tree.unflatten(structure, means)
