"""How a peer gets the run's state: it takes the latest one that it can reach.

That may be the state of a peer that keeps up with the run, a checkpoint on the hub, or its own. In
the last two cases it starts a new generation, and all other peers join again by the same rule.
A peer that has the state with which the run began copies nothing while the run is young.
"""

import collections
import hashlib
import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np

from jaxdec.contrib.peers.protocol import UNRECORDED_PROTOCOL, offers, options
from jaxdec.contrib.peers.protocol.donating import StateMessageLayout
from jaxdec.contrib.peers.protocol.learner import Arrays, Learner, Observer
from jaxdec.contrib.peers.protocol.member import GenerationStart, Member
from jaxdec.contrib.peers.protocol.messenger import POLL_SECONDS, Messenger
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.records import (
    LEASE_SECONDS,
    MessageError,
    PeerLease,
    RunState,
    Stored,
)
from jaxdec.contrib.peers.protocol.state_copy import Order
from jaxdec.errors import ConfigError

BACKOFF_SECONDS = 64.0  # Per joiner, the longest pause before a state is asked for again.


class Own(NamedTuple):
    """The state that a peer has before it joins.

    Attributes:
      step: The run's step that it is from.
      digest: Its hash, if it may be the state with which the run began.
      origin: The hash of its model, if the run is new or the state is restored.
      is_restored: Whether it comes from another run.
      cheap_rounds: The number of rounds whose updates are smaller than the state, if peers can
        apply them in place of a copy.
    """

    step: int
    digest: str | None
    origin: str | None
    is_restored: bool
    cheap_rounds: int


class Joined(NamedTuple):
    """Where in the run a peer continues, and whether its inner optimizer is new to the model."""

    generation: int
    round: int
    step: int
    is_fresh: bool = False


def digest_of(arrays: Iterable[Any]) -> str:
    """Returns the SHA-256 of the arrays' bytes."""
    digest = hashlib.sha256()
    for array in arrays:
        digest.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
    return digest.hexdigest()


class Joiner:
    """Finds the latest state of a run, and loads it into `learner`.

    Attributes:
      needs_from: The oldest round that the state which it is copying may lack, or 0.
    """

    def __init__(
        self,
        messenger: Messenger,
        plan: Plan,
        learner: Learner,
        observer: Observer,
        layout: StateMessageLayout,
    ):
        self._messenger = messenger
        self._peer = messenger.peer
        self._plan = plan
        self._learner = learner
        self._observer = observer
        self._layout = layout
        self._failures = collections.Counter[str]()
        self._unusable = list[Stored]()
        self._lonely_polls = 0
        self._generation = 0
        self._failed_at = -math.inf
        self.needs_from = 0

    def poll(self) -> tuple[RunState | None, list[PeerLease], list[PeerLease]]:
        """Returns the record, the other peers that are not stuck, and those that keep up."""
        others = [x for x in self._messenger.others() if x.phase != "stuck"]
        record = self._peer.record
        donors = [x for x in others if record is not None and record.is_followed_by(x)]
        generation = record.generation if record else 0
        is_lonely = not donors and generation == self._generation
        self._lonely_polls = (self._lonely_polls + 1) * is_lonely
        self._generation = generation
        return record, others, donors

    def is_deserted(self, record: RunState | None) -> bool:
        """Returns whether the latest polls show that no peer is left to continue the run."""
        # Count polls instead of seconds, because leases vanish while the hub is down.
        return not (record and record.members) or self._lonely_polls * POLL_SECONDS > LEASE_SECONDS

    def join(self, own: Own) -> Joined | None:
        """Returns where the peer continues, or None if the run has ended.

        Raises:
          ConfigError: The state is restored, but the run has begun with another.
        """
        self.needs_from = 0
        while True:
            record, others, donors = self.poll()
            if record is not None and record.result is not None:
                self._check_origin(own, record)
                return None
            if joined := self._attempt(own, record, others, donors):
                self._lonely_polls = 0
                return joined
            self._messenger.pause()

    def _attempt(
        self, own: Own, record: RunState | None, others: list[PeerLease], donors: list[PeerLease]
    ) -> Joined | None:
        usable = [x for x in record.checkpoints if x not in self._unusable] if record else []
        stored = usable[-1] if usable and usable[-1].step > own.step else None
        held = own.step if stored is None else stored.step
        latest = max([held, *(x.step for x in others)])
        # Prefer a peer that trains, unless another state is later by more than steps can be off.
        if record and (good := [x for x in donors if x.step >= latest - self._tolerance(record)]):
            joiners = 1 + sum(x.phase == "joining" for x in others)
            return None if record.is_last else self._copy(own, record, good, joiners)
        if held < latest:  # Another peer is about to resume the run, or to save its state.
            return None
        return (
            self._revive(own, record, stored, donors)
            if donors or self.is_deserted(record)
            else None
        )

    def _tolerance(self, record: RunState) -> int:
        """Returns by how many steps the positions of two peers that keep up can differ."""
        local_steps = max(self._plan.with_timing(record.timing).local_steps, self._plan.block_steps)
        return 2 * local_steps * max(math.ceil(len(record.members) / self._plan.nodes), 1)

    def _copy(
        self, own: Own, record: RunState, donors: list[PeerLease], joiners: int
    ) -> Joined | None:
        if self._has_first_state(own, record):
            self._learner.settle_all()
            self._observer.journal("matched", round=record.round)
            return Joined(record.generation, 0, own.step, is_fresh=record.round > 1)
        self._check_origin(own, record)
        self._peer.random.shuffle(donors)
        donor = min(
            donors, key=lambda x: (x.peer in record.outliers, self._failures[x.peer], not x.address)
        )
        # Back off, because the answers to abandoned requests may still fill that peer's uplink.
        pause = POLL_SECONDS * (2 ** min(self._failures[donor.peer], 16) - 1)
        if self._peer.now() < self._failed_at + min(pause, BACKOFF_SECONDS * joiners):
            return None
        self.needs_from = max(donor.round - self._plan.open_rounds, 1)
        self._peer.call(Member.report, needs_from=self.needs_from)
        order = self._order(record, donor, [x.peer for x in donors if x is not donor])
        try:
            header, arrays = self._messenger.copy_state(order, self._layout.specs)
        except MessageError as error:
            self._failures[donor.peer] += 1
            self._failed_at = self._peer.now()
            self.needs_from = 0
            self._messenger.complain(donor.peer, "state", error)
            return None
        if self._peer.record is None or self._peer.record.generation != record.generation:
            return None
        self._replace(arrays)
        self._observer.journal("joined", donor=donor.peer, number=order.number)
        self._observer.note(f"joined at step {donor.step}, with the state of {donor.name}")
        is_fresh = not self._plan.copies_inner
        return Joined(record.generation, header.round, donor.step, is_fresh=is_fresh)

    def _has_first_state(self, own: Own, record: RunState) -> bool:
        """Returns whether the peer can begin as the first ones did, and apply the rounds since."""
        if own.digest is None or own.digest != record.first_state:
            return False
        return record.round <= 1 + own.cheap_rounds and record.kept_from <= 2

    def _order(self, record: RunState, donor: PeerLease, others: list[str]) -> Order:
        layout = self._layout
        # A donor that has failed is chosen only after all others have.
        is_last_resort = not others or self._failures[donor.peer] > 0
        if not (layout.common and others and record.round):
            return Order(donor.peer, self._peer.random.getrandbits(52), layout.size, is_last_resort)
        number = offers.state_number(record.generation, record.round + 1)  # None has applied it.
        return Order(donor.peer, number, layout.size, is_last_resort, others, layout.common)

    def _download(self, stored: Stored) -> Arrays:
        """Returns a checkpoint, without the inner optimizer's state if that no longer fits."""
        if not (self._plan.has_changed_inner and stored.protocol <= UNRECORDED_PROTOCOL):
            return self._messenger.download(stored, self._layout.specs)
        specs, labels = zip(*self._layout.with_other_inner(stored.size), strict=True)
        arrays = self._messenger.download(stored, [*specs])
        self._messenger.warn(
            "the hub's checkpoint is from before a correction of the inner optimizer, so that "
            "starts afresh; a peer with a workdir of the run would keep its momentum"
        )
        return [x for x, label in zip(arrays, labels, strict=True) if label != "inner"]

    def _replace(self, arrays: Arrays) -> None:
        if len(arrays) == len(self._learner.state_parts()):
            self._learner.load_state(arrays)
        else:
            self._learner.load_outer_state(arrays)

    def _check_origin(self, own: Own, record: RunState) -> None:
        """Refuses a restored model that would be dropped, or would replace the run's."""
        if own.is_restored and own.origin != record.origin:
            raise ConfigError(
                f"the run {self._peer.options.run!r} on the hub has begun with another model than "
                f"that of restore=; set {options.RUN} to a new name, or remove restore= to join "
                "that run"
            )

    def _revive(
        self, own: Own, record: RunState | None, stored: Stored | None, donors: list[PeerLease]
    ) -> Joined | None:
        step = own.step
        arrays: Arrays = ()
        if record and (record.round or stored):
            self._check_origin(own, record)
        if stored is not None:
            try:
                step = stored.step
                arrays = self._download(stored)
            except MessageError as error:
                if self._peer.record and stored in self._peer.record.checkpoints:
                    self._unusable.append(stored)
                    self._messenger.warn(
                        f"the hub's checkpoint of step {stored.step} is unusable, because {error}"
                    )
                return None
        after = record.generation if record else None
        block = self._plan.first_block(step)
        digest = None if stored else own.digest
        unusable = tuple(self._unusable)
        start = GenerationStart(after, self._plan.steps, step, block, own.origin, unusable, digest)
        if (new := self._messenger.result(self._peer.call(Member.revive, start))) is None:
            return None
        if stored is None:
            self._learner.settle_all()
        else:
            self._replace(arrays)
        self._observer.journal("revived", checkpoint=stored and stored.step)
        if record is not None:
            whose = "this peer's own state" if stored is None else "the hub's checkpoint"
            self._explain(record, f"resuming at step {step} from {whose}", step, donors)
        is_fresh = stored is not None and not self._plan.copies_inner
        return Joined(new.generation, new.round, step, is_fresh)

    def _explain(self, old: RunState, resuming: str, step: int, donors: list[PeerLease]) -> None:
        if donors:
            self._messenger.warn(f"the other peers have only reached step {old.step}; {resuming}")
        elif step < old.step - self._tolerance(old):
            self._messenger.warn(
                f"the run had reached step {old.step}, but no peer with that state answers; "
                f"{resuming}. If such a peer returns, the run continues from its state"
            )
        else:
            self._observer.note(f"no peer is left in the run; {resuming}")
