"""Evaluates the mean model and each node's model, and measures their consensus distance."""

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
    """Computes test metrics for the mean model and for each node's model.

    Args:
      objective: The model and its loss.
      placement: The devices of the nodes.
      batches: The test batches, which are iterated once per evaluation.
      recalibration: Training batches without a node axis, on which the mean model updates its batch
        statistics. If empty, it uses the mean of the nodes' statistics.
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
            # Every model and every evaluation uses the same random numbers.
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
        """Returns the mean model's parameters and statistics, given those of all nodes."""
        mean, statistics = self._mean((params, statistics))
        for batch in self._recalibration:
            batch = self._placement.replicate(batch)
            statistics = self._recalibrate(mean, statistics, self._frozen, batch)
        return mean, statistics

    def __call__(self, params: PyTree, statistics: PyTree) -> dict[str, np.ndarray]:
        """Evaluates parameters and batch statistics that are stacked over nodes.

        Returns:
          "eval/NAME" for each metric of the mean model, "eval/NAME_nodes" with one value per node,
            and "consensus_distance".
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
            for name, value in self._weighted_means(scores, weights).items():
                found[f"eval/{name}{suffix}"] = value
        return found | {"consensus_distance": self._placement.fetch(self._distance(params))}

    def _weighted_means(
        self, scores: list[dict[str, jax.Array]], rows: list[int]
    ) -> dict[str, np.ndarray]:
        """Returns each metric's weighted mean over batches."""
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
    """Returns the nodes' root mean square distance from the mean model, √(Σ_i ‖x_i − x̄‖² / n).

    >>> consensus_distance({"x": jnp.array([[0.0, 0.0], [6.0, 8.0]])})
    Array(5., dtype=float32)
    """

    def squared(x: jax.Array) -> jax.Array:
        return jnp.sum((x - jnp.mean(x, axis=0, keepdims=True)) ** 2) / len(x)

    return jnp.sqrt(sum(map(squared, jax.tree.leaves(params))))
