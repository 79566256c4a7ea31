"""A peer's sparse updates: it shares its own, and applies those that count in each round."""

import collections
import dataclasses
import os
import shutil
from concurrent.futures import Future

import numpy as np

from jaxdec.peers import messages, outliers
from jaxdec.peers.learner import Observer, SparseLearner
from jaxdec.peers.member import Member
from jaxdec.peers.messages import Header, Spec
from jaxdec.peers.messenger import Messenger
from jaxdec.peers.plan import PATIENCE_SECONDS, Plan
from jaxdec.peers.records import MessageError, Record, Tally
from jaxdec.peers.update_log import Mark, Sharing

KEPT_UPDATES, MIN_KEPT = 1024, 16  # The hub keeps about this many updates, and this many cycles.
GRACE_SECONDS = 0.5  # Beyond two steps, the least that a round stays open for a missing member.
AHEAD = 4  # The rounds that are downloaded at once to catch up.


@dataclasses.dataclass
class _Round:
    """A round whose updates are not yet applied."""

    job: Sharing
    call: Future[Tally | None]
    due: int  # The number of own steps after which it is applied.

    def remove_files(self, *_: object) -> None:
        shutil.rmtree(self.job.folder, ignore_errors=True)


class Updates:
    """Takes the place of `Exchanges` for SparseLoCo. All peers apply all rounds, in order.

    Attributes:
      stale: Is always empty, because a peer that has missed rounds applies their updates.
      is_lost: Whether the anchor is not that of the others, so that the peer must join again.
    """

    def __init__(
        self,
        messenger: Messenger,
        plan: Plan,
        learner: SparseLearner,
        observer: Observer,
        sizes: outliers.Sizes,
    ):
        self._messenger, self._plan, self._sizes = messenger, plan, sizes
        self._learner, self._observer = learner, observer
        self._kept = max(KEPT_UPDATES // plan.nodes, MIN_KEPT) * plan.fragments
        self._running = collections.deque[_Round]()
        self._applied, self._missed, self._patience = 0, 0, PATIENCE_SECONDS
        self._clock = 0.0, 0  # The time outside waits, and the steps taken by then.
        self.stale, self.is_lost = set[int](), False

    @property
    def hub_bytes(self) -> int:
        """The bytes of the updates that the hub has to hold at once."""
        plan = self._plan
        cycle = sum(self._size(fragment) for fragment in range(plan.fragments))
        return plan.nodes * cycle * (plan.open_rounds + 1) // plan.fragments

    def complete(self, round_: int) -> int:
        """Returns the round after which a copy of the state has to continue."""
        return self._applied

    def forget(self, round_: int, taken: int) -> None:
        """Drops the running rounds, after the learner got a state that continues after `round_`."""
        while self._running:
            dropped = self._running.pop()
            dropped.call.add_done_callback(dropped.remove_files)
        self._applied, self.is_lost = round_, False
        self._clock = self._messenger.peer.now() - self._messenger.waited, taken

    def prepare(self, record: Record, missed: int, taken: int) -> None:
        """Applies the rounds that must precede the outer step of the record's, or the average."""
        self._applied = max(self._applied, 1)  # Round 1 has no updates.
        last = record.round - (1 if record.is_last else self._plan.fragments)
        while not self.is_lost:
            started = self._applied + len(self._running)
            ahead = min(self._applied + max(AHEAD, self._plan.fragments), record.round - 1)
            for round_ in range(started + 1, ahead + 1):
                self._running.append(self._watch(record, round_, 0))
            if self._applied >= last:
                break
            self._messenger.result(self._running[0].call)
            self._apply_next()
        self.apply(record, taken)

    def start(self, record: Record, taken: int, patience: float) -> None:
        """Encodes and shares the update of the record's round, if this peer is in time for it."""
        peer, plan, due = self._messenger.peer, self._plan, taken + self._plan.delay
        self._patience = patience
        before, self._clock = (
            self._clock,
            (self._messenger.peer.now() - self._messenger.waited, taken),
        )
        is_open = peer.record is not None and peer.record.round <= record.round + 1
        if not (peer.id in record.members and is_open):
            self._running.append(self._watch(record, record.round, due))
            return
        # Wait for a missing member as long as that delays nobody, or else briefly.
        step_seconds = (self._clock[0] - before[0]) / max(taken - before[1], 1)
        seconds = max(0.75 * plan.delay * step_seconds, 2 * step_seconds + GRACE_SECONDS)
        job = self._write(
            self._new_job(record, record.round)._replace(seconds=seconds), record, taken
        )
        if job.mark is not None and taken == before[1] and plan.is_sparse:
            # An update without a step must not close the round ahead of those that have work.
            job = job._replace(mark=dataclasses.replace(job.mark, weight=0))
        self._observer.journal("encoded", round=job.round, fragment=plan.fragment(job.round))
        self._running.append(_Round(job, peer.call(Member.share, job), due))

    def apply(self, record: Record, taken: float) -> None:
        """Applies the rounds that are due after `taken` steps, and have arrived."""
        for each in self._running:
            if record.round >= each.job.round + self._plan.delay_rounds:
                each.due = 0
        while self._is_due(taken) and self._running[0].call.done():
            self._apply_next()

    def holds_up(self, taken: float) -> bool:
        """Returns whether a peer that has taken `taken` steps must wait for updates."""
        return self.is_lost or any(taken >= x.due and not x.call.done() for x in self._running)

    def _is_due(self, taken: float) -> bool:
        return not self.is_lost and any(taken >= x.due for x in self._running)

    def _specs(self, fragment: int) -> list[Spec]:
        return [Spec((self._learner.update_bytes(fragment),), np.dtype(np.uint8))]

    def _size(self, fragment: int) -> int:
        return messages.size(self._specs(fragment))

    def _new_job(self, record: Record, round_: int) -> Sharing:
        os.mkdir(folder := self._messenger.peer.new_file())
        kept, size = (self._kept, self._plan.open_rounds), self._size(self._plan.fragment(round_))
        return Sharing(record.generation, round_, *kept, size, folder, self._patience)

    def _watch(self, record: Record, round_: int, due: int) -> _Round:
        """Starts to get a round for which this peer has no update."""
        job = self._new_job(record, round_)
        return _Round(job, self._messenger.peer.call(Member.share, job), due)

    def _mark(self, fragment: int, weight: int = 1) -> Mark:
        digest = self._learner.anchor_digest(fragment)
        return Mark(digest, self._sizes.latest, self._sizes.scaled, weight)

    def _write(self, job: Sharing, record: Record, taken: int) -> Sharing:
        """Writes this peer's update to the job's folder, and returns the job that shares it."""
        fragment = self._plan.fragment(job.round)
        update = self._learner.start_exchange(job.round, fragment)
        messages.write(os.path.join(job.folder, self._messenger.peer.id), Header(job.round), update)
        return job._replace(
            mark=self._mark(fragment), members=record.members, awaited=record.members
        )

    def _apply_next(self) -> None:
        done = self._running.popleft()
        job, fragment = done.job, self._plan.fragment(done.job.round)
        try:
            if (tally := done.call.result()) is None:
                self._lose("this peer has missed more rounds than the hub keeps")
                return
            digest = job.mark.digest if job.mark else self._learner.anchor_digest(fragment)
            if tally.digest not in (None, digest):
                self._lose("this peer's anchor differs from that of the others")
                return
            used = self._use(job, tally)
        finally:
            done.remove_files()
        self._applied, self._sizes.largest = job.round, self._sizes.latest
        self._observer.journal("applied", round=job.round, fragment=fragment, digest=digest, **used)
        for peer in tally.outliers:
            self._messenger.leave_out(peer)

    def _use(self, job: Sharing, tally: Tally) -> dict[str, object]:
        """Applies a round's updates, and returns what the journal says about them."""
        fragment, own, returned = self._plan.fragment(job.round), self._messenger.peer.id, None
        counted = {peer: x for peer in tally.peers if (x := self._read(job, peer)) is not None}
        if job.mark is not None:
            self._learner.settle(fragment)
            returned = None if own in (*tally.peers, *tally.outliers) else self._read(job, own)
            self._missed = 0 if returned is None else self._missed + 1
        self._learner.apply_updates(fragment, [*counted.values()], returned)
        if self._missed == 3:
            self._messenger.say_once(
                "this peer's updates reach the hub too late to count, and are kept for later "
                "rounds; if that goes on, the run needs a longer delay"
            )
        return {"peers": [*counted]}

    def _read(self, job: Sharing, peer: str) -> np.ndarray | None:
        """Returns a peer's update, or None if it is unusable, which all peers then find."""
        fragment = self._plan.fragment(job.round)
        try:
            _, (update,) = messages.read(os.path.join(job.folder, peer), self._specs(fragment))
            self._learner.check_update(fragment, update)
        except MessageError as error:
            self._messenger.complain(peer, "update", error)
            return None
        return update

    def _lose(self, reason: str) -> None:
        self.is_lost = True
        self._observer.note(f"{reason}, so it copies the run's state again")
