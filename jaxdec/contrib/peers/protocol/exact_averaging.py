"""A peer's part in an exact average: it shares its dense update, and applies each round's mean."""

import contextlib
import math
import shutil
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

from jaxdec.contrib.peers.protocol import slices
from jaxdec.contrib.peers.protocol.learner import Arrays, DenseLearner, Encoded, OuterStep
from jaxdec.contrib.peers.protocol.records import RunState, Tally
from jaxdec.contrib.peers.protocol.tallied_averaging import TalliedAveraging
from jaxdec.contrib.peers.protocol.tallies import Sharing

MIN_STALE_SHARE = 0.05  # So that stale updates count, however large the outer momentum.


class ExactAveraging(TalliedAveraging):
    """Averages as DiLoCo does.

    The last round exchanges all fragments, so that it leaves every peer with the final parameters.
    """

    _learner: DenseLearner
    _latest_peers: Sequence[str] = ()

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self._steps: dict[str, OuterStep] = {}  # Those that are prepared, by their job's folder.

    def forget(self, round_: int, taken: int) -> None:
        super().forget(round_, taken)
        self._steps = {}

    def unshared(self) -> Arrays:
        return [*self._learner.statistics()]

    def included(self, averaged: Sequence[str]) -> Sequence[str]:
        return self._latest_peers

    def start_last_round(self, record: RunState, taken: int, patience: float) -> None:
        self.start(record, taken, patience)

    def poll_last_round(self, record: RunState) -> bool:
        self.apply(record, math.inf)
        return not (self._running or self.is_lost)

    def finish_last_round(self) -> None:
        while self._running and not self.is_lost:
            self._apply_next()

    def _size(self, fragment: int) -> int:
        return self._learner.update_bytes(fragment)

    def _fragments(self, record: RunState, round_: int) -> Sequence[int]:
        is_last = round_ == record.final_round
        return range(self.plan.fragments) if is_last else super()._fragments(record, round_)

    def _new_job(self, record: RunState, round_: int) -> Sharing:
        is_last = round_ == record.final_round
        rate, momentum = self._learner.outer_rates(self.plan)
        # The momentum repeats a stale update η / (1 − μ) times before its peer can correct it.
        stale_share = max((1 - momentum) / rate, MIN_STALE_SHARE) if rate and not is_last else 1
        job = super()._new_job(record, round_)
        return job._replace(
            codec=self._learner.codec,
            nodes=self.plan.nodes,
            is_last=is_last,
            momentum=momentum,
            stale_share=stale_share,
        )

    def _write(self, job: Sharing, fragments: Sequence[int]) -> Future[list[Encoded]]:
        return self._learner.send(job.round, fragments, job.path(self._messenger.peer.id))

    def _prepared(self, job: Sharing, call: Future[Tally | None]) -> Future[Tally | None]:
        if job.is_last or job.unapplied >= job.fragments:  # The anchor has yet to change.
            return call
        peer = self._messenger.peer
        prepare = self._learner.preparer(self.plan.fragment(job.round))
        steps = self._steps
        prepared = Future[Tally | None]()

        def end(_: object = None) -> None:
            if (error := call.exception()) is None:
                prepared.set_result(call.result())
            else:
                prepared.set_exception(error)
            peer.wake()

        def begin(_: object) -> None:
            """Runs as soon as the mean has arrived. `_use` repeats what fails here, and raises."""
            with contextlib.suppress(Exception):
                if (tally := call.result()) and (step := _outer_step(job, tally)):
                    steps[job.folder] = step
                    return prepare(step, peer.id in tally.resolved).add_done_callback(end)
            return end()

        call.add_done_callback(begin)
        return prepared

    def _settle(self, fragment: int, is_counted: bool) -> None:
        self._learner.settle(fragment, is_counted)

    def _take_back(self, fragment: int) -> None:
        """Adds the update to that of the last round."""
        sent = self._sent.pop(fragment)
        self._learner.take_back(fragment, sent.job.path(self._messenger.peer.id))
        self._observer.journal("returned", fragment=fragment)
        self._encoded_after[fragment] -= sent.steps
        shutil.rmtree(sent.job.folder, ignore_errors=True)

    def _use(self, job: Sharing, fragments: Sequence[int], tally: Tally) -> Sequence[str]:
        self._latest_peers = tally.peers
        if (step := self._steps.pop(job.folder, None) or _outer_step(job, tally)) is None:
            return ()
        if not step.mean.is_finite:
            self._messenger.warn("skipped a round whose mean is not finite; try another wire_dtype")
            return ()
        for fragment in fragments:
            self._learner.apply_mean(fragment, step)
            entries = self._learner.codec.entries(self._size(fragment))
            step = step._replace(start=step.start + entries)
        if job.mark is not None and not job.is_last:
            self._learner.add_unsent(fragments[0], [*slices.errors_of(job)])
        return tally.peers


def _outer_step(job: Sharing, tally: Tally) -> OuterStep | None:
    """Returns a round's step for its first fragment, or None if it has nothing to apply."""
    if not (tally.peers and job.size) or tally.momentum is None:
        return None
    return OuterStep(slices.mean_of(job, tally), 0, tally.momentum, job.is_last)
