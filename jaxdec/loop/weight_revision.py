"""Revises the nodes' weights while a run trains, if its data comes from iterators.

An iterator's first batches may not be typical, and the others cannot be read ahead. The weights
therefore follow the batches so far, at steps that double. See `run.loss_weights`.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jaxdec.loop.reporting.metrics import WEIGHTS
from jaxdec.run import loss_weights
from jaxdec.run.build import with_masses
from jaxdec.run.loss_weights import Tally, Weights
from jaxdec.run.optimizer.dynamic_rounds import BATCH_WEIGHTS
from jaxdec.run.run import Run


class WeightRevision:
    """Counts the weights of a run's batches, and keeps the run that mixes by them.

    Args:
      run: The run as it was built.
      step: The step from which it trains.
      saved: What `describe` returned at that step, if there is a checkpoint.

    Attributes:
      run: The run to train. It is replaced once, when the nodes first count unequally.
      bytes_offset: What the earlier run has sent beyond the bytes that `run` counts for its steps.
    """

    def __init__(self, run: Run, step: int, saved: Mapping[str, Any] | None):
        self.run, self.bytes_offset, self._step = run, 0.0, step
        self._weights: Weights = ()  # It is empty until `run` has been replaced.
        self._tally = Tally.empty(run.settings.nodes)
        self._round = run.settings.sync.every if run.settings.sync else 1
        if saved and len(saved["tally"][0]) == run.settings.nodes:
            self._tally = Tally(saved["count"], *np.array(saved["tally"]))
            self.use(tuple(saved["weights"]))
        if run.settings.has_masses and not self._weights:  # Its step then compiles only once.
            self.use(run.settings.loss_weights, always=True)
        self.bytes_offset = 0.0

    def is_due(self, step: int) -> bool:
        """Returns whether the weights are revised after `step` steps."""
        rounds, rest = divmod(step, self._round)
        if step == self._round - 1:  # The first exchange needs them.
            return self._round > loss_weights.BATCHES
        return step > loss_weights.BATCHES and not rest and rounds.bit_count() == 1

    def count(self, step: int, entries: Sequence[Mapping[str, Any]]) -> None:
        """Counts the metrics of the steps up to `step`, and revises the weights if that is due."""
        if step <= self._step:
            return
        for entry in entries[self._step - step :]:
            self._tally = self._tally.plus(entry.get(BATCH_WEIGHTS) or entry[WEIGHTS])
        self._step, tally = step, self._tally
        if self.is_due(step) and tally.count > 1:
            if step == self._round - 1:  # The round's last batch will be like the one before.
                tally = tally.plus(tally.latest)
            self.use(tally.weights(has_rounds=self._round > 1))

    def use(self, weights: Weights, *, always: bool = False) -> None:
        """Mixes by `weights`. If they are equal, only `always` replaces a run without masses."""
        if not (weights or self._weights or always):
            return
        if not self._weights:
            earlier, self.run = self.run, with_masses(self.run)
            sent = (each.traffic.bytes_until(self._step) for each in (earlier, self.run))
            self.bytes_offset = next(sent) - next(sent)
        self._weights = weights or (1.0,) * self.run.settings.nodes
        assert self.run.program.dynamic_rounds is not None
        self.run.program.dynamic_rounds.revise(self._weights)

    def describe(self) -> dict[str, Any]:
        """Returns the state to save with a checkpoint."""
        count, *arrays = dataclasses.astuple(self._tally)
        return {"weights": self._weights, "count": count, "tally": np.array(arrays).tolist()}
