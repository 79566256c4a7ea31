"""The loop of one peer: it joins, trains in rounds, exchanges models, and gets the final one.

There is no barrier. The first peer that has taken a round's steps opens the next round, and the
others notice after their current step. docs/peers.md describes the protocol.
"""

import dataclasses
import hashlib
import math
import os
import random
import secrets
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from typing import Any

import numpy as np

from jaxdec.errors import CheckpointError
from jaxdec.peers import messages, records
from jaxdec.peers.learner import Arrays, Learner, Observer
from jaxdec.peers.messages import Spec
from jaxdec.peers.peer import Peer
from jaxdec.peers.plan import Plan
from jaxdec.peers.records import LAG, LEASE_SECONDS, Entry, Lease, MessageError, Record, Stored

POLL_SECONDS = 0.25
PATIENCE_SECONDS = 10.0  # The shortest wait for a peer that is alive but has not finished a round.
STATE_SECONDS = 120.0  # The wait for a peer to write its state, which may follow an evaluation.
LEAVE_SECONDS = 600.0  # The last peer to leave spends at most this long on the hub's checkpoint.
MAX_LATE = 2  # The most fetches that go on after their round.


class LeavingError(Exception):
    """The peer was asked to leave the run."""


def partner_of(peer: str, members: Sequence[str], round_: int) -> str | None:
    """Returns the member from which a peer fetches: its predecessor in the round's random ring.

    >>> [partner_of(peer, "abc", round_=2) for peer in "abc"], partner_of("a", "a", round_=2)
    (['c', 'a', 'b'], None)
    """
    ring = sorted({*members, peer}, key=lambda x: hashlib.sha256(f"{round_} {x}".encode()).digest())
    return ring[ring.index(peer) - 1] if len(ring) > 1 else None


@dataclasses.dataclass
class _Exchange:
    """An outer step that is not yet settled, or whose fetch is not yet mixed in."""

    round: int
    fragment: int
    due: int  # The number of own steps after which it is applied.
    specs: list[Spec]
    own: Arrays
    weight: float  # The partner's. It is 1 to catch up, and 0 if the fetch is to be dropped.
    path: str
    partner: str | None = None
    fetch: Future[str | None] | None = None
    is_settled: bool = False


class Rounds:
    """Trains `learner` as one peer of a run.

    Args:
      peer: The connection to the run.
      plan: The run's numbers.
      learner: The model. Its state counts only if the run has no later one.
      observer: Receives what happens.
      step: The run's step that the learner's state is from.

    Attributes:
      step: The run's step at which this peer's model was last current.
      taken: The number of local steps that this peer has taken.
      has_joined: Whether the learner holds a state of the run.
    """

    def __init__(self, peer: Peer, plan: Plan, learner: Learner, observer: Observer, step: int = 0):
        self._peer, self._plan, self._learner, self._observer = peer, plan, learner, observer
        self.step, self.taken, self.has_joined = step, 0, False
        self._generation = self._round = self._round_start = self._entries = self._opened_at = 0
        self._block, self._offset, self._position = 0, math.inf, step
        self._claim: Future[int] | None = None
        self._opening: Future[None] | None = None
        self._upload: Future[None] | None = None
        self._exchanges: list[_Exchange] = []
        self._stale: set[int] = set()  # The fragments that have missed rounds.
        self._idle_since: float | None = None
        self._stops, self._lonely_polls = False, 0
        self._started = self._entered = self._reported = self._asked = time.monotonic()
        self._trained, self._waited, self._round_seconds = self._started, 0.0, 0.0
        self._names: dict[str, str] = {}
        self._said: set[str] = set()

    def run(self) -> tuple[int, Arrays]:
        """Takes part in the run until it ends, and returns its last step and its final model.

        Raises:
          LeavingError: The observer has asked for it.
          CheckpointError: The final model cannot be read.
        """
        while (record := self._peer.record) is None or record.result is None:
            self._tend()
            if (
                record is None
                or record.generation != self._generation
                or record.round < self._round
            ):
                self._join()
            elif record.round > self._round:
                self._enter(record)
            elif record.is_last:
                self._finish(record)
            elif not self._advance(record):
                self._wait()
        self._follow_history(record)
        specs = [messages.spec_of(np.asarray(x)) for x in self._learner.model()]
        try:
            return record.result.step, self._download(record.result, specs)
        except MessageError as error:
            raise CheckpointError(
                f"the final model on the hub cannot be used, because {error}; jaxdec.load reads "
                "the newest checkpoint of a peer's workdir"
            ) from None

    def leave(self) -> None:
        """Leaves the run. The last peer to leave saves its state on the hub, if that answers."""

        def briefly(future: Future[Any], seconds: float) -> Any:
            deadline = time.monotonic() + seconds
            while not future.done() and time.monotonic() < deadline:
                self._peer.wait()
            return future.result() if future.done() else None

        if self.has_joined and not self._stale and briefly(self._peer.call("leave"), 10):
            self._observer.note("no other peer is left, so the hub gets a checkpoint")
            briefly(self._save(), LEAVE_SECONDS)
            briefly(self._peer.call("vacate"), 10)

    @property
    def seconds(self) -> tuple[float, float]:
        """The time since this peer has joined, and how much of it the peer has waited."""
        return time.monotonic() - self._started, self._waited

    def _tend(self) -> None:
        """Does what must not wait, between steps and during waits."""
        if self._observer.should_leave():
            raise LeavingError
        self._peer.wait(0)
        while not self._peer.notes.empty():
            self._observer.note(self._peer.notes.get())
        while self.has_joined and not self._peer.wanted.empty():
            number = self._peer.wanted.get()
            self._offer(True, number, self._write(self._learner.state())[0])
            self._observer.journal("copied", number=number)
        if self._upload is not None and self._upload.done():
            if error := self._upload.exception():
                self._observer.note(f"a checkpoint was not saved: {error}")
            self._upload = None

    def _wait(self) -> None:
        before = time.monotonic()
        self._peer.wait()
        self._waited += time.monotonic() - before

    def _result(self, future: Future[Any]) -> Any:
        while not future.done():
            self._tend()
            self._wait()
        return future.result()

    def _pause(self) -> None:
        until = time.monotonic() + POLL_SECONDS
        while time.monotonic() < until:
            self._tend()
            self._wait()

    def _write(self, arrays: Iterable[Any]) -> tuple[str, list[Spec]]:
        path = self._peer.new_file()
        try:
            return path, messages.write(path, self._round, arrays)
        except OSError as error:
            raise CheckpointError(
                f"cannot write {path}: {error.strerror}; set TMPDIR to a folder with more space"
            ) from error

    def _read(self, path: str, problem: str | None, specs: list[Spec]) -> tuple[int, Arrays]:
        """Reads and deletes a fetched file. `problem` is the result of the fetch."""
        if problem is not None:
            raise MessageError(problem)
        try:
            return messages.read(path, specs)
        finally:
            os.remove(path)

    def _offer(self, is_state: bool, number: int, path: str) -> None:
        fragments = self._plan.fragments
        self._peer.call("offer", is_state=is_state, number=number, path=path, fragments=fragments)

    def _fetch(self, peer: str, number: int, specs: list[Spec], path: str, is_state: bool) -> Any:
        patience = STATE_SECONDS if is_state else self._patience
        what = {"is_state": is_state, "number": number, "size": messages.size(specs)}
        return self._peer.call("fetch", peer=peer, path=path, patience=patience, **what)

    @property
    def _patience(self) -> float:
        return max(PATIENCE_SECONDS, 2 * self._round_seconds)

    def _download(self, stored: Stored, specs: list[Spec]) -> Arrays:
        path = self._peer.new_file()
        call = self._peer.call("download", name=stored.name, size=messages.size(specs), path=path)
        return self._read(path, self._result(call), specs)[1]

    def _save(self) -> Future[None]:
        path, _ = self._write(self._learner.state())
        self._observer.journal("saved", step=self.step)
        return self._peer.call("upload", path=path, step=self.step, is_result=False)

    def _say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._observer.note(text)

    def _complain(self, peer: str, what: str, error: MessageError) -> None:
        if peer not in self._names:
            self._current_peers()
        self._say_once(f"did not use the {what} of {self._names.get(peer, peer)}, because {error}")

    def _current_peers(self) -> list[Lease]:
        """Returns the other peers whose models are current, and counts the calls that find none."""
        leases = records.convert(tuple[Lease, ...], self._result(self._peer.call("others")))
        self._names |= {x.peer: f"{x.name} ({x.peer})" for x in leases}
        record = self._peer.record
        found = [x for x in leases if record and x.is_current and x.generation == record.generation]
        self._lonely_polls = 0 if found else self._lonely_polls + 1
        return found

    def _is_deserted(self, record: Record | None) -> bool:
        # Polls are counted instead of seconds, because leases vanish while the hub is down.
        return not (record and record.members) or self._lonely_polls * POLL_SECONDS > LEASE_SECONDS

    def _join(self) -> None:
        """Gets the state of a live peer, or resumes the run if there is none."""
        self._peer.call("report", phase="joining")
        path, specs = self._write(self._learner.state())
        own = self._read(path, None, specs)[1]
        if not self.has_joined:
            self._learner.warm_up()
        self.has_joined, generation = False, None
        while (record := self._peer.record) is None or record.result is None:
            if record and generation not in (None, record.generation):  # Another peer has resumed.
                self._lonely_polls = 0
            generation = record.generation if record else 0
            donors = self._current_peers()
            if record and donors and not record.is_last and self._copy(record, donors, specs):
                break
            if not donors and self._is_deserted(record) and self._revive(record, own, specs):
                break
            self._pause()
        else:
            self._learner.load_state(own)
            return
        for exchange in self._exchanges:
            exchange.weight, exchange.is_settled = 0, True
        self._claim, self._idle_since, self._offset = None, None, math.inf
        self._stale, self._lonely_polls, self._round_start = set(), 0, self.taken
        self.has_joined, self._position, self._opened_at = True, self.step, self.step
        if not self.taken:
            self._started, self._waited = time.monotonic(), 0.0
        self._report()

    def _copy(self, record: Record, donors: list[Lease], specs: list[Spec]) -> bool:
        donor = random.SystemRandom().choice([x for x in donors if x.address] or donors)
        number, path = secrets.randbits(52), self._peer.new_file()
        try:
            problem = self._result(self._fetch(donor.peer, number, specs, path, is_state=True))
            round_, arrays = self._read(path, problem, specs)
        except MessageError as error:
            self._complain(donor.peer, "state", error)
            return False
        self._learner.load_state(arrays)
        self._generation, self._round, self.step = record.generation, round_, record.step
        self._observer.journal("joined", donor=donor.peer, number=number)
        self._observer.note(f"joined at step {record.step}, with the state of {donor.name}")
        return True

    def _revive(self, record: Record | None, arrays: Arrays, specs: list[Spec]) -> bool:
        step, generation, source = self.step, record.generation if record else 0, None
        for stored in reversed(record.checkpoints if record else ()):
            try:
                if stored.step > step:
                    step, arrays, source = stored.step, self._download(stored, specs), stored.step
            except MessageError as error:
                self._say_once(f"the hub's checkpoint of step {stored.step} is unusable: {error}")
        start = {"steps": self._plan.steps, "step": step, "block": self._plan.first_block(step)}
        if not self._result(self._peer.call("revive", generation=generation, **start)):
            return False
        self._learner.load_state(arrays)
        assert self._peer.record is not None
        self._generation, self._round, self.step = generation + 1, self._peer.record.round, step
        self._observer.journal("revived", checkpoint=source)
        if record is not None:
            whose = "this peer's own state" if source is None else "the hub's checkpoint"
            self._observer.note(f"no peer is left in the run; resuming at step {step} from {whose}")
        return True

    def _report(self) -> None:
        metrics, (seconds, waited) = self._learner.metrics(), self.seconds
        is_idle = self._idle_since is not None
        self._reported = time.monotonic()
        self._peer.call(
            "report",
            phase="behind" if self._stale else "idle" if is_idle else "training",
            generation=self._generation,
            round=self._round,
            metrics={name: x for name, x in metrics.items() if math.isfinite(x)},
            examples_per_second=self.taken * self._plan.node_batch_size / seconds,
            waiting=waited / seconds,
        )

    def _follow_history(self, record: Record) -> None:
        if record.entry is not None and record.entries > self._entries:
            first, self._entries, older = self._entries, record.entries, []
            if first < record.entries - 1:
                older = self._result(
                    self._peer.call("history", first=first, end=record.entries - 1)
                )
            for entry in (*records.convert(tuple[Entry, ...], older), record.entry):
                self._observer.log(entry)

    def _enter(self, record: Record) -> None:
        """Begins the round of `record` with an outer step, and starts the round's fetch."""
        plan = self._plan
        if (missed := record.round - self._round - 1) >= LAG and not record.is_last:
            self._stale = set(range(plan.fragments))
            for exchange in self._exchanges:
                exchange.weight = 0
            self._say_once(
                "this peer has missed rounds, and replaces its model to catch up; if that happens "
                "often, little of its work is used, and the run needs more local_steps"
            )
        self._apply_exchanges(record)
        self._learner.metrics()  # A model that has diverged must not be offered.
        every = plan.checkpoint_every
        is_due = record.step // every > self._opened_at // every and not record.is_last
        if is_due and record.opener == self._peer.id and self._upload is None:
            self._upload = self._save()
        if self.taken - self._round_start == plan.length(self._round):
            self._round_seconds = self._trained - self._entered
        self._round, self._round_start, self._entered = record.round, self.taken, time.monotonic()
        self._opened_at, self._position = record.step, max(self._position, record.step)
        self._opening = None
        self._observer.journal("round", round=record.round, members=record.members, missed=missed)
        if record.is_last:
            self._offer(False, record.round, self._write(self._learner.model())[0])
        elif record.round > 1:
            self._start_exchange(record)
        self._report()
        self._follow_history(record)
        if not record.is_last:
            self._reach()

    def _start_exchange(self, record: Record) -> None:
        fragment = self._plan.fragment(record.round)
        path, specs = self._write(self._learner.start_exchange(record.round, fragment))
        own = messages.read(path, [spec._replace(is_finite=False) for spec in specs])[1]
        self._offer(False, record.round, path)
        self._observer.journal("outer_step", fragment=fragment)
        due, weight = self.taken + self._plan.delay, 1.0 if fragment in self._stale else 0.5
        new = _Exchange(record.round, fragment, due, specs, own, weight, self._peer.new_file())
        late = [x for x in self._exchanges if x.is_settled and x.weight]
        if len(late) < MAX_LATE and not any(x.fragment == fragment and x.weight == 1 for x in late):
            new.partner = partner_of(self._peer.id, record.members, record.round)
        if new.partner is not None:
            new.fetch = self._fetch(new.partner, record.round, specs, new.path, is_state=False)
        self._exchanges.append(new)

    def _apply_exchanges(self, record: Record) -> bool:
        """Applies what is due and has arrived. Returns whether the peer must wait for a fetch."""
        waits = False
        for exchange in list(self._exchanges):
            is_late = record.round >= exchange.round + self._plan.delay_rounds or record.is_last
            if not exchange.is_settled:
                if not (is_late or self.taken >= exchange.due or self._idle_since is not None):
                    continue
                self._learner.settle(exchange.fragment)
                self._observer.journal("settled", fragment=exchange.fragment)
                exchange.is_settled = True
            if exchange.fetch is None or exchange.fetch.done():
                self._exchanges = [x for x in self._exchanges if x is not exchange]
                self._mix(exchange)
            elif exchange.weight and not is_late:
                waits = True
        return waits

    def _mix(self, exchange: _Exchange) -> None:
        if exchange.fetch is None or exchange.partner is None:
            return
        fields = {"round": exchange.round, "partner": exchange.partner}
        try:
            _, theirs = self._read(exchange.path, exchange.fetch.result(), exchange.specs)
            if not exchange.weight:
                return
            self._learner.mix(exchange.fragment, exchange.own, theirs, exchange.weight)
        except MessageError as error:
            self._observer.journal("failed", reason=str(error), **fields)
            self._complain(exchange.partner, "model", error)
            return
        self._observer.journal(
            "mixed", fragment=exchange.fragment, weight=exchange.weight, **fields
        )
        if exchange.weight == 1:
            self._stale.discard(exchange.fragment)
            self._report()

    def _advance(self, record: Record) -> bool:
        """Takes a step or tries to open the next round. Returns False if there is nothing to do."""
        if self._apply_exchanges(record) and not self._stops:
            return False
        is_complete = self.taken - self._round_start >= self._plan.length(self._round)
        if not (is_complete or self._stops or self._idle_since is not None):
            return self._train(record)
        if self._stale:
            self._check_company(record)
        elif self._stops:
            self._open(min(self._position + 1, self._plan.steps), is_last=True)
        elif self._idle_since is not None:
            waits = time.monotonic() < self._idle_since + self._plan.fragments * self._patience
            self._open(self._plan.steps, is_last=True, waits=waits)
        else:
            self._open(self._position)
        return False

    def _train(self, record: Record) -> bool:
        """Takes a step on the current block, or claims the next one."""
        plan, members = self._plan, max(1, len(record.members))
        left = len(plan.batches(self._block)) - self._offset
        if self._claim is None and left <= 2:  # Early, so that the answer is there in time.
            self._claim = self._peer.call("claim")
        if left <= 0:
            assert self._claim is not None
            if not self._claim.done():
                return False
            self._block, self._offset = self._claim.result() - record.first_claim, 0
            self._claim = None
            if not plan.batches(self._block):
                self._idle_since = time.monotonic()
                self._report()
            return True
        offset = int(self._offset)
        node, index = plan.node(self._block), plan.batches(self._block)[offset]
        step = max(self._position, plan.step(self._block, offset, members))
        self._learner.train(node, index, step)
        self._observer.journal("step", node=node, index=index, step=step)
        self.taken, self._offset, self._trained = self.taken + 1, offset + 1, time.monotonic()
        self._position = max(step, plan.step(self._block, offset + 1, members))
        if self._trained > self._reported + 1:
            self._report()
        self._reach()
        return True

    def _reach(self) -> None:
        if not self._stale and self._position > self.step:
            self.step = self._position
            self._stops |= self._observer.reached(self.step)

    def _open(self, step: int, is_last: bool = False, waits: bool = False) -> None:
        if self._opening is not None:
            if not self._opening.done() or time.monotonic() < self._asked + POLL_SECONDS:
                return
            self._opening.result()
        if self._round == 0 and (least := self._peer.options.min_peers) > 1:
            self._say_once(f"training starts when {least} peers are ready")
        logs = step > self._opened_at and (is_last or self._plan.logs(self._opened_at, step))
        self._report()
        self._asked = time.monotonic()
        self._opening = self._peer.call("open", step=step, logs=logs, is_last=is_last, waits=waits)

    def _check_company(self, record: Record) -> None:
        """Makes a peer that is behind join again, if nobody is left to catch up with."""
        if (now := time.monotonic()) > max(self._asked, self._entered) + POLL_SECONDS:
            self._asked = now
            if not self._current_peers() and self._is_deserted(record):
                self._generation = 0

    def _finish(self, record: Record) -> None:
        """Averages the members' models if this peer opened the last round, or else waits."""
        if record.opener == self._peer.id:
            self._average(record)
            return
        self._pause()
        if self._stale:
            self._check_company(record)
        elif record.opener not in [x.peer for x in self._current_peers()]:
            self._open(record.step, is_last=True)

    def _average(self, record: Record) -> None:
        mean = [np.array(x) for x in self._learner.model()]
        specs, used = [messages.spec_of(x) for x in mean], [self._peer.id]
        paths = {x: self._peer.new_file() for x in record.members if x != self._peer.id}
        for peer, path in paths.items():
            try:
                problem = self._result(self._fetch(peer, record.round, specs, path, is_state=False))
                _, theirs = self._read(path, problem, specs)
            except MessageError as error:
                self._complain(peer, "final model", error)
                continue
            used.append(peer)
            for ours, other in zip(mean, theirs, strict=True):
                if ours.dtype.kind not in "iub":  # Counters and keys stay this peer's.
                    with np.errstate(invalid="ignore"):  # ∞ − ∞ in a mask.
                        ours += np.where(other == ours, 0, (other - ours) / len(used)).astype(
                            ours.dtype
                        )
        self._observer.journal("averaged", round=record.round, members=used)
        path, _ = self._write(mean)
        self._result(self._peer.call("upload", path=path, step=record.step, is_result=True))
