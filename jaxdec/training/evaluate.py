"""What a run is judged by: the mean model, every node's own, and how far they are apart."""

from collections.abc import Iterable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec import nodes
from jaxdec._typing import PyTree
from jaxdec.training.placement import Placement
from jaxdec.training.reporting.metrics import weighted_mean
from jaxdec.training.tasks.objective import REPORTED, WEIGHT, Objective


class Evaluation:
    """Evaluates a run's state: the mean model, and each node's own.

    The mean model has the mean of all nodes' batch statistics; or, given training batches, fresh
    ones that it gathers there itself.

    Args:
      objective: of the task.
      placement: of the nodes.
      batches: of the test split; gone through at each evaluation.
      recalibration: training batches, without a node axis; none: the mean of the statistics.
    """

    def __init__(
        self,
        objective: Objective,
        placement: Placement,
        batches: Iterable[PyTree],
        recalibration: Iterable[PyTree] = (),
    ):
        self._placement = placement
        self.batches = batches
        self._recalibration = list(recalibration)
        self._frozen = placement.replicate(objective.pure.frozen)

        def scores(
            params: PyTree, statistics: PyTree, frozen: PyTree, batch: PyTree, number: jax.Array
        ) -> dict[str, jax.Array]:
            # The same draws for every model, and in every evaluation.
            key = jax.random.fold_in(jax.random.key(0), number)
            return objective(params, statistics, frozen, batch, key, train=False)[1]

        def recalibrated(params: PyTree, statistics: PyTree, frozen: PyTree, batch: PyTree) -> Any:
            key = jax.random.key(0)
            return objective(params, statistics, frozen, batch, key, train=True)[2]

        self._scores = jax.jit(scores)
        self._recalibrate = jax.jit(recalibrated)
        self._node_scores = placement.lift(
            scores, in_axes=(0, 0, None, None, None), donate_argnums=()
        )
        self._mean = jax.jit(nodes.mean, out_shardings=placement.replicated)
        self._distance = jax.jit(consensus_distance, out_shardings=placement.replicated)

    def mean_model(self, params: PyTree, statistics: PyTree) -> tuple[PyTree, PyTree]:
        """Parameters and batch statistics of the mean model, from stacked ones."""
        mean, statistics = self._mean((params, statistics))
        for batch in self._recalibration:
            batch = self._placement.replicate(batch)
            statistics = self._recalibrate(mean, statistics, self._frozen, batch)
        return mean, statistics

    def __call__(self, params: PyTree, statistics: PyTree) -> dict[str, np.ndarray]:
        """Scores of stacked parameters and batch statistics.

        Returns:
          "eval/loss" and the other metrics of the mean model, with "_nodes" those of each node
          [nodes]; and "consensus_distance".
        """
        mean, weights = None, []
        of_mean, of_nodes = [], []
        for number, batch in enumerate(self.batches):
            if mean is None:
                mean = self.mean_model(params, statistics)
            weights.append(len(jax.tree.leaves(batch)[0]))
            batch = self._placement.replicate(batch)
            rest = self._frozen, batch, self._placement.replicate(np.uint32(number))
            of_mean.append(self._scores(*mean, *rest))
            of_nodes.append(self._node_scores(params, statistics, *rest))
        found = {}
        for suffix, scores in (("", of_mean), ("_nodes", of_nodes)):
            for name, value in self._meant(scores, weights).items():
                found[f"eval/{name}{suffix}"] = value
        return found | {"consensus_distance": self._placement.fetch(self._distance(params))}

    def _meant(self, scores: list[dict[str, jax.Array]], rows: list[int]) -> dict[str, np.ndarray]:
        """Means over batches, by their weights."""
        every = [
            {name: self._placement.fetch(x).astype(np.float64) for name, x in each.items()}
            for each in scores
        ]
        weights = [
            each.pop(WEIGHT, np.full_like(each[REPORTED], n))
            for each, n in zip(every, rows, strict=True)
        ]
        return {
            name: weighted_mean([each[name] for each in every], weights, axis=0)
            for name in (every[0] if every else {})
        }


def consensus_distance(params: PyTree) -> jax.Array:
    """√(Σ_i ‖x_i − x̄‖² / n): the root mean square distance of a node from the mean model.

    >>> consensus_distance({"x": jnp.array([[0.0, 0.0], [6.0, 8.0]])})
    Array(5., dtype=float32)
    """

    def squared(x: jax.Array) -> jax.Array:
        return jnp.sum((x - jnp.mean(x, axis=0, keepdims=True)) ** 2) / len(x)

    return jnp.sqrt(sum(map(squared, jax.tree.leaves(params))))
