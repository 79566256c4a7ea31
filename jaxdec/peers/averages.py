"""A peer's part in an exact average: it shares its dense update, and applies each round's mean."""

import os

import numpy as np

from jaxdec.peers import means, messages
from jaxdec.peers.learner import DenseLearner
from jaxdec.peers.records import Record, Tally
from jaxdec.peers.update_log import Sharing
from jaxdec.peers.updates import Updates


class Averages(Updates):
    """Takes the place of `Exchanges` for DiLoCo. Rounds open and close as with sparse updates."""

    _learner: DenseLearner  # type: ignore[assignment]
    _sent_at: dict[int, int]  # For each fragment, the steps taken before its latest update.
    _carried: set[int]  # The fragments whose next update includes a late one.
    _late: set[str]  # The members whose latest update did not count.

    def forget(self, round_: int, taken: int) -> None:
        super().forget(round_, taken)
        self._sent_at = dict.fromkeys(range(self._plan.fragments), taken)
        self._carried, self._late = set[int](), set[str]()

    def _size(self, fragment: int) -> int:
        return self._learner.update_bytes(fragment)

    def _new_job(self, record: Record, round_: int) -> Sharing:
        job = super()._new_job(record, round_)
        return job._replace(codec=self._learner.codec, nodes=self._plan.nodes)

    def _write(self, job: Sharing, record: Record, taken: int) -> Sharing:
        fragment = self._plan.fragment(job.round)
        steps, self._sent_at[fragment] = taken - self._sent_at[fragment], taken
        with messages.writing(os.path.join(job.folder, self._messenger.peer.id)) as file:
            for message in self._learner.start_exchange(job.round, fragment):
                file.write(message.data)
        weight = steps if self._plan.counts_work else min(steps, 1)
        job = job._replace(mark=self._mark(fragment, weight), members=record.members)
        if self._plan.counts_work:  # A member that was late last time must not delay every round.
            return job._replace(awaited=tuple(x for x in record.members if x not in self._late))
        # Wait for slow members, whose own data is the reason for equal weights.
        return job._replace(awaited=record.members, seconds=max(job.seconds, job.patience))

    def _use(self, job: Sharing, tally: Tally) -> dict[str, object]:
        fragment, own, mean = self._plan.fragment(job.round), self._messenger.peer.id, None
        if tally.peers and job.size:
            mean = np.memmap(os.path.join(job.folder, means.MEAN), self._learner.codec.wide, "r")
            if not np.isfinite(mean).all():
                self._messenger.warn(
                    "skipped a round whose mean is not finite; try another wire_dtype"
                )
                mean = None
        is_returned = False
        if job.mark is not None:
            self._late = {*job.members} - {*tally.peers}
            is_late = job.mark.weight > 0 and own not in (*tally.peers, *tally.outliers)
            is_returned = is_late and fragment not in self._carried
            if is_late and not is_returned:
                self._messenger.warn(
                    "this peer's updates reach the hub too late to count, and are dropped; if that "
                    "goes on, the run needs a longer delay"
                )
            self._carried = self._carried - {fragment} | ({fragment} if is_returned else set())
            self._learner.settle(fragment)
            self._learner.keep_unsent(
                fragment, is_counted=own in tally.peers, is_returned=is_returned
            )
        if mean is not None:
            self._learner.apply_mean(fragment, mean)
        weights = {"peers": tally.peers if mean is not None else (), "weights": tally.weights}
        return weights | {"owners": tally.owners, "is_returned": is_returned}
