"""The loop of one peer: it joins, trains in rounds, exchanges models, and gets the final one.

There is no barrier. The first peer that nears the end of a round's steps opens the next round, and
the others notice after their current step. docs/peers.md describes the protocol.
"""

import hashlib
import math
import os
import random
import secrets
import time
from concurrent.futures import Future
from typing import Any

import numpy as np

from jaxdec.errors import CheckpointError
from jaxdec.peers import final_model, messages, records
from jaxdec.peers.exchanges import Exchanges
from jaxdec.peers.learner import Arrays, Learner, Observer
from jaxdec.peers.messages import Spec
from jaxdec.peers.messenger import POLL_SECONDS, Messenger
from jaxdec.peers.peer import Peer
from jaxdec.peers.plan import ROUND_TRIPS, Plan
from jaxdec.peers.records import LEASE_SECONDS, Entry, Lease, MessageError, Record
from jaxdec.peers.updates import Updates

PATIENCE_SECONDS = 10.0  # The shortest wait for a peer that is alive but has not finished a round.
STATE_SECONDS = 120.0  # The wait for a peer to write its state, which may follow an evaluation.
LEAVE_SECONDS = 600.0  # The last peer to leave spends at most this long on the hub's checkpoint.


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
        self._messenger = Messenger(peer, observer, plan.fragments, self._serve)
        kind: Any = Updates if plan.is_sparse else Exchanges
        self._exchanges: Exchanges | Updates = kind(self._messenger, plan, learner, observer)
        self._digest: str | None = None  # Of the state, as long as it is the peer's initial one.
        self._begun: Record | None = None  # The record with which this peer's round began.
        self._idle_since: float | None = None
        self._stops, self._lonely_polls = False, 0
        self._started = self._entered = self._reported = self._asked = time.monotonic()
        self._trained, self._round_seconds = self._started, 0.0

    def run(self) -> tuple[int, Arrays]:
        """Takes part in the run until it ends, and returns its last step and its final model.

        Raises:
          LeavingError: The observer has asked for it.
          CheckpointError: The final model cannot be read.
        """
        while (record := self._peer.record) is None or record.result is None:
            self._messenger.tend()
            if (
                record is None
                or record.generation != self._generation
                or record.round < self._round
                or self._exchanges.is_lost
            ):
                self._join()
            elif record.round > self._round:
                if not self._completes_round(record):
                    self._enter(record)
            elif record.is_last:
                self._finish(record)
            elif not self._advance(record):
                self._messenger.wait()
        self._follow_history(record)
        specs = [messages.spec_of(np.asarray(x)) for x in self._learner.model()]
        try:
            return record.result.step, self._messenger.download(record.result, specs)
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

        if self.has_joined and not self._exchanges.stale and briefly(self._peer.call("leave"), 10):
            self._observer.note("no other peer is left, so the hub gets a checkpoint")
            briefly(self._save(), LEAVE_SECONDS)
            briefly(self._peer.call("vacate"), 10)

    @property
    def seconds(self) -> tuple[float, float]:
        """The time since this peer has joined, and how much of it the peer has waited."""
        return time.monotonic() - self._started, self._messenger.waited

    def _serve(self) -> None:
        while self.has_joined and not self._peer.wanted.empty():
            number = self._peer.wanted.get()
            self._messenger.offer(number, self._write_state()[0], is_state=True)
            self._observer.journal("copied", number=number)
        if self._upload is not None and self._upload.done():
            if error := self._upload.exception():
                self._observer.note(f"a checkpoint was not saved: {error}")
            self._upload = None

    def _write_state(self) -> tuple[str, list[Spec]]:
        return self._messenger.write(self._exchanges.complete(self._round), self._learner.state())

    @property
    def _patience(self) -> float:
        return max(PATIENCE_SECONDS, 2 * self._round_seconds)

    def _save(self) -> Future[None]:
        path, _ = self._write_state()
        self._observer.journal("saved", step=self.step)
        return self._peer.call("upload", path=path, step=self.step, is_result=False)

    def _current_peers(self) -> list[Lease]:
        """Returns the other peers whose models are current, and counts the calls that find none."""
        leases, record = self._messenger.others(), self._peer.record
        found = [x for x in leases if record and x.is_current and x.generation == record.generation]
        self._lonely_polls = 0 if found else self._lonely_polls + 1
        return found

    def _is_deserted(self, record: Record | None) -> bool:
        # Polls are counted instead of seconds, because leases vanish while the hub is down.
        return not (record and record.members) or self._lonely_polls * POLL_SECONDS > LEASE_SECONDS

    def _join(self) -> None:
        """Gets the state of a live peer, or resumes the run if there is none."""
        self._peer.call("report", phase="joining")
        path, specs = self._write_state()
        own = messages.read(path, specs)[1]
        if self._peer.record is None or self._peer.record.round == 0:
            with open(path, "rb") as file:
                self._digest = hashlib.file_digest(file, "sha256").hexdigest()
        os.remove(path)
        if not self.has_joined:
            self._learner.warm_up()
        self.has_joined, generation = False, None
        while (record := self._peer.record) is None or record.result is None:
            if record and generation not in (None, record.generation):  # Another peer has resumed.
                self._lonely_polls = 0
            generation = record.generation if record else 0
            donors = self._current_peers()
            if record and donors and not record.is_last and self._copy(record, donors, own, specs):
                break
            if not donors and self._is_deserted(record) and self._revive(record, own, specs):
                break
            self._messenger.pause()
        else:
            self._learner.load_state(own)
            return
        self._exchanges.forget(self._round, self.taken)
        self._claim, self._idle_since, self._offset = None, None, math.inf
        self._begun, self._lonely_polls, self._round_start = None, 0, self.taken
        self.has_joined, self._position, self._opened_at = True, self.step, self.step
        if not self.taken:
            self._started, self._messenger.waited = time.monotonic(), 0.0
        self._report()

    def _copy(self, record: Record, donors: list[Lease], own: Arrays, specs: list[Spec]) -> bool:
        if self._digest is not None and self._digest in [x.digest for x in donors]:
            self._learner.load_state(own)  # Peers that start together have nothing to copy.
            self._generation, self._round, self.step = record.generation, 0, record.step
            return True
        donor = random.SystemRandom().choice([x for x in donors if x.address] or donors)
        number = secrets.randbits(52)
        fetch = self._messenger.fetch(donor.peer, number, specs, STATE_SECONDS, is_state=True)
        try:
            round_, arrays = fetch.read()
        except MessageError as error:
            self._messenger.complain(donor.peer, "state", error)
            return False
        self._learner.load_state(arrays)
        self._generation, self._round, self.step = record.generation, round_, record.step
        self._digest = None
        self._observer.journal("joined", donor=donor.peer, number=number)
        self._observer.note(f"joined at step {record.step}, with the state of {donor.name}")
        return True

    def _revive(self, record: Record | None, arrays: Arrays, specs: list[Spec]) -> bool:
        step, generation, source = self.step, record.generation if record else 0, None
        for stored in reversed(record.checkpoints if record else ()):
            try:
                if stored.step > step:
                    arrays = self._messenger.download(stored, specs)
                    step, source, self._digest = stored.step, stored.step, None
            except MessageError as error:
                self._messenger.say_once(
                    f"the hub's checkpoint of step {stored.step} is unusable: {error}"
                )
        start = {"steps": self._plan.steps, "step": step, "block": self._plan.first_block(step)}
        if not self._messenger.result(self._peer.call("revive", generation=generation, **start)):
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
            phase="behind" if self._exchanges.stale else "idle" if is_idle else "training",
            generation=self._generation,
            round=self._round,
            digest=self._digest,
            metrics={name: x for name, x in metrics.items() if math.isfinite(x)},
            examples_per_second=self.taken * self._plan.node_batch_size / seconds,
            waiting=waited / seconds,
        )

    def _follow_history(self, record: Record) -> None:
        if record.entry is not None and record.entries > self._entries:
            first, self._entries, older = self._entries, record.entries, []
            if first < record.entries - 1:
                older = self._messenger.result(
                    self._peer.call("history", first=first, end=record.entries - 1)
                )
            for entry in (*records.convert(tuple[Entry, ...], older), record.entry):
                self._observer.log(entry)

    def _enter(self, record: Record) -> None:
        """Begins the round of `record` with an outer step, and starts the round's fetch."""
        plan = self._plan
        missed = record.round - self._round - 1
        self._exchanges.prepare(record, missed, self.taken)
        if self._exchanges.is_lost:
            return
        self._learner.metrics()  # A model that has diverged must not be offered.
        every = plan.checkpoint_every
        is_due = record.step // every > self._opened_at // every and not record.is_last
        if is_due and record.opener == self._peer.id and self._upload is None:
            self._upload = self._save()
        if not self._left_in_round:
            self._round_seconds = self._trained - self._entered
        self._round, self._round_start, self._entered = record.round, self.taken, time.monotonic()
        self._opened_at, self._position = record.step, max(self._position, record.step)
        self._begun, self._opening, self._digest = record, None, None
        self._observer.journal("round", round=record.round, members=record.members, missed=missed)
        if record.is_last:
            path, _ = self._messenger.write(record.round, self._learner.model())
            self._messenger.offer(record.round, path)
        elif record.round > 1:
            self._exchanges.start(record, self.taken, self._patience)
        self._report()
        self._follow_history(record)
        if not record.is_last:
            self._reach()

    def _advance(self, record: Record) -> bool:
        """Takes a step or tries to open the next round. Returns False if there is nothing to do."""
        taken = self.taken if self._idle_since is None else math.inf
        was_stale = bool(self._exchanges.stale)
        self._exchanges.apply(record, taken)
        if was_stale and not self._exchanges.stale:
            self._report()
        if self._exchanges.holds_up(taken) and not self._stops:
            return False
        if self._left_in_round > 0 and not self._stops and self._idle_since is None:
            self._open_early(record)
            return self._train(record)
        if self._exchanges.stale:
            self._check_company(record)
        elif self._stops:
            self._open(min(self._position + 1, self._plan.steps), is_last=True)
        elif self._idle_since is not None:
            waits = time.monotonic() < self._idle_since + self._plan.fragments * self._patience
            self._open(self._plan.steps, is_last=True, waits=waits)
        else:
            self._open(self._position)
        return False

    @property
    def _left_in_round(self) -> int:
        return self._plan.length(self._round) - (self.taken - self._round_start)

    @property
    def _left_in_block(self) -> float:
        return len(self._plan.batches(self._block)) - self._offset

    @property
    def _lead(self) -> int:
        """The steps that pass until the hub has opened a round, and at most half of a round."""
        if not (steps := self.taken - self._round_start):
            return 0
        seconds = max(self._trained - self._entered, 1e-9) / steps
        lead = math.ceil(ROUND_TRIPS * self._peer.round_trip / seconds)
        return min(lead, self._plan.length(self._round) // 2)

    @property
    def _is_near_end(self) -> bool:
        """Whether the round's last steps are running, and their batches are claimed."""
        return 0 < self._left_in_round <= min(self._lead, self._left_in_block)

    def _open_early(self, record: Record) -> None:
        """Asks for the next round while this one's last steps run, unless they may have to wait."""
        left = self._left_in_round
        if not self._is_near_end or self._exchanges.stale:
            return
        if not self._exchanges.holds_up(self.taken + left):
            end = int(self._offset) + left
            step = self._plan.step(self._block, end, max(1, len(record.members)))
            self._open(max(step, self._position))

    def _completes_round(self, newer: Record) -> bool:
        """Takes one of the round's last steps if the next was opened early. Says whether it did."""
        if self._begun is None or newer.round > self._round + 1 or newer.is_last or self._stops:
            return False
        return self._is_near_end and self._advance(self._begun)

    def _train(self, record: Record) -> bool:
        """Takes a step on the current block, or claims the next one."""
        plan, members = self._plan, max(1, len(record.members))
        left = self._left_in_block
        if self._claim is None and left <= max(2, self._lead):  # So that the answer is in time.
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
        if not self._exchanges.stale and self._position > self.step:
            self.step = self._position
            self._stops |= self._observer.reached(self.step)

    def _open(self, step: int, is_last: bool = False, waits: bool = False) -> None:
        if self._opening is not None:
            if not self._opening.done() or time.monotonic() < self._asked + POLL_SECONDS:
                return
            self._opening.result()
        if self._round == 0 and (least := self._peer.options.min_peers) > 1:
            self._messenger.say_once(f"training starts when {least} peers are ready")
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
            mean, used = final_model.mean(self._messenger, record, self._learner, self._patience)
            self._observer.journal("averaged", round=record.round, members=used)
            path, _ = self._messenger.write(record.round, mean)
            upload = self._peer.call("upload", path=path, step=record.step, is_result=True)
            self._messenger.result(upload)
            return
        self._messenger.pause()
        if self._exchanges.stale:
            self._check_company(record)
        elif not self._messenger.result(self._peer.call("is_current", peer=record.opener)):
            self._open(record.step, is_last=True)
