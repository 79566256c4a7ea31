"""With gossip, passes on the steps of a peer that has missed rounds.

That peer replaces its model to catch up, since the old one would pull a partner back. First it
offers what its steps have changed, and lists that in its lease. One member adds it to its own
model, with a weight that falls with its age.
"""

import math
from concurrent.futures import Future
from typing import NamedTuple

import numpy as np

from jaxdec.contrib.peers.protocol import offers
from jaxdec.contrib.peers.protocol.learner import Arrays, GossipLearner, Observer
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.messages import Header, Spec
from jaxdec.contrib.peers.protocol.messenger import Fetch, Messenger
from jaxdec.contrib.peers.protocol.records import Late, MessageError, RunState
from jaxdec.contrib.peers.protocol.work import Account


class _Offered(NamedTuple):
    late: Late
    steps: int
    is_read: Future[bool]


class _Fetched(NamedTuple):
    late: Late
    fetch: Fetch


class LateUpdates:
    """Offers this peer's late updates, and adds those for which it is the reader."""

    def __init__(
        self, messenger: Messenger, learner: GossipLearner, observer: Observer, account: Account
    ):
        self._messenger = messenger
        self._learner = learner
        self._observer = observer
        self._account = account
        self._offered = list[_Offered]()
        self._fetched = list[_Fetched]()
        # The round of the latest update that was fetched, by generation, peer and fragment. The
        # record cannot tell, because it omits an update while the peer's lease is missing.
        self._latest: dict[tuple[int, str, int], int] = {}

    def offer(self, round_: int, fragment: int, reader: str, steps: int, missed: float) -> None:
        """Offers the update of so many steps, after `missed` exchanges of the fragment."""
        peer = self._messenger.peer
        path, _ = self._messenger.write(Header(round_), self._learner.late_update(round_, fragment))
        late = Late(peer.id, reader, round_, fragment, missed)
        self._offered.append(_Offered(late, steps, peer.call(Member.offer_late, late, path)))
        self._observer.journal("late", round=round_, fragment=fragment)

    def fetch(self, record: RunState, fragment: int, specs: list[Spec], patience: float) -> None:
        """Starts to fetch the new updates of a fragment that the record lists for this peer."""
        for late in record.late:
            is_mine = late.reader == self._messenger.peer.id and late.fragment == fragment
            source = record.generation, late.peer, fragment
            if is_mine and late.round > self._latest.get(source, 0):
                self._latest[source] = late.round
                number = offers.late_number(late.round)
                fetch = self._messenger.fetch(late.peer, number, specs, patience)
                self._fetched.append(_Fetched(late, fetch))

    def apply(self) -> None:
        """Adds the updates that have arrived."""
        self.settle_account()
        for each in [x for x in self._fetched if x.fetch.has_ended]:
            self._fetched.remove(each)
            try:
                self._add(each.late, each.fetch.read()[1])
            except MessageError as error:
                self._messenger.complain(each.late.peer, "late update", error)

    def settle_account(self) -> None:
        """Counts the own updates that were read, and drops those that never will be."""
        for each in [x for x in self._offered if x.is_read.done()]:
            self._offered.remove(each)
            if each.is_read.result():
                self._account.count(each.steps, weight_of(each.late.missed))
            else:
                self._account.drop(each.steps)

    def forget(self) -> None:
        """Gives up the own updates, whose steps the account has dropped."""
        self._offered.clear()

    def _add(self, late: Late, update: Arrays) -> None:
        nothing = [np.zeros_like(x) for x in update]  # This is 0 in every wire format.
        if not math.isfinite(self._learner.distance(late.fragment, nothing, update)):
            raise MessageError("it has values that are not finite")
        weight = weight_of(late.missed)
        self._learner.mix(late.fragment, nothing, update, weight)
        self._observer.journal(
            "added", round=late.round, partner=late.peer, fragment=late.fragment, weight=weight
        )


def weight_of(missed: float) -> float:
    """Returns the weight of an update whose peer has missed so many exchanges, and at least one.

    >>> weight_of(0), weight_of(1), weight_of(3)
    (0.5, 0.5, 0.25)
    """
    return 1 / (max(missed, 1) + 1)
