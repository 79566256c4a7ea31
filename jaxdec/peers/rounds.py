"""The loop of one peer: it joins, trains in rounds, exchanges models, and gets the final one.

There is no barrier. The first peer that nears the end of a round's steps opens the next round, and
the others notice after their current step. docs/peers.md describes the protocol.
"""

import collections
import math
import os
import statistics
from concurrent.futures import Future
from typing import Any, TypeVar, cast

import numpy as np

from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.peers import final_model, messages, options, outliers
from jaxdec.peers.averages import Averages
from jaxdec.peers.blocks import Blocks
from jaxdec.peers.exchanges import Exchanges
from jaxdec.peers.joining import Joiner, Own, digest_of
from jaxdec.peers.learner import Arrays, DenseLearner, Learner, Observer
from jaxdec.peers.member import Member, Needs
from jaxdec.peers.messages import Header, Spec
from jaxdec.peers.messenger import POLL_SECONDS, Messenger
from jaxdec.peers.peer import Peer
from jaxdec.peers.plan import PATIENCE_SECONDS, ROUND_TRIPS, Plan
from jaxdec.peers.records import LAG, MessageError, Phase, Record
from jaxdec.peers.updates import Updates

T = TypeVar("T")

LEAVE_SECONDS = 60.0  # The last peer to leave gives up its upload after this long without progress.
REPORT_SECONDS = 1.0


class Rounds:
    """Trains `learner` as one peer of a run.

    Args:
      peer: The connection to the run.
      plan: The run's numbers.
      learner: The model. Its state counts only if the run has no later one.
      observer: Receives what happens.
      step: The run's step that the learner's state is from.
      is_restored: Whether that state comes from another run.

    Attributes:
      step: The run's step at which this peer's model was last current.
      taken: The number of local steps that this peer has taken.
      generation: The generation of the run that the peer has joined, or None while it joins.
      has_joined: Whether the learner holds a state of the run.
    """

    def __init__(
        self,
        peer: Peer,
        plan: Plan,
        learner: Learner,
        observer: Observer,
        step: int = 0,
        is_restored: bool = False,
    ):
        self._peer, self._plan, self._learner, self._observer = peer, plan, learner, observer
        self.step, self.taken, self.has_joined, self._is_restored = step, 0, False, is_restored
        self.generation: int | None = None
        self._messenger = messenger = Messenger(peer, observer, plan.fragments, self._serve)
        self._joiner, self._sizes = Joiner(messenger, plan, learner, observer), outliers.Sizes()
        kind: Any = Averages if plan.is_exact else Updates if plan.is_sparse else Exchanges
        self._exchanges: Exchanges | Updates = kind(messenger, plan, learner, observer, self._sizes)
        self._blocks, self._position, self._entries = Blocks(peer, plan, 0), step, 0
        self._round = self._round_start = self._opened_at = 0
        self._begun: Record | None = None  # The record with which this peer's round began.
        self._opening: Future[None] | None = None
        self._upload: Future[bool] | None = None
        self._contributed = set[str]()  # The uploads of which this peer has sent its share.
        self._digest: str | None = None  # Of the state, as long as it is the peer's initial one.
        self._stops = False
        self._step_seconds = collections.deque[float](maxlen=9)  # Empty until it has warmed up.
        self._started = self._entered = self._reported = self._asked = peer.now()
        self._trained, self._round_seconds = self._started, 0.0

    @property
    def phase(self) -> Phase:
        """What the peer is doing."""
        if self.generation is None:
            return "joining"
        if self._exchanges.stale:
            return "behind"
        if self._begun is not None and self._begun.is_last:
            return "finishing"
        return "training" if self._blocks.empty_since is None else "idle"

    def run(self) -> tuple[int, Arrays]:
        """Takes part in the run until it ends, and returns its last step and its final model.

        Raises:
          LeavingError: The observer has asked for it.
          ConfigError: The hub is too small, or the peer's state does not belong to the run.
          CheckpointError: The final model cannot be read.
        """
        while (record := self._peer.record) is None or record.result is None:
            self._messenger.tend()
            is_member = record and record.generation == self.generation
            if not (record and is_member) or record.round < self._round or self._exchanges.is_lost:
                self._join()
            elif record.round > self._round:
                if not self._completes_round(record):
                    self._enter(record)
            elif record.is_last:
                self._finish(record)
            elif not self._advance(record):
                self._messenger.wait()
        if not self.has_joined:
            self._warn_of_end(record.result.step)
        self._follow_history(record)
        path, specs = self._messenger.write(Header(record.round), self._learner.model())
        try:
            return record.result.step, self._messenger.download(record.result, specs, path)
        except MessageError as error:
            if self._peer.record is None or self._peer.record.result != record.result:
                return self.run()  # The hub has lost its store.
            raise CheckpointError(
                f"the final model on the hub cannot be used, because {error}; jaxdec.load reads "
                "the newest checkpoint of a peer's workdir"
            ) from None

    def _warn_of_end(self, step: int) -> None:
        name, remedy = repr(self._peer.options.run), f"set {options.RUN} to a new name"
        if self.step > step + 2 * self._plan.local_steps:
            raise ConfigError(
                f"the run {name} on the hub has ended at step {step}, but this peer has a state of "
                f"step {self.step}; to train that further, {remedy}, and use a new workdir with "
                "restore= set to the old one"
            )
        self._messenger.warn(
            f"the run {name} on this hub has already ended, so this peer trains nothing and "
            f"returns that run's model; to start another run, {remedy}"
        )

    def leave(self) -> None:
        """Leaves the run. The last peer to leave saves its state on the hub, if that answers."""
        if self.generation is None or self.phase == "behind":
            return
        if self._briefly(self._peer.call(Member.leave), PATIENCE_SECONDS):
            self._observer.note("no other peer is left, so the hub gets a checkpoint")
            if not self._briefly(self._save(), LEAVE_SECONDS):
                self._observer.warn(f"the hub has not stored the checkpoint of step {self.step}")
            self._briefly(self._peer.call(Member.vacate), PATIENCE_SECONDS)

    def _briefly(self, call: Future[T], seconds: float) -> T | None:
        """Returns the result of a call, or None once nothing has been sent for `seconds`."""
        peer, sent, deadline = self._peer, -1, math.inf
        while not call.done() and peer.now() < deadline:
            if (total := peer.result(peer.call(Member.traffic))) > sent:
                sent, deadline = total, peer.now() + seconds
            peer.call(Member.report, step_seconds=0)
            until = peer.now() + REPORT_SECONDS
            while not call.done() and peer.now() < until:
                peer.wait()
        return call.result() if call.done() else None

    @property
    def seconds(self) -> tuple[float, float]:
        """The time since this peer has joined, and how much of it the peer has waited."""
        return max(self._peer.now() - self._started, 1e-9), self._messenger.waited

    @property
    def _patience(self) -> float:
        return max(PATIENCE_SECONDS, 2 * self._round_seconds)

    def _serve(self) -> None:
        if self._step_seconds and self._peer.now() > self._reported + REPORT_SECONDS:
            self._report()
        while self.generation is not None and self._peer.wanted:
            number = self._peer.wanted.popleft()
            self._messenger.offer(number, self._write_state()[0], is_state=True)
            self._observer.journal("copied", number=number)
        if self._upload is not None and self._upload.done():
            if error := self._upload.exception():
                self._messenger.warn(f"a checkpoint was not saved on the hub: {error}")
            self._upload = None

    def _report(self) -> None:
        metrics = {} if self.generation is None else self._learner.metrics()
        (seconds, waited), self._reported = self.seconds, self._peer.now()
        self._peer.call(
            Member.report,
            statistics.median(self._step_seconds),
            phase=self.phase,
            generation=self.generation or 0,
            round=self._round,
            step=self.step,
            digest=self._digest,
            metrics={name: x for name, x in metrics.items() if math.isfinite(x)},
            examples_per_second=self.taken * self._plan.node_batch_size / seconds,
            waiting=waited / seconds,
            usual_update=self._sizes.usual,
            largest_update=self._sizes.largest,
        )

    def _write_state(self) -> tuple[str, list[Spec]]:
        header = Header(self._exchanges.complete(self._round))
        return self._messenger.write(header, self._learner.state())

    def _save(self) -> Future[bool]:
        path, _ = self._write_state()
        self._observer.journal("saved", step=self.step)
        return self._peer.call(Member.upload, path, self.step, is_result=False)

    def _join(self) -> None:
        """Gets the latest state of the run, which may be the peer's own."""
        self.generation = None
        own = self._own_state()
        if not self._step_seconds:
            model = [messages.spec_of(np.asarray(x)) for x in self._learner.model()]
            needs = Needs(messages.size(model), messages.size(own.specs), self._exchanges.hub_bytes)
            self._messenger.result(self._peer.call(Member.reserve, needs))
            began = self._peer.now()
            self._learner.warm_up()
            self._step_seconds.append(self._peer.now() - began)
        self._report()
        if (joined := self._joiner.join(own)) is None:
            self._learner.load_state(own.arrays)
            return
        self.generation, self._round, self.step, self._digest = joined
        self._exchanges.forget(self._round, self.taken)
        self._sizes.forget()
        self._blocks = Blocks(self._peer, self._plan, joined.generation)
        self._begun, self._opening, self._round_start = None, None, self.taken
        self.has_joined, self._position, self._opened_at = True, self.step, self.step
        self._entered = self._trained = self._peer.now()
        if not self.taken:
            self._started, self._messenger.waited = self._peer.now(), 0.0
        self._report()

    def _own_state(self) -> Own:
        path, specs = self._write_state()
        arrays, record = messages.read(path, specs)[1], self._peer.record
        os.remove(path)
        is_restored = self._is_restored and not self.has_joined
        digest = digest_of(arrays) if record is None or record.round == 0 else None
        origin = digest_of(self._learner.model()) if record is None or is_restored else None
        return Own(arrays, specs, self.step, digest, origin, is_restored)

    def _follow_history(self, record: Record) -> None:
        if record.entry is not None and record.entries != self._entries:
            first, self._entries, older = self._entries, record.entries, []
            if first < record.entries - 1:
                call = self._peer.call(Member.history, first, record.entries - 1)
                older = self._messenger.result(call)
            for entry in (*older, record.entry):
                self._observer.log(entry)

    def _enter(self, record: Record) -> None:
        """Begins the round of `record` with an outer step, and starts the round's fetch."""
        plan, missed = self._plan, max(record.missed_since(self._round), 0)
        self._exchanges.prepare(record, missed, self.taken)
        if self._exchanges.is_lost:
            return
        self._learner.metrics()  # Raises if the model has diverged, so that it is not offered.
        if self._is_keeper(record):
            self._upload = self._save()
        if not self._left_in_round:
            self._round_seconds = self._trained - self._entered
        share = (self.taken - self._round_start) / max(plan.length(self._round), 1)
        self._round, self._round_start, self._entered = record.round, self.taken, self._peer.now()
        self._opened_at, self._position = record.step, max(self._position, record.step)
        self._begun, self._opening, self._digest = record, None, None
        self._observer.journal("round", round=record.round, members=record.members, missed=missed)
        if record.is_last:
            self._offer_final_model(record)
        elif record.round > 1:
            fragment = plan.fragment(record.round)
            self._sizes.add(fragment, self._learner.update_size(fragment), share)
            self._exchanges.start(record, self.taken, self._patience)
        self._report()
        self._follow_history(record)
        if not record.is_last:
            self._reach()

    def _is_keeper(self, record: Record) -> bool:
        """Returns whether this peer saves a checkpoint on the hub as it enters a round."""
        every = self._plan.checkpoint_every
        is_due = record.step // every > self._opened_at // every and not record.is_last
        fit = [x for x in (record.opener, *record.members) if x not in record.outliers]
        return is_due and fit[:1] == [self._peer.id] and not (self._upload or self._exchanges.stale)

    def _offer_final_model(self, record: Record) -> None:
        if not self._exchanges.stale:
            for fragment in range(self._plan.fragments):
                self._sizes.add(fragment, self._learner.update_size(fragment), share=0)
            header = Header(record.round, self._sizes.largest)
            path, _ = self._messenger.write(header, self._unshared())
            self._messenger.offer(record.round, path)
        if self._plan.is_exact:
            self._exchanges.start(record, self.taken, self._patience)

    def _unshared(self) -> Arrays:
        """Returns the arrays at the end of the model that differ between peers after all rounds."""
        if self._plan.is_exact:
            return [*cast(DenseLearner, self._learner).statistics()]
        return [*self._learner.model()]

    def _advance(self, record: Record) -> bool:
        """Takes a step or tries to open the next round. Returns False if there is nothing to do."""
        idle_since, before = self._blocks.empty_since, self.phase
        taken = self.taken if idle_since is None else math.inf
        self._exchanges.apply(record, taken)
        if self.phase != before:
            self._report()
        if self._exchanges.holds_up(taken) and not self._stops:
            return False
        if self._left_in_round > 0 and not self._stops and idle_since is None:
            self._open_early(record)
            return self._train(record)
        if self.phase == "behind":
            self._check_company()
        elif self._stops:
            self._open(min(self._position + 1, self._plan.steps), is_last=True)
        elif idle_since is not None:
            waits = self._peer.now() < idle_since + self._plan.fragments * self._patience
            self._open(self._plan.steps, is_last=True, waits=waits)
        else:
            self._open(self._position)
        return False

    @property
    def _left_in_round(self) -> int:
        return self._plan.length(self._round) - (self.taken - self._round_start)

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
        return 0 < self._left_in_round <= min(self._lead, self._blocks.left)

    def _open_early(self, record: Record) -> None:
        """Asks for the next round while this one's last steps run, unless they may have to wait."""
        left = self._left_in_round
        if not self._is_near_end or self._exchanges.stale:
            return
        if self._exchanges.lets_open(self.taken + left):
            self._open(max(self._blocks.step(len(record.members), left), self._position))

    def _completes_round(self, newer: Record) -> bool:
        """Takes one of the round's last steps if the next was opened early. Says whether it did."""
        if self._begun is None or newer.round > self._round + 1 or newer.is_last or self._stops:
            return False
        return self._is_near_end and self._advance(self._begun)

    def _train(self, record: Record) -> bool:
        """Takes a step if there is a batch. Returns False if the peer has to wait for one."""
        if not self._blocks.is_ready(max(2, self._lead)):
            if self._blocks.empty_since is not None:
                self._report()
            return self._blocks.empty_since is not None
        began, step = self._peer.now(), max(self._position, self._blocks.step(len(record.members)))
        node, index = self._blocks.take()
        self._learner.train(node, index, step)
        self._observer.journal("step", node=node, index=index, step=step)
        self.taken, self._trained = self.taken + 1, self._peer.now()
        self._step_seconds.append(self._trained - began)
        self._position = max(step, self._blocks.step(len(record.members)))
        self._reach()
        return True

    def _reach(self) -> None:
        """Moves the peer's step on, unless the run has left its model behind."""
        record = self._peer.record
        if record is None or record.generation != self.generation or self._exchanges.stale:
            return
        if record.missed_since(self._round) < LAG and self._position > self.step:
            self.step = self._position
            self._stops |= self._observer.reached(self.step)

    def _open(self, step: int, is_last: bool = False, waits: bool = False) -> None:
        if self._opening is not None:
            if not self._opening.done() or self._peer.now() < self._asked + POLL_SECONDS:
                return
            self._opening.result()
        if self._round == 0 and not self.taken and (least := self._peer.options.min_peers) > 1:
            self._messenger.say_once(f"training starts when {least} peers are ready")
        logs = step > self._opened_at and (is_last or self._plan.logs(self._opened_at, step))
        self._report()
        self._asked = self._peer.now()
        self._opening = self._peer.call(Member.open, step, logs, is_last, waits)

    def _check_company(self) -> None:
        """Makes a peer that is behind join again, if nobody is left to catch up with."""
        if (now := self._peer.now()) > max(self._asked, self._entered) + POLL_SECONDS:
            self._asked = now
            record, _, donors = self._joiner.poll()
            if not donors and self._joiner.is_deserted(record):
                self.generation = None

    def _store_final_model(self, record: Record) -> None:
        messenger, patience, largest = self._messenger, self._patience, self._sizes.largest
        if isinstance(self._exchanges, Averages):
            self._exchanges.conclude()
            if self._exchanges.is_lost:
                return
        mean, used = final_model.mean(messenger, record, self._unshared(), patience, largest)
        self._observer.journal("averaged", round=record.round, members=used)
        model = [*self._learner.model()]
        common = len(model) - len(mean)
        path, specs = messenger.write(Header(record.round), [*model[:common], *mean])
        size = messages.size(specs[:common]) if common else 0
        messenger.result(self._peer.call(Member.upload, path, record.step, True, size))

    def _contribute(self, record: Record) -> None:
        """Applies the last exact average, and then uploads a share of its result."""
        self._exchanges.apply(record, math.inf)
        if self._exchanges.holds_up(math.inf):
            return
        for upload in [x for x in record.uploads if x.common and x.name not in self._contributed]:
            self._contributed.add(upload.name)
            path, _ = self._messenger.write(Header(record.round), self._learner.model())
            self._peer.call(Member.contribute, upload, path)

    def _finish(self, record: Record) -> None:
        """Averages the members' models if this peer opened the last round, or else waits."""
        peer, messenger = self._peer, self._messenger
        if record.opener == peer.id:
            self._store_final_model(record)
            return
        if self._plan.is_exact:
            self._contribute(record)
        messenger.pause()
        if self.phase == "behind":
            self._check_company()
        elif (opener := messenger.result(peer.call(Member.lease, record.opener))) is None or (
            not record.is_followed_by(opener)
        ):
            self._open(record.step, is_last=True)
