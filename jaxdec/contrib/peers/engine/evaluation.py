"""Evaluates a peer's model, without the copy that the mean of several nodes takes on the device."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.distributed.placement import REPLICATED, uncached_to_host
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.run.evaluation.own_tests import OwnTests
from jaxdec.run.evaluation.tally import Pass, Tally
from jaxdec.run.tasks.objective import WEIGHT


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
        each: Pass,
        batches: Iterable[PyTree],
        mean: Callable[[], PyTree],
        params: PyTree,
        statistics: PyTree,
        frozen: PyTree,
    ) -> dict[str, np.ndarray]:
        if self.recalibration:
            found = super()._evaluate(each, batches, mean, params, statistics, frozen)
            return {name: x for name, x in found.items() if not name.endswith("_node_mean")}
        tally = Tally()
        for numbered in each.batches(batches):
            tally.add(self._of_one_batch(numbered, mean, params, statistics, frozen), numbered[1])
            tally.wait()
        return {k: x[0] for k, x in each.plan.metrics(tally.totals(), 1).items() if k != WEIGHT}

    def _of_one_batch(
        self, numbered: Sequence[Any], mean: Callable[[], PyTree], *arguments: PyTree
    ) -> PyTree:
        specs = self._placement.row_specs(numbered[0]), REPLICATED
        return self._node_scores(*arguments, *self._placement.replicate(numbered, specs))

    def _evaluate_own(
        self, tests: OwnTests, mean: Callable[[], PyTree], *arguments: PyTree
    ) -> dict[str, np.ndarray]:
        return super()._evaluate_own(tests, lambda: self._placement.replicate(mean()), *arguments)
