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
from jaxdec.peers.plan import Plan
from jaxdec.peers.records import MessageError, Record, Tally
from jaxdec.peers.update_log import Mark, Sharing

KEPT_UPDATES, MIN_KEPT = 1024, 16  # The hub keeps about this many updates, and this many cycles.
GRACE_SECONDS = 0.5  # Beyond two steps, the least that a round stays open for a missing member.
WATCH_SECONDS = 10.0  # A peer without an update leaves it to others this long to close a round.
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
        self._applied = self._missed = 0
        self._clock = 0.0, 0  # The time outside waits, and the steps taken by then.
        self.stale, self.is_lost = set[int](), False

    @property
    def hub_bytes(self) -> int:
        """The bytes of the updates that the hub has to hold at once."""
        plan = self._plan
        cycle = sum(messages.size(self._specs(fragment)) for fragment in range(plan.fragments))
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
                self._running.append(self._share(record, round_, 0, WATCH_SECONDS))
            if self._applied >= last:
                break
            self._messenger.result(self._running[0].call)
            self._apply_next()
        self.apply(record, taken)

    def start(self, record: Record, taken: int, patience: float) -> None:
        """Encodes and shares the update of the record's round, if this peer is in time for it."""
        peer, plan, due = self._messenger.peer, self._plan, taken + self._plan.delay
        before, self._clock = (
            self._clock,
            (self._messenger.peer.now() - self._messenger.waited, taken),
        )
        is_open = peer.record is not None and peer.record.round <= record.round + 1
        if not (peer.id in record.members and is_open):
            self._running.append(self._share(record, record.round, due, WATCH_SECONDS))
            return
        # Wait for a missing member as long as that delays nobody, or else briefly.
        step_seconds = (self._clock[0] - before[0]) / max(taken - before[1], 1)
        seconds = max(0.75 * plan.delay * step_seconds, 2 * step_seconds + GRACE_SECONDS)
        self._running.append(self._share(record, record.round, due, seconds, has_update=True))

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

    def _share(
        self, record: Record, round_: int, due: int, seconds: float, has_update: bool = False
    ) -> _Round:
        messenger, fragment = self._messenger, self._plan.fragment(round_)
        os.mkdir(folder := messenger.peer.new_file())
        size = messages.size(self._specs(fragment))
        kept = self._kept, self._plan.open_rounds
        job = Sharing(record.generation, round_, *kept, size, folder, seconds)
        if has_update:
            path, _ = messenger.write(
                Header(round_), self._learner.start_exchange(round_, fragment)
            )
            os.rename(path, os.path.join(folder, messenger.peer.id))
            self._observer.journal("encoded", round=round_, fragment=fragment)
            mark = Mark(self._learner.anchor_digest(fragment), self._sizes.latest)
            job = dataclasses.replace(job, mark=mark, members=record.members)
        return _Round(job, messenger.peer.call(Member.share, job), due)

    def _apply_next(self) -> None:
        done = self._running.popleft()
        job, own = done.job, self._messenger.peer.id
        try:
            if (tally := done.call.result()) is None:
                self._lose("this peer has missed more rounds than the hub keeps")
                return
            fragment = self._plan.fragment(job.round)
            digest = job.mark.digest if job.mark else self._learner.anchor_digest(fragment)
            if tally.digest not in (None, digest):
                self._lose("this peer's anchor differs from that of the others")
                return
            counted = {peer: x for peer in tally.peers if (x := self._read(job, peer)) is not None}
            returned = None
            if job.mark is not None:
                self._learner.settle(fragment)
                is_late = own not in (*tally.peers, *tally.outliers)
                returned = self._read(job, own) if is_late else None
                self._sizes.largest = self._sizes.latest
                self._missed = 0 if returned is None else self._missed + 1
            self._learner.apply_updates(fragment, [*counted.values()], returned)
        finally:
            done.remove_files()
        self._applied = job.round
        self._observer.journal(
            "applied", round=job.round, fragment=fragment, peers=[*counted], digest=digest
        )
        for peer in tally.outliers:
            self._messenger.leave_out(peer)
        if self._missed == 3:
            self._messenger.say_once(
                "this peer's updates reach the hub too late to count, and are kept for later "
                "rounds; if that goes on, the run needs a longer delay"
            )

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
