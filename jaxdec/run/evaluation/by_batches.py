"""Scores a test set by calling the loss on each batch, and averaging the metrics."""

import dataclasses
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.run.evaluation.eval_batches import row_count
from jaxdec.run.evaluation.tally import Parts
from jaxdec.run.tasks.objective import REPORTED, WEIGHT, Objective
from jaxdec.run.tasks.pooling import SUMS, Pooling

PERPLEXITY = "perplexity"


@dataclasses.dataclass(frozen=True)
class ByBatches:
    """A `Plan` that is exact for the built-in losses, and gives estimates for others.

    A batch counts by its metric "weight", or else by its number of rows.

    Attributes:
      pooling: Computes the metrics that are functions of sums.
      skipped: The metrics that it leaves out.
      has_perplexity: Whether it adds the exponential of the loss as "perplexity".
    """

    pooling: Pooling | None = None
    skipped: frozenset[str] = frozenset()
    has_perplexity: bool = False

    def __call__(
        self, objective: Objective, model: PyTree, batch: PyTree, numbers: jax.Array
    ) -> dict[str, Any]:
        # Every model and every evaluation uses the same random numbers.
        key = jax.random.fold_in(jax.random.key(0), numbers[0])

        def call() -> Any:
            params, statistics, frozen = model
            return objective(params, statistics, frozen, batch, key, train=False)

        if self.pooling is None:
            return call()[1]
        (_, metrics, _), sums = self.pooling.with_sums(call)
        return metrics | {
            SUMS: self.pooling.per_weight(sums, metrics.get(WEIGHT, row_count(batch)))
        }

    def parts(self, outputs: Mapping[str, Any], count: int) -> Parts:
        weight = np.asarray(outputs.get(WEIGHT, np.full(np.shape(outputs[REPORTED]), count)), float)
        found = {("sum", WEIGHT): weight}
        for name in outputs.keys() - {WEIGHT}:
            own = weight[..., np.newaxis] if name == SUMS else weight
            found["sum", name] = np.where(own == 0, 0, outputs[name]) * own
        return found

    def metrics(self, totals: Parts, models: int) -> dict[str, np.ndarray]:
        sums = {name: x for (_, name), x in sorted(totals.items())}
        weight = sums.pop(WEIGHT)
        with np.errstate(all="ignore"):
            found = {name: x / weight for name, x in sums.items() if name != SUMS}
            if self.pooling is not None:
                found |= self.pooling.metrics(sums[SUMS] / weight[..., np.newaxis], weight, found)
            if self.has_perplexity:
                found[PERPLEXITY] = np.exp(found[REPORTED])
        return {name: x for name, x in found.items() if name not in self.skipped} | {WEIGHT: weight}
