"""What sparse updates and the exact average have in common: a tally says which updates count.

A peer has at most one update of each fragment on its way. Until a tally names that update, the peer
trains on, applies the other peers' rounds, and keeps its further steps for its next update.
"""

import abc
import collections
import dataclasses
import functools
import hashlib
import os
import shutil
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from typing import Any

from jaxdec.contrib.peers.protocol import outliers
from jaxdec.contrib.peers.protocol.averaging import Averaging
from jaxdec.contrib.peers.protocol.learner import Encoded, Observer
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.messenger import Messenger
from jaxdec.contrib.peers.protocol.plan import PATIENCE_SECONDS, Plan
from jaxdec.contrib.peers.protocol.records import RunState, Tally
from jaxdec.contrib.peers.protocol.tallies import (
    FEW,
    LATE_SECONDS,
    Closing,
    Sharing,
    UpdateDeclaration,
)
from jaxdec.contrib.peers.protocol.work import Account

KEPT_UPDATES = 1024  # The hub keeps about this many updates,
MIN_KEPT = 16  # and at least this many cycles.
GRACE_SECONDS = 0.5  # Beyond two steps, the least that a round stays open for an awaited member.
SLACK = 0.05  # The share of a round's time for which it may wait for the other members.
SLOW = 2  # A member whose steps take more than this many times as long is not awaited.
AHEAD = 4  # The rounds that are downloaded at once to catch up.


@dataclasses.dataclass
class _PendingRound:
    """A round whose updates are not yet applied.

    Attributes:
      job: What the side process does for it.
      fragments: The fragments that it exchanges.
      call: Gets its tally and its updates, and prepares their use.
      due: The number of own steps after which it is applied.
      is_awaited: Whether the peer stops training for it once it is due.
    """

    job: Sharing
    fragments: Sequence[int]
    call: Future[Tally | None]
    due: int = 0
    is_awaited: bool = False


@dataclasses.dataclass
class Sent:
    """This peer's update of one fragment, until a tally names it.

    Attributes:
      job: The job of its round, whose folder holds the update.
      steps: The local steps that it holds.
      cycles: The number of full cycles that those make, and at least 1.
      encoding: Writes it to its file.
      delivery: See `UpdateLog.deliver`.
    """

    job: Sharing
    steps: int
    cycles: float
    encoding: Future[list[Encoded]]
    delivery: Future[float | None]


class TalliedAveraging(Averaging):
    """All peers apply all rounds, in order, so that their anchors stay equal."""

    def __init__(
        self,
        messenger: Messenger,
        plan: Plan,
        learner: Any,
        observer: Observer,
        sizes: outliers.Sizes,
        account: Account,
    ):
        self.plan = plan
        self._messenger = messenger
        self._learner = learner
        self._observer = observer
        self._sizes = sizes
        self._account = account
        self._running = collections.deque[_PendingRound]()
        self._sent: dict[int, Sent] = {}
        self._withdrawal: Future[collections.Counter[int]] | None = None
        self._applied = 0
        self._late = set[str]()  # The members whose latest update was not in time.
        self._patience = PATIENCE_SECONDS
        self._clock = 0.0, 0  # The time outside waits, and the steps taken by then.
        self._encoded_after = [0] * plan.fragments  # The steps before each one's latest update.
        self._encoded_in = [0] * plan.fragments  # The rounds in which their next steps began.

    @property
    def hub_bytes(self) -> int:
        plan = self.plan
        return plan.nodes * self._cycle_bytes * (plan.open_rounds + 1) // plan.fragments

    @property
    def round_bytes(self) -> int:
        updates = min(self.plan.nodes, FEW) if self.plan.is_exact else self.plan.nodes
        return updates * self._cycle_bytes // self.plan.fragments

    @property
    def _cycle_bytes(self) -> int:
        return sum(map(self._size, range(self.plan.fragments)))

    @property
    def kept_rounds(self) -> int:
        return max(KEPT_UPDATES // self.plan.nodes, MIN_KEPT) * self.plan.fragments

    def complete(self, round_: int) -> int:
        return self._applied

    def unsent_steps(self, taken: int) -> list[int]:
        return [taken - before for before in self._encoded_after]

    def settle_account(self, taken: int, is_included: bool) -> None:
        super().settle_account(taken, is_included)
        for sent in self._sent.values():
            weight = sent.delivery.result() if sent.delivery.done() else None
            if is_included and sent.job.is_last and sent.job.mark is not None:
                weight = weight or sent.job.mark.weight
            if weight:
                self._account.count(sent.steps, weight * sent.cycles)

    def forget(self, round_: int, taken: int) -> None:
        self._withdrawal = self._messenger.peer.call(Member.withdraw)
        for sent in self._sent.values():
            if sent.job.round <= self._applied:
                sent.delivery.add_done_callback(functools.partial(_remove_files, sent.job))
        for each in self._running:
            each.call.add_done_callback(functools.partial(_remove_files, each.job))
        self._running.clear()
        self._sent.clear()
        self._late.clear()
        self._applied = round_
        self._encoded_after = [taken] * self.plan.fragments
        self._encoded_in = [round_] * self.plan.fragments
        self._clock = self._messenger.peer.now() - self._messenger.waited, taken
        self.is_lost = False

    def prepare(self, record: RunState, missed: int, taken: int) -> None:
        self._applied = max(self._applied, 1)  # Round 1 has no updates.
        newest = record.final_round or record.round
        last = newest - (1 if record.is_last else self.plan.fragments)
        while not self.is_lost and self._applied < last:
            ahead = min(self._applied + max(AHEAD, self.plan.fragments), last)
            for round_ in range(self._started + 1, ahead + 1):
                self._share(self._new_job(record, round_), self._fragments(record, round_), taken)
            self._apply_next()
        self.apply(record, taken)
        if record.is_last and self._started < newest and not self.is_lost:
            self._messenger.peer.call(Member.withdraw)
            for fragment in [*self._sent]:
                self._take_back(fragment)
        self._check_lag(record, missed)

    def start(self, record: RunState, taken: int, patience: float) -> None:
        """Also starts the missed rounds of the latest cycle, so that each fragment has its turn."""
        newest = record.final_round or record.round
        if newest <= self._started:  # The last round has only a new opener.
            return
        self._patience = patience
        closing = self._closing(record, taken)
        for round_ in range(self._started + 1, newest + 1):
            job = self._new_job(record, round_)
            job = job._replace(closing=closing) if round_ == newest else job
            fragments = self._fragments(record, round_)
            if self._may_send(job, fragments):
                if any(self.unsent_steps(taken)[fragment] for fragment in fragments):
                    job = self._send(job, fragments, taken)
                for fragment in fragments:
                    self._encoded_in[fragment] = round_
            self._share(job, fragments, taken)

    def apply(self, record: RunState, taken: float) -> None:
        self._check_encodings()
        for each in self._running:
            if record.round >= each.job.round + self.plan.delay_rounds:
                each.due = 0
        while self._running and self._running[0].call.done() and self._is_due(taken):
            self._apply_next()
        for fragment, sent in [*self._sent.items()]:
            if sent.job.round <= self._applied and sent.delivery.done():
                self._check_delivery(fragment, sent)

    def holds_up(self, taken: float) -> bool:
        return self.is_lost or any(
            x.is_awaited and taken >= x.due and not self._has_arrived(x) for x in self._running
        )

    def lets_open(self, taken: float) -> bool:
        """The next round can await the updates that are due at its start."""
        return not self.holds_up(taken - 1)

    @property
    def _started(self) -> int:
        """The latest round that is applied or running."""
        return self._applied + len(self._running)

    def _may_send(self, job: Sharing, fragments: Sequence[int]) -> bool:
        """Returns whether no other update of this peer can count in a round. A tally names one."""
        if any(fragment in self._sent for fragment in fragments):
            return False
        if job.is_last or self._withdrawal is None:  # The last round takes no late updates.
            return True
        return job.round > self._messenger.peer.result(self._withdrawal)[job.generation]

    def _has_arrived(self, round_: _PendingRound) -> bool:
        return all(x.call.done() for x in self._running if x.job.round <= round_.job.round)

    def _is_due(self, taken: float) -> bool:
        if self.is_lost:
            return False
        return taken >= self._running[0].due or any(
            x.is_awaited and taken >= x.due for x in self._running
        )

    def _fragments(self, record: RunState, round_: int) -> Sequence[int]:
        """Returns the fragments that a round exchanges."""
        return [self.plan.fragment(round_)]

    def _check_encodings(self) -> None:
        """Raises the error of an update that could not be written, which its round would await."""
        for sent in self._sent.values():
            if sent.encoding.done():
                sent.encoding.result()

    def _new_job(self, record: RunState, round_: int) -> Sharing:
        folder = self._messenger.peer.new_file()
        os.mkdir(folder)
        return Sharing(
            record.generation,
            round_,
            self.plan.fragments,
            needed=self.plan.open_rounds,
            unapplied=round_ - 1 - self._applied,
            size=sum(map(self._size, self._fragments(record, round_))),
            folder=folder,
            closing=Closing(self._patience),
        )

    def _closing(self, record: RunState, taken: int) -> Closing:
        """Returns when this peer closes the round of `record`, which it is starting."""
        peer = self._messenger.peer
        busy_before, taken_before = self._clock
        busy = peer.now() - self._messenger.waited
        self._clock = busy, taken
        is_open = peer.record is not None and peer.record.round <= record.round + 1
        if not (peer.id in record.members and is_open):
            return Closing(self._patience)
        speeds = {member: record.speeds.get(member, 1.0) for member in record.members}
        step_seconds = (busy - busy_before) / max(taken - taken_before, 1)
        delay_seconds = self.plan.delay * step_seconds
        seconds = max(0.75 * delay_seconds, 2 * step_seconds + GRACE_SECONDS)
        if self.plan.awaits_all or record.is_last:
            return Closing(self._patience, speeds, set(speeds), max(seconds, self._patience))
        awaited = {x for x in speeds if SLOW * speeds[x] >= speeds[peer.id]} - self._late
        slack = min(SLACK * (busy - busy_before), LATE_SECONDS)
        return Closing(self._patience, speeds, awaited, seconds, delay_seconds / 2, slack)

    def _share(self, job: Sharing, fragments: Sequence[int], taken: int) -> None:
        """Starts to get a round. Only its members wait for it, which keeps them in step."""
        is_awaited = job.is_last or bool(job.closing.speeds)
        due = taken + self.plan.delay if is_awaited else 0
        call = self._prepared(job, self._messenger.peer.call(Member.share, job))
        self._running.append(_PendingRound(job, fragments, call, due, is_awaited))

    def _prepared(self, job: Sharing, call: Future[Tally | None]) -> Future[Tally | None]:
        """Returns a future with the result of `call`, for when `_use` has little left to do."""
        return call

    def _send(self, job: Sharing, fragments: Sequence[int], taken: int) -> Sharing:
        """Starts to encode and deliver this peer's update, and returns the job with its mark."""
        peer = self._messenger.peer
        plan = self.plan
        steps = {x: self.unsent_steps(taken)[x] for x in fragments}
        most = max(steps.values())
        cycles = plan.cycles(most)
        weight = plan.weight(most, self._account.examples)
        since = min(self._encoded_in[x] for x in fragments)
        mark = UpdateDeclaration(
            digest="", size=0.0, scaled=0.0, weight=weight, origin=job.round, since=since
        )
        job = job._replace(mark=mark)

        def release(encoding: Future[list[Encoded]]) -> None:
            if encoding.exception() is not None:
                return
            sizes = self._sizes
            if not job.is_last:
                sizes.add(fragments[0], encoding.result()[0].size / cycles, most / plan.local_steps)
            digest = _joined(each.digest for each in encoding.result())
            whole = dataclasses.replace(mark, digest=digest, size=sizes.latest, scaled=sizes.scaled)
            peer.call(Member.release, job, whole)

        encoding = self._write(job, fragments)
        delivery = peer.call(Member.deliver, job)
        encoding.add_done_callback(release)  # In the learner's thread, so it need not await a step.
        for fragment in fragments:
            self._sent[fragment] = Sent(job, steps[fragment], cycles, encoding, delivery)
            self._encoded_after[fragment] = taken
            self._observer.journal("encoded", round=job.round, fragment=fragment)
        return job

    def _apply_next(self) -> None:
        """Waits for the oldest running round, and applies it."""
        done = self._running[0]
        job = done.job
        for sent in self._sent.values():
            if sent.job is job:
                self._messenger.result(sent.encoding)
        if (tally := self._messenger.result(done.call)) is None:
            self._lose("this peer has missed more rounds than the hub keeps")
            return
        digest = _joined(map(self._learner.anchor_digest, done.fragments))
        if tally.digest not in (None, digest):
            self._lose("this peer's anchor differs from that of the others")
            return
        self._running.popleft()
        self._applied = job.round
        own = self._messenger.peer.id
        for fragment in done.fragments:
            if (own in tally.resolved or job.is_last) and fragment in self._sent:
                self._resolve(fragment, tally.weight(own), job)
        used = self._use(job, done.fragments, tally)
        if not any(sent.job is job for sent in self._sent.values()):
            _remove_files(job)
        self._sizes.largest = self._sizes.latest
        in_time = {x for x in tally.resolved if x not in tally.origins}
        self._late = {*self._late, *job.closing.speeds} - in_time
        origins = [tally.origin(peer, job.round) for peer in used]
        weights = [tally.weight(peer) for peer in used]
        for fragment in done.fragments:
            self._observer.journal(
                "applied",
                round=job.round,
                fragment=fragment,
                digest=digest,
                peers=used,
                origins=origins,
                weights=weights,
                owners=tally.owners,
                momentum=tally.momentum,
                is_last=job.is_last,
            )
        for peer in tally.outliers:
            self._messenger.leave_out(peer)
        self.on_applied()

    def _resolve(self, fragment: int, weight: float, current: Sharing | None = None) -> None:
        """Ends this peer's update, which has this weight in a mean, or 0 if it is dropped."""
        sent = self._sent.pop(fragment)
        self._settle(fragment, is_counted=weight > 0)
        self._observer.journal("settled", fragment=fragment, is_counted=weight > 0)
        if weight > 0:
            self._account.count(sent.steps, weight * sent.cycles)
        else:
            self._account.drop(sent.steps)
        if sent.job is not current:
            _remove_files(sent.job)

    def _check_delivery(self, fragment: int, sent: Sent) -> None:
        if sent.delivery.result() is None:
            self._resolve(fragment, weight=0)
            self._messenger.warn(
                "the hub has deleted an update of this peer before its slow upload had ended; "
                "restart the hub with a larger --budget"
            )

    def _take_back(self, fragment: int) -> None:
        """Ends an update that no round is left for."""
        self._resolve(fragment, weight=0)

    def _check_lag(self, record: RunState, missed: int) -> None:
        """Warns if more rounds have passed while this peer caught up than it had missed."""
        latest = self._messenger.peer.record
        if latest is None or latest.generation != record.generation or self.is_lost:
            return
        if latest.round - record.round > missed > 2 * self.plan.open_rounds:
            self._messenger.warn(
                "this peer downloads the rounds more slowly than the others train them, so it "
                "cannot catch up; give it a faster downlink, or stop it"
            )

    def _lose(self, reason: str) -> None:
        self.is_lost = True
        if (record := self._messenger.peer.record) is None or record.result is None:
            self._observer.note(f"{reason}, so it copies the run's state again")

    @abc.abstractmethod
    def _size(self, fragment: int) -> int:
        """Returns the bytes of an update."""

    @abc.abstractmethod
    def _write(self, job: Sharing, fragments: Sequence[int]) -> Future[list[Encoded]]:
        """Starts to write this peer's update to the job's folder."""

    @abc.abstractmethod
    def _settle(self, fragment: int, is_counted: bool) -> None:
        """Takes the steps of this peer's update out of its parameters."""

    @abc.abstractmethod
    def _use(self, job: Sharing, fragments: Sequence[int], tally: Tally) -> Sequence[str]:
        """Applies a round's updates, and returns the peers of those that were usable."""


def _joined(digests: Iterable[str]) -> str:
    return hashlib.sha256("".join(digests).encode()).hexdigest()[:16]


def _remove_files(job: Sharing, *_: object) -> None:
    shutil.rmtree(job.folder, ignore_errors=True)
