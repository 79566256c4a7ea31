"""The loop of one peer: it joins, trains in rounds, exchanges models, and gets the final one.

There is no barrier. The first peer that nears the end of a round's steps opens the next round, and
the others notice after their current step. docs/peers-reference.md describes the protocol.
"""

import collections
import dataclasses
import enum
import math
import statistics
from collections.abc import Callable
from concurrent.futures import Future

import numpy as np

from jaxdec.contrib.peers.protocol import messages, opening, options, outliers
from jaxdec.contrib.peers.protocol.averaging import Averaging
from jaxdec.contrib.peers.protocol.blocks import Blocks
from jaxdec.contrib.peers.protocol.donating import Donor, StateMessageLayout
from jaxdec.contrib.peers.protocol.ending import Ending
from jaxdec.contrib.peers.protocol.exact_averaging import ExactAveraging
from jaxdec.contrib.peers.protocol.gossip_averaging import GossipAveraging
from jaxdec.contrib.peers.protocol.joining import Joiner, Own, digest_of
from jaxdec.contrib.peers.protocol.learner import Arrays, Learner, Observer
from jaxdec.contrib.peers.protocol.member import Member, Needs
from jaxdec.contrib.peers.protocol.member_watcher import MemberWatcher
from jaxdec.contrib.peers.protocol.messages import Header
from jaxdec.contrib.peers.protocol.messenger import POLL_SECONDS, Messenger
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.contrib.peers.protocol.plan import PATIENCE_SECONDS, ROUND_TRIPS, Kind, Plan
from jaxdec.contrib.peers.protocol.records import (
    LAG,
    MessageError,
    Phase,
    RunState,
    Saving,
    StepCounts,
)
from jaxdec.contrib.peers.protocol.sparse_averaging import SparseAveraging
from jaxdec.contrib.peers.protocol.work import Account, by_machine
from jaxdec.errors import CheckpointError, ConfigError

LEAVE_SECONDS = 60.0  # The last peer to leave gives up its upload after this long without progress.
REPORT_SECONDS = 1.0
KINDS: dict[Kind, Callable[..., Averaging]] = {
    "gossip": GossipAveraging,
    "exact": ExactAveraging,
    "sparse": SparseAveraging,
}


class Stage(enum.Enum):
    """The stages of the loop. A peer goes back to `JOINING` whenever it has lost the run."""

    JOINING = enum.auto()
    TRAINING = enum.auto()
    FINISHING = enum.auto()
    ENDED = enum.auto()


@dataclasses.dataclass
class _CurrentRound:
    """The round that a peer is in.

    Attributes:
      number: Its number.
      first_step: The local steps that the peer had taken when it entered the round.
      opened_at: The run's step at which the round was opened.
      entered: The time at which the peer entered it.
      record: The record with which it began, or None if the peer has joined during the round.
      gaps: The number of rounds in a row that the peer has entered late, without a step between.
      opening: This peer's latest attempt to open the next round.
    """

    number: int
    first_step: int
    opened_at: int
    entered: float
    record: RunState | None = None
    gaps: int = 0
    opening: Future[None] | None = None


class PeerLoop:
    """Trains `learner` as one peer of a run.

    Args:
      peer: The connection to the run.
      plan: The run's numbers.
      learner: The model. Its state counts only if the run has no later one.
      observer: Receives what happens.
      step: The run's step that the learner's state is from.
      is_restored: Whether that state comes from another run.
      examples: The size of this peer's dataset, or 0 if it is unknown.

    Attributes:
      stage: The stage of the loop.
      step: The run's step at which this peer's model was last current.
      taken: The number of local steps that this peer has taken.
      generation: The generation of the run that the peer has last joined, or 0.
      account: What has become of the peer's steps.
    """

    def __init__(
        self,
        peer: Peer,
        plan: Plan,
        learner: Learner,
        observer: Observer,
        step: int = 0,
        is_restored: bool = False,
        examples: int = 0,
    ):
        self._peer = peer
        self._plan = plan
        self._learner = learner
        self._observer = observer
        self._is_restored = is_restored
        self.stage = Stage.JOINING
        self.step = step
        self.taken = 0
        self.generation = 0
        self.account = Account(plan.fragments, examples)

        self._messenger = messenger = Messenger(peer, observer, plan.fragments, self._serve)
        self._sizes = outliers.Sizes(peer.options.is_checked)
        self._layout = StateMessageLayout(plan, learner)
        self._joiner = Joiner(messenger, plan, learner, observer, self._layout)
        self._donor = Donor(messenger, learner, observer, self._layout)
        self._averaging = KINDS[plan.kind](
            messenger, plan, learner, observer, self._sizes, self.account
        )
        self._averaging.on_applied = self._donate
        self._ending = Ending(messenger, learner, observer, self._averaging, self._sizes)
        self._blocks = Blocks(peer, plan, 0, self.account)
        self._member_watcher = MemberWatcher(messenger, plan, examples)

        self._round = _CurrentRound(number=0, first_step=0, opened_at=0, entered=peer.now())
        self._position = step  # The run's step, as far as this peer knows.
        self._entries = 0  # The entries of the run's history that the observer has received.
        self._fresh_after: int | None = None  # The steps before the inner optimizer began afresh.
        self._stops = False  # Whether the observer has asked to end the run.

        self._step_seconds = collections.deque[float](maxlen=9)  # Empty until it has warmed up.
        self._round_seconds = 0.0
        self._started_at = peer.now()
        self._reported_at = peer.now()
        self._asked_at = peer.now()
        self._trained_at = peer.now()

    @property
    def has_joined(self) -> bool:
        """Whether the learner holds a state of the run."""
        return self.generation > 0

    @property
    def phase(self) -> Phase:
        """What the peer tells the others that it is doing."""
        if self.stage is Stage.JOINING:
            return "joining"
        if self._averaging.stale:
            return "behind"
        if self.stage in (Stage.FINISHING, Stage.ENDED):
            return "finishing"
        return "training" if self._blocks.empty_since is None else "idle"

    @property
    def seconds(self) -> tuple[float, float]:
        """The time since this peer has joined, and how much of it the peer has waited."""
        return max(self._peer.now() - self._started_at, 1e-9), self._messenger.waited

    def run(self) -> tuple[int, Arrays]:
        """Takes part in the run until it ends, and returns its last step and its final model.

        Raises:
          LeavingError: The observer has asked for it.
          ConfigError: The hub is too small, or the peer's state does not belong to the run.
          CheckpointError: The final model cannot be read.
        """
        while (record := self._peer.record) is None or record.result is None:
            self._messenger.tend()
            if record is None or not self._follows(record):
                self._join()
            elif record.round > self._round.number:
                if not self._completes_round(record):
                    self._enter(record)
            elif record.is_last:
                self._finish(record)
            elif not self._advance(record):
                self._messenger.wait()
        if self.has_joined:
            self._close_account()
        else:
            self._note_end(record.result.step)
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

    def leave(self) -> None:
        """Leaves the run. The last peer to leave saves its state on the hub, if that answers."""
        if self.phase in ("joining", "behind"):
            return
        self._peer.call(Member.report, work=self.account.work(self.taken))
        if self._briefly(self._peer.call(Member.leave), PATIENCE_SECONDS):
            self._observer.note("no other peer is left, so the hub gets a checkpoint")
            if not self._briefly(self._save(), LEAVE_SECONDS):
                self._observer.warn(f"the hub has not stored the checkpoint of step {self.step}")
            self._briefly(self._peer.call(Member.vacate), PATIENCE_SECONDS)

    def shares(self) -> dict[tuple[int, str], StepCounts]:
        """Returns the work of the run's machines by node and name, or none without an answer."""
        return by_machine(self._briefly(self._peer.call(Member.shares), PATIENCE_SECONDS) or ())

    def _close_account(self) -> None:
        """Counts the last steps if they are in the final model, and drops all others."""
        is_finishing = self.stage is Stage.FINISHING
        included = self._messenger.result(self._peer.call(Member.included)) if is_finishing else ()
        self._stop_following(Stage.ENDED, self._peer.id in included)
        self._peer.call(Member.report, work=self.account.work(self.taken))

    def _stop_following(self, stage: Stage, is_included: bool = False) -> None:
        """Leaves the rounds for `stage`. Steps that have not counted by now never will."""
        if self.stage in (Stage.TRAINING, Stage.FINISHING):
            self._averaging.settle_account(self.taken, is_included)
            self.account.drop_rest(self.taken)
        self.stage = stage

    def _set_timing(self, record: RunState | None) -> None:
        plan = self._plan.with_timing(record.timing if record else None)
        if (plan.local_steps, plan.delay) != (self._plan.local_steps, self._plan.delay):
            self._observer.journal("retimed", local_steps=plan.local_steps, delay=plan.delay)
            self._observer.note(
                f"for its present peers, the run takes {plan.local_steps} local steps per "
                f"exchange, with delay={plan.delay}"
            )
        self._plan = plan
        self._averaging.plan = plan

    def _follows(self, record: RunState) -> bool:
        """Returns whether the learner's state can continue in the run that `record` describes."""
        if self.stage in (Stage.JOINING, Stage.ENDED) or self._averaging.is_lost:
            return False
        return record.generation == self.generation and record.round >= self._round.number

    def _note_end(self, step: int) -> None:
        name = repr(self._peer.options.run)
        if self.step > step + 2 * self._plan.local_steps:
            raise ConfigError(
                f"the run {name} on the hub has ended at step {step}, but this peer has a state of "
                f"step {self.step}; to train that further, set {options.RUN} to a new name, and "
                "use a new workdir with restore= set to the old one"
            )
        self._observer.note(f"the run {name} has already ended, so this peer only gets its model")

    def _briefly[T](self, call: Future[T], seconds: float) -> T | None:
        """Returns the result of a call, or None once nothing has been sent for `seconds`."""
        peer = self._peer
        sent = -1
        deadline = math.inf
        while not call.done() and peer.now() < deadline:
            if (total := peer.result(peer.call(Member.traffic))) > sent:
                sent = total
                deadline = peer.now() + seconds
            peer.call(Member.report, step_seconds=0)
            peer.wait_for(call, REPORT_SECONDS)
        return call.result() if call.done() else None

    @property
    def _patience(self) -> float:
        return max(PATIENCE_SECONDS, 2 * self._round_seconds)

    def _serve(self) -> None:
        if self._step_seconds and self._peer.now() > self._reported_at + REPORT_SECONDS:
            self._report()
        self._donate()

    def _donate(self) -> None:
        if self.stage is not Stage.JOINING:
            self._donor.serve(self._averaging.complete(self._round.number), self.step)

    def _report(self) -> None:
        is_joining = self.stage is Stage.JOINING
        metrics = {} if is_joining else self._learner.metrics()
        seconds, waited = self.seconds
        complete = self._averaging.complete(self._round.number)
        self._reported_at = self._peer.now()
        self._peer.call(
            Member.report,
            statistics.median(self._step_seconds),
            phase=self.phase,
            generation=0 if is_joining else self.generation,
            round=self._round.number,
            step=self.step,
            metrics={name: x for name, x in metrics.items() if math.isfinite(x)},
            examples_per_second=self.taken * self._plan.node_batch_size / seconds,
            waiting=waited / seconds,
            usual_update=self._sizes.usual,
            largest_update=self._sizes.largest,
            work=self.account.work(self.taken),
            examples=self.account.examples,
            needs_from=self._joiner.needs_from if is_joining else complete + 1,
        )

    def _save(self) -> Future[bool]:
        return self._donor.save(self._averaging.complete(self._round.number), self.step)

    def _join(self) -> None:
        """Gets the latest state of the run, which may be the peer's own."""
        self._check_last_copy()
        self._stop_following(Stage.JOINING)
        own = self._own_state()
        if not self._step_seconds:
            self._warm_up()
        self._report()
        if (joined := self._joiner.join(own)) is None:
            self._learner.settle_all()
            return
        self.stage = Stage.TRAINING
        if joined.generation != self.generation:  # Its blocks begin where its state is.
            self.account.repeated = self.account.dropped
        self.generation = joined.generation
        self.step = joined.step
        self._position = joined.step
        if joined.is_fresh:
            self._fresh_after = self.taken
        self._donor.expect(None)
        self._round = _CurrentRound(joined.round, self.taken, joined.step, self._peer.now())
        self._trained_at = self._peer.now()
        self._averaging.forget(joined.round, self.taken)
        self._sizes.forget()
        self._blocks = Blocks(self._peer, self._plan, joined.generation, self.account)
        self._set_timing(self._peer.record)
        if not self.taken:
            self._started_at = self._peer.now()
            self._messenger.waited = 0.0
        self._report()

    def _check_last_copy(self) -> None:
        """Explains it if the peer has lost the run before it could use the state that it copied."""
        record = self._peer.record
        if record is None or record.generation != self.generation or record.is_last:
            return
        if self._averaging.is_lost and self._round.record is None and self._round.number:
            self._messenger.warn(
                "this peer cannot join, because the hub has deleted the rounds that passed while "
                "it copied the state; it tries again, but the hub may need a larger --budget"
            )

    def _warm_up(self) -> None:
        model = [messages.spec_of(np.asarray(x)) for x in self._learner.model()]
        needs = Needs(messages.size(model), self._layout.size, self._averaging.hub_bytes)
        self._messenger.result(self._peer.call(Member.reserve, needs))
        began = self._peer.now()
        self._learner.warm_up()
        self._step_seconds.append(self._peer.now() - began)

    def _own_state(self) -> Own:
        record = self._peer.record
        is_restored = self._is_restored and not self.has_joined
        round_bytes = 0 if self._plan.copies_inner else self._averaging.round_bytes
        cheap_rounds = self._layout.size // round_bytes if round_bytes else 0
        digest = None
        if record is None or record.round <= (0 if self.has_joined else 1 + cheap_rounds):
            digest = digest_of(self._learner.state(self._layout.parts))
        origin = digest_of(self._learner.model()) if record is None or is_restored else None
        return Own(self.step, digest, origin, is_restored, cheap_rounds)

    def _follow_history(self, record: RunState) -> None:
        if record.entry is None or record.entries == self._entries:
            return
        first = self._entries
        self._entries = record.entries
        older = []
        if first < record.entries - 1:
            call = self._peer.call(Member.history, first, record.entries - 1)
            older = self._messenger.result(call)
        for entry in (*older, record.entry):
            self._observer.log(entry)

    def _enter(self, record: RunState) -> None:
        """Begins the round of `record`, and starts its exchange."""
        missed = max(record.missed_since(self._round.number), 0)
        saving = record.saving if self._is_new(record.saving) and not record.is_last else None
        if saving and saving.is_shared:
            self._donor.expect(saving)
        self._averaging.prepare(record, missed, self.taken)
        if self._averaging.is_lost:
            return
        self._learner.metrics()  # Raises if the model has diverged, so that it is not offered.
        if saving and self._saves_alone(saving):
            self._save()
        if not self._left_in_round:
            self._round_seconds = self._trained_at - self._round.entered
        gaps = 0 if not missed else 1 if self._steps_in_round else self._round.gaps + 1
        self.stage = Stage.FINISHING if record.is_last else Stage.TRAINING
        self._round = _CurrentRound(
            record.round, self.taken, record.step, self._peer.now(), record, gaps
        )
        self._set_timing(record)
        self._position = max(self._position, record.step)
        self._observer.journal("round", round=record.round, members=record.members, missed=missed)
        if record.is_last:
            if not self._averaging.stale:
                self._ending.offer(record, self.taken)
            self._averaging.start_last_round(record, self.taken, self._patience)
        elif record.round > 1:
            self._averaging.start(record, self.taken, self._patience)
        self._report()
        self._member_watcher.notice(record)
        self._follow_history(record)
        if not record.is_last:
            self._reach()

    def _is_new(self, saving: Saving | None) -> bool:
        return saving is not None and saving.round > self._round.number

    def _saves_alone(self, saving: Saving) -> bool:
        """Returns whether this peer saves a checkpoint on the hub as it enters a round."""
        is_able = not (self._donor.is_uploading or self._averaging.stale)
        return saving.keeper == self._peer.id and not saving.is_shared and is_able

    def _advance(self, record: RunState) -> bool:
        """Takes a step or tries to open the next round. Returns False if there is nothing to do."""
        idle_since = self._blocks.empty_since
        before = self.phase
        taken = self.taken if idle_since is None else math.inf
        self._averaging.apply(record, taken)
        if self.phase != before:  # It has caught up. After a slow step, it would be behind again.
            self._reach()
            self._report()
        if self._averaging.holds_up(taken) and not self._stops:
            return False
        if self.phase == "behind":
            self._check_members()
        elif self._left_in_round > 0 and not self._stops and idle_since is None:
            self._open_early(record)
            return self._train(record)
        elif self._stops:
            self._open(min(self._position + 1, self._plan.steps), is_last=True)
        elif idle_since is not None:
            waits = self._peer.now() < idle_since + self._plan.fragments * self._patience
            self._open(self._plan.steps, is_last=True, waits=waits)
        else:
            self._open(self._position)
        return False

    @property
    def _steps_in_round(self) -> int:
        return self.taken - self._round.first_step

    @property
    def _left_in_round(self) -> int:
        return self._plan.length(self._round.number) - self._steps_in_round

    @property
    def _lead(self) -> int:
        """The steps that pass until the hub has opened a round, and at most half of a round."""
        if not self._steps_in_round:
            return 0
        seconds = max(self._trained_at - self._round.entered, 1e-9) / self._steps_in_round
        lead = math.ceil(ROUND_TRIPS * self._peer.round_trip / seconds)
        return min(lead, self._plan.length(self._round.number) // 2)

    @property
    def _is_near_end(self) -> bool:
        """Whether the round's last steps are running, and their batches are claimed."""
        return 0 < self._left_in_round <= min(self._lead, self._blocks.left)

    def _open_early(self, record: RunState) -> None:
        """Asks for the next round while this one's last steps run, unless they may have to wait."""
        left = self._left_in_round
        if self._is_near_end and self._averaging.lets_open(self.taken + left):
            self._open(max(self._blocks.step(len(record.members), left), self._position))

    def _completes_round(self, newer: RunState) -> bool:
        """Takes a step that is still due although a newer round is open. Says whether it did."""
        current = self._round
        if current.record is None or newer.is_last or self._stops:
            return False
        if current.gaps > 1 and not (self._steps_in_round or self._averaging.stale):
            return self._advance(current.record)  # Otherwise it might only ever catch up.
        is_next = newer.round == current.number + 1
        return is_next and self._is_near_end and self._advance(current.record)

    def _train(self, record: RunState) -> bool:
        """Takes a step if there is a batch. Returns False if the peer has to wait for one."""
        if not self._blocks.is_ready(max(2, self._lead)):
            if self._blocks.empty_since is not None:
                self._report()
            return self._blocks.empty_since is not None
        began = self._peer.now()
        step = max(self._position, self._blocks.step(len(record.members)))
        node, index = self._blocks.take()
        fresh_after = self._fresh_after
        scale = 1.0 if fresh_after is None else self._plan.scale(self.taken - fresh_after)
        self._learner.train(node, index, step, scale)
        fields = {"scale": scale} if scale < 1 else {}
        self._observer.journal("step", node=node, index=index, step=step, **fields)
        self.taken += 1
        self._trained_at = self._peer.now()
        self._step_seconds.append(self._trained_at - began)
        self._position = max(step, self._blocks.step(len(record.members)))
        self._reach()
        return True

    def _reach(self) -> None:
        """Moves the peer's step on, unless the run has left its model behind."""
        record = self._peer.record
        if record is None or record.generation != self.generation or self._averaging.stale:
            return
        if record.missed_since(self._round.number) < LAG and self._position > self.step:
            self.step = self._position
            self._stops |= self._observer.reached(self.step)

    def _open(self, step: int, is_last: bool = False, waits: bool = False) -> None:
        current = self._round
        if current.opening is not None:
            if not current.opening.done() or self._peer.now() < self._asked_at + POLL_SECONDS:
                return
            current.opening.result()
        least = self._peer.options.min_peers
        if current.number == 0 and not self.taken and least > 1:
            self._messenger.say_once(f"training starts when {least} peers are ready")
        logs = step > current.opened_at and (is_last or self._plan.logs(current.opened_at, step))
        self._report()
        self._asked_at = self._peer.now()
        request = opening.OpeningRequest(
            self._plan,
            self._averaging.kept_rounds,
            step,
            logs,
            is_last,
            waits,
            seconds=self._asked_at - current.entered if current.number else 0.0,
            has_common=bool(self._layout.common),
        )
        current.opening = self._peer.call(Member.open, request)

    def _check_members(self) -> None:
        """Makes a peer that is behind join again, if nobody is left to catch up with."""
        if self._peer.now() > max(self._asked_at, self._round.entered) + POLL_SECONDS:
            self._asked_at = self._peer.now()
            record, _, donors = self._joiner.poll()
            if not donors and self._joiner.is_deserted(record):
                self._stop_following(Stage.JOINING)

    def _finish(self, record: RunState) -> None:
        """Stores the final model if this peer has opened the last round, or else waits for it."""
        if record.opener == self._peer.id:
            self._ending.store(record, self._patience, self.account.work(self.taken).weight)
            return
        self._ending.contribute(record)
        self._messenger.pause()
        if self.phase == "behind":
            self._check_members()
            return
        opener = self._messenger.result(self._peer.call(Member.lease, record.opener))
        if opener is None or not record.is_followed_by(opener):
            self._open(record.step, is_last=True)
