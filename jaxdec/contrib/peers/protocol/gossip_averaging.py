"""Gossip: the outer step that begins a round, and the average with one partner."""

import dataclasses
import hashlib
import math
import os
from collections.abc import Sequence

from jaxdec.contrib.peers.protocol import messages, outliers
from jaxdec.contrib.peers.protocol.averaging import Averaging
from jaxdec.contrib.peers.protocol.late_updates import LateUpdates
from jaxdec.contrib.peers.protocol.learner import Arrays, GossipLearner, Observer
from jaxdec.contrib.peers.protocol.messages import Header
from jaxdec.contrib.peers.protocol.messenger import Fetch, Messenger
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.records import LAG, MessageError, RunState
from jaxdec.contrib.peers.protocol.work import Account

MAX_LATE = 2  # The most fetches that go on after their round, each from another partner.


def partner_of(peer: str, members: Sequence[str], round_: int) -> str | None:
    """Returns the member from which a peer fetches: its predecessor in the round's random ring.

    >>> [partner_of(peer, "abc", round_=2) for peer in "abc"], partner_of("a", "a", round_=2)
    (['c', 'a', 'b'], None)
    """
    ring = sorted({*members, peer}, key=lambda x: hashlib.sha256(f"{round_} {x}".encode()).digest())
    return ring[ring.index(peer) - 1] if len(ring) > 1 else None


@dataclasses.dataclass(eq=False)
class _PendingOuterStep:
    """An outer step that is not yet settled, or whose fetch is not yet mixed in."""

    round: int
    fragment: int
    due: int  # The number of own steps after which it is applied.
    own: Arrays
    weight: float  # The partner's. It is 1 to catch up, and 0 if the fetch is to be dropped.
    partner: str | None = None
    fetch: Fetch | None = None
    is_awaited: bool = False  # Whether the peer stops training for the fetch once it is due.
    is_settled: bool = False

    @property
    def is_fetching(self) -> bool:
        return self.fetch is not None and not self.fetch.has_ended

    def drop(self) -> None:
        """Gives up the partner's model. The outer step is still settled."""
        self.weight = 0
        self.is_awaited = False


class GossipAveraging(Averaging):
    """Averages with one partner per round. A peer can catch up with any, so it is never lost."""

    def __init__(
        self,
        messenger: Messenger,
        plan: Plan,
        learner: GossipLearner,
        observer: Observer,
        sizes: outliers.Sizes,
        account: Account,
    ):
        self._messenger = messenger
        self.plan = plan
        self._sizes = sizes
        self._account = account
        self._exchanged_after = [0] * plan.fragments  # The steps before each one's outer step.
        self._exchanged_in = [0] * plan.fragments  # The rounds of those outer steps.
        self._late = LateUpdates(messenger, learner, observer, account)
        self._learner = learner
        self._observer = observer
        self._running: list[_PendingOuterStep] = []
        self._in_time: dict[str, bool] = {}  # Of each partner's latest fetch, the newest last.
        self._slow_senders = set[str]()  # The partners whose models take longer than their rounds.
        self.stale: set[int] = set()

    def start(self, record: RunState, taken: int, patience: float) -> None:
        """Takes the outer step of the record's round after `taken` steps, and starts its fetch."""
        messenger = self._messenger
        round_ = record.round
        fragment = self.plan.fragment(round_)
        ring = [x for x in record.members if x not in record.outliers]
        partner = partner_of(messenger.peer.id, ring, round_)
        self._note_work(record, fragment, taken, partner)
        header = Header(round_, self._sizes.largest)
        _, momentum = self._learner.outer_rates(self.plan)
        model = self._learner.start_exchange(round_, fragment, momentum)
        path, specs = messenger.write(header, model)
        self._late.fetch(record, fragment, specs, patience)
        own = messages.read(path, [spec._replace(is_finite=False) for spec in specs])[1]
        if fragment in self.stale:  # A reader would take the old model for a current one.
            os.remove(path)
        else:
            messenger.offer(round_, path)
        self._observer.journal("outer_step", fragment=fragment, momentum=momentum)
        weight = 1.0 if fragment in self.stale else 0.5
        new = _PendingOuterStep(round_, fragment, taken + self.plan.delay, own, weight)
        late = [x for x in self._running if x.is_settled and x.weight]
        for outlier in record.outliers:
            messenger.leave_out(outlier)
        is_repeated = any(x.partner == partner for x in late)
        # While a fragment is stale, fetch no current one, which could take its turn for ever.
        if len(late) < MAX_LATE and not is_repeated and (weight == 1 or not self.stale):
            new.partner = partner
        if new.partner is not None:
            new.fetch = messenger.fetch(new.partner, round_, specs, patience)
            # Pause for this fetch so that transfers do not pile up, unless the latest fetch from
            # another partner arrived in time.
            others = (x for peer, x in reversed(self._in_time.items()) if peer != new.partner)
            new.is_awaited = not (next(others, False) or self._is_slow(new.partner, record))
            if weight == 1:  # Wait at once, because steps on the old model would waste data.
                new.due = taken
                new.is_awaited = True
        for earlier in self._running:
            if earlier.fragment == fragment and 0 < earlier.weight < 1:
                # This exchange corrects the same difference again, so 1/2 falls to 1/4, 1/6, ….
                earlier.weight = 1 / (1 / earlier.weight + 2)
        self._running.append(new)

    def _is_slow(self, partner: str, record: RunState) -> bool:
        """Returns whether a partner's model, or one of its steps, takes longer than a round."""
        if partner in self._slow_senders:
            return True
        own = record.speeds.get(self._messenger.peer.id, 1.0)
        return record.speeds.get(partner, own) * self.plan.length(record.round) < own

    def _note_work(self, record: RunState, fragment: int, taken: int, partner: str | None) -> None:
        """Counts the steps since the fragment's last exchange. Stale ones go to the partner."""
        steps = self.unsent_steps(taken)[fragment]
        missed = (record.round - self._exchanged_in[fragment]) / self.plan.fragments - 1
        self._exchanged_after[fragment] = taken
        self._exchanged_in[fragment] = record.round
        self._sizes.add(
            fragment, self._learner.update_size(fragment), steps / self.plan.local_steps
        )
        limit = outliers.limit(record.usual_update, len({*record.members, self._messenger.peer.id}))
        if self._messenger.peer.id in record.outliers:
            self._account.drop(steps)
        elif fragment not in self.stale:
            self._account.count(steps, weight=1)
        elif steps and partner is not None and self._sizes.latest <= limit:
            self._late.offer(record.round, fragment, partner, steps, missed)
        else:
            self._account.drop(steps)

    def settle_account(self, taken: int, is_included: bool) -> None:
        super().settle_account(taken, is_included)
        self._late.settle_account()
        self._late.forget()

    def unsent_steps(self, taken: int) -> list[int]:
        return [taken - before for before in self._exchanged_after]

    def apply(self, record: RunState, taken: float) -> None:
        for exchange in list(self._running):
            if record.round >= exchange.round + self.plan.delay_rounds or record.is_last:
                exchange.due = 0
                exchange.is_awaited = False
            if not exchange.is_settled and taken >= exchange.due:
                self._settle(exchange)
            if exchange.is_settled and not exchange.is_fetching:
                self._running.remove(exchange)
                self._mix(exchange, record)
        self._late.apply()

    def holds_up(self, taken: float) -> bool:
        return any(x.is_awaited and x.is_fetching and taken >= x.due for x in self._running)

    def lets_open(self, taken: float) -> bool:
        """Returns whether a round may open after `taken` steps. It ends the wait for a fetch."""
        return not self.holds_up(taken)

    def prepare(self, record: RunState, missed: int, taken: int) -> None:
        """Applies what precedes the record's round. Missed rounds can make the model stale."""
        if missed >= LAG:
            self.stale = set(range(self.plan.fragments))
            for exchange in self._running:
                exchange.drop()
            self._messenger.say_once(
                "this peer has missed rounds, and replaces its model to catch up"
            )
        for x in self._running:  # Waiting for this partner has taken a whole round's steps.
            if x.partner and x.is_awaited and x.is_fetching and taken == x.due - self.plan.delay:
                self._slow_senders.add(x.partner)
        # Wait for a model that is about to arrive, because it weighs much less after the next outer
        # step. That also brings a peer that is ahead back in step, so its next fetch is in time.
        following = None if record.is_last else self.plan.fragment(record.round)
        for x in self._running:
            if x.fetch is not None and x.is_fetching and (x.fragment, x.weight) == (following, 0.5):
                x.fetch.finish_if_near_end()
        self.apply(record, taken)

    def complete(self, round_: int) -> int:
        return round_

    def forget(self, round_: int, taken: int) -> None:
        self.stale = set()
        self._exchanged_after = [taken] * self.plan.fragments
        self._exchanged_in = [round_] * self.plan.fragments
        for exchange in self._running:
            exchange.drop()
            exchange.is_settled = True

    def unshared(self) -> Arrays:
        return [*self._learner.model()]

    def _settle(self, exchange: _PendingOuterStep) -> None:
        self._learner.settle(exchange.fragment)
        self._observer.journal("settled", fragment=exchange.fragment)
        exchange.is_settled = True
        if exchange.fetch is not None and exchange.partner is not None:
            self._in_time.pop(exchange.partner, None)
            self._in_time[exchange.partner] = exchange.fetch.has_arrived

    def _mix(self, exchange: _PendingOuterStep, record: RunState) -> None:
        if exchange.fetch is None or exchange.partner is None:
            return
        if record.round == exchange.round:
            self._slow_senders.discard(exchange.partner)
        fields = {"round": exchange.round, "partner": exchange.partner}
        try:
            header, theirs = exchange.fetch.read()
            if not exchange.weight:
                return
            distance = self._learner.distance(exchange.fragment, exchange.own, theirs)
            if not math.isfinite(distance):
                raise MessageError("it has values that are not finite")
        except MessageError as error:
            self._observer.journal("failed", reason=str(error), **fields)
            self._messenger.complain(exchange.partner, "model", error)
            return
        # Distance alone is no reason to refuse a model: peers that were cut off drift apart.
        sizes = self._sizes
        members = max(len(record.members), 2)
        limit = outliers.limit(max(record.usual_update, sizes.usual), members)
        if distance > limit and not header.largest_update <= limit:
            self._observer.journal("failed", reason="it is an outlier", **fields)
            self._messenger.leave_out(exchange.partner)
            return
        if distance <= outliers.limit(record.usual_update, members) / 4:
            sizes.largest = sizes.latest
        self._learner.mix(exchange.fragment, exchange.own, theirs, exchange.weight)
        self._observer.journal(
            "mixed", fragment=exchange.fragment, weight=exchange.weight, **fields
        )
        if exchange.weight == 1:
            self.stale.discard(exchange.fragment)
            for other in self._running:  # A slower partner may still be sending this fragment.
                if other.fragment == exchange.fragment:
                    other.drop()
