"""Evaluates a peer's model, without the copy that the mean of several nodes takes on the device."""

from collections.abc import Callable, Iterable
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.distributed.placement import REPLICATED, uncached_to_host
from jaxdec.run.evaluation.eval_batches import row_count
from jaxdec.run.evaluation.evaluate import Evaluation


class PeerEvaluation(Evaluation):
    """An `Evaluation` of one node, which is its own mean unless its statistics are recalibrated.

    Attributes:
      consensus_distance: What it reports as that, which only the peer's exchanges can tell.
    """

    consensus_distance = 0.0

    def __call__(self, *arguments: Any, **keywords: Any) -> dict[str, np.ndarray]:
        scores = super().__call__(*arguments, **keywords)
        return {name: x for name, x in scores.items() if not name.endswith("_nodes")}

    def mean_model(
        self, params: PyTree, statistics: PyTree, weights: jax.Array | None = None
    ) -> tuple[PyTree, PyTree]:
        if self.recalibration:
            return super().mean_model(params, statistics, weights)
        return jax.tree.map(lambda x: np.array(uncached_to_host(x)[0]), (params, statistics))

    def _consensus_distance(self, params: PyTree, statistics: PyTree, known: PyTree) -> np.ndarray:
        return np.asarray(self.consensus_distance)

    def _evaluate(
        self,
        batches: Iterable[PyTree],
        mean: Callable[[], PyTree],
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
    ) -> dict[str, np.ndarray]:
        if self.recalibration:
            found = super()._evaluate(batches, mean, params, statistics, frozen)
            return {name: x for name, x in found.items() if not name.endswith("_node_mean")}
        scores = []
        rows = []
        for number, batch in enumerate(batches):
            specs = self._placement.row_specs(batch), REPLICATED
            placed = self._placement.replicate((batch, np.uint32(number)), specs)
            found = self._node_scores(params, statistics, frozen, *placed)
            scores.append(jax.block_until_ready(found))
            rows.append(row_count(batch))
        return {name: x[0] for name, x in self._weighted_means(scores, rows).items()}

    def _evaluate_own(
        self, batches: Iterable[PyTree], mean: Callable[[], PyTree], *arguments: PyTree
    ) -> dict[str, np.ndarray]:
        return super()._evaluate_own(batches, lambda: self._placement.replicate(mean()), *arguments)
