"""A peer's exchanges: the outer step that begins a round, and the average with its partner."""

import dataclasses
import hashlib
from collections.abc import Sequence

from jaxdec.peers import messages
from jaxdec.peers.learner import Arrays, Learner, Observer
from jaxdec.peers.messenger import Fetch, Messenger
from jaxdec.peers.plan import Plan
from jaxdec.peers.records import LAG, MessageError, Record

MAX_LATE = 2  # The most fetches that go on after their round, each from another partner.


def partner_of(peer: str, members: Sequence[str], round_: int) -> str | None:
    """Returns the member from which a peer fetches: its predecessor in the round's random ring.

    >>> [partner_of(peer, "abc", round_=2) for peer in "abc"], partner_of("a", "a", round_=2)
    (['c', 'a', 'b'], None)
    """
    ring = sorted({*members, peer}, key=lambda x: hashlib.sha256(f"{round_} {x}".encode()).digest())
    return ring[ring.index(peer) - 1] if len(ring) > 1 else None


@dataclasses.dataclass(eq=False)
class _Exchange:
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


class Exchanges:
    """Starts an exchange in each round, and applies it when it is due and has arrived.

    Attributes:
      stale: The fragments that have missed rounds. The partner's next value replaces each.
      is_lost: Is always False, because a peer can catch up with any partner.
    """

    is_lost = False

    def __init__(self, messenger: Messenger, plan: Plan, learner: Learner, observer: Observer):
        self._messenger, self._plan = messenger, plan
        self._learner, self._observer = learner, observer
        self._running: list[_Exchange] = []
        self._in_time: dict[str, bool] = {}  # Of each partner's latest fetch, the newest last.
        self.stale: set[int] = set()

    def start(self, record: Record, taken: int, patience: float) -> None:
        """Takes the outer step of the record's round after `taken` steps, and starts its fetch."""
        messenger, round_, fragment = (
            self._messenger,
            record.round,
            self._plan.fragment(record.round),
        )
        path, specs = messenger.write(round_, self._learner.start_exchange(round_, fragment))
        own = messages.read(path, [spec._replace(is_finite=False) for spec in specs])[1]
        messenger.offer(round_, path)
        self._observer.journal("outer_step", fragment=fragment)
        weight = 1.0 if fragment in self.stale else 0.5
        new = _Exchange(round_, fragment, taken + self._plan.delay, own, weight)
        late = [x for x in self._running if x.is_settled and x.weight]
        partner = partner_of(messenger.peer.id, record.members, round_)
        is_repeated = any(
            x.partner == partner or (x.fragment, x.weight) == (fragment, 1) for x in late
        )
        # Fetches of current fragments could otherwise take the turn of a stale one for ever.
        if len(late) < MAX_LATE and not is_repeated and (weight == 1 or not self.stale):
            new.partner = partner
        if new.partner is not None:
            new.fetch = messenger.fetch(new.partner, round_, specs, patience)
            # Waiting keeps rounds from outrunning the links. One slow partner is no reason for it.
            others = (x for peer, x in reversed(self._in_time.items()) if peer != new.partner)
            new.is_awaited = not next(others, False)
            if weight == 1:  # Steps on the old model would waste data.
                new.due, new.is_awaited = taken, True
        for earlier in self._running:
            if earlier.fragment == fragment and 0 < earlier.weight < 1:
                # This exchange corrects the same difference again, so 1/2 falls to 1/4, 1/6, ….
                earlier.weight = 1 / (1 / earlier.weight + 2)
        self._running.append(new)

    def apply(self, record: Record, taken: float) -> None:
        """Applies what is due after `taken` steps, and has arrived."""
        for exchange in list(self._running):
            if record.round >= exchange.round + self._plan.delay_rounds or record.is_last:
                exchange.due, exchange.is_awaited = 0, False
            if not exchange.is_settled and taken >= exchange.due:
                self._settle(exchange)
            if exchange.is_settled and not exchange.is_fetching:
                self._running.remove(exchange)
                self._mix(exchange)

    def holds_up(self, taken: float) -> bool:
        """Returns whether a peer that has taken `taken` steps must wait for a running fetch."""
        return any(x.is_awaited and x.is_fetching and taken >= x.due for x in self._running)

    def prepare(self, record: Record, missed: int, taken: int) -> None:
        """Applies what precedes the record's round. Missed rounds can make the model stale."""
        if missed >= LAG and not record.is_last:
            self.stale = set(range(self._plan.fragments))
            for exchange in self._running:
                exchange.weight, exchange.is_awaited = 0, False
            self._messenger.say_once(
                "this peer has missed rounds, and replaces its model to catch up; if that happens "
                "often, little of its work is used, and the run needs more local_steps"
            )
        # A model that misses the outer step mixes much less. Waiting also brings a peer that is
        # ahead of the others back in step with them, so that its next fetch is in time.
        following = None if record.is_last else self._plan.fragment(record.round)
        for x in self._running:
            if x.fetch is not None and x.is_fetching and (x.fragment, x.weight) == (following, 0.5):
                x.fetch.finish_if_near_end()
        self.apply(record, taken)

    def complete(self, round_: int) -> int:
        """Returns the round after which a copy of the state has to continue."""
        return round_

    def forget(self, round_: int, taken: int) -> None:
        """Drops the running exchanges, after the learner's state was replaced."""
        self.stale = set()
        for exchange in self._running:
            exchange.weight, exchange.is_awaited, exchange.is_settled = 0, False, True

    def _settle(self, exchange: _Exchange) -> None:
        self._learner.settle(exchange.fragment)
        self._observer.journal("settled", fragment=exchange.fragment)
        exchange.is_settled = True
        if exchange.fetch is not None and exchange.partner is not None:
            self._in_time.pop(exchange.partner, None)
            self._in_time[exchange.partner] = exchange.fetch.has_arrived

    def _mix(self, exchange: _Exchange) -> None:
        if exchange.fetch is None or exchange.partner is None:
            return
        fields = {"round": exchange.round, "partner": exchange.partner}
        try:
            _, theirs = exchange.fetch.read()
            if not exchange.weight:
                return
            self._learner.mix(exchange.fragment, exchange.own, theirs, exchange.weight)
        except MessageError as error:
            self._observer.journal("failed", reason=str(error), **fields)
            self._messenger.complain(exchange.partner, "model", error)
            return
        self._observer.journal(
            "mixed", fragment=exchange.fragment, weight=exchange.weight, **fields
        )
        if exchange.weight == 1:
            self.stale.discard(exchange.fragment)
