"""A peer's way through the data: it claims one block of batches after another."""

import math
from concurrent.futures import Future

from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.work import Account


class Blocks:
    """The blocks of one peer in one generation of the run.

    Dropped work must not use up the run's steps. So for each block's worth of it, the peer trains
    on its latest block again, instead of claiming a new one.

    Attributes:
      empty_since: The time at which the peer has found that no data is left, if it has.
    """

    def __init__(self, peer: Peer, plan: Plan, generation: int, account: Account):
        self._peer = peer
        self._plan = plan
        self._generation = generation
        self._account = account
        self._block = 0  # Tells how far the run is.
        self._source: int | None = None  # The block whose batches the peer takes.
        self._taken = math.inf
        self._claim: Future[int | None] | None = None
        self._repeats = False  # Whether `_claim` only asks how far the run is.
        self.empty_since: float | None = None

    @property
    def left(self) -> float:
        """The batches that remain in the current block."""
        return len(self._plan.batches(self._block)) - self._taken

    def is_ready(self, lead: int) -> bool:
        """Returns whether there is a batch. It claims the next block `lead` batches in advance."""
        if self._claim is None and self.left <= lead:
            owed = self._account.dropped - self._account.repeated
            self._repeats = self._source is not None and owed >= self._plan.block_steps
            self._claim = self._peer.call(Member.claim, self._generation, only_looks=self._repeats)
        is_answered = self.left <= 0 and self._claim is not None and self._claim.done()
        if is_answered and self._claim and (block := self._claim.result()) is not None:
            self._begin(block)
        return self.left > 0

    def _begin(self, block: int) -> None:
        self._block = block
        self._taken = 0
        self._claim = None
        if self._repeats:
            self._account.repeated += self.left
        else:
            self._source = block
        self.empty_since = None if self.left > 0 else self._peer.now()

    def take(self) -> tuple[int, int]:
        """Returns the node and the step of the simulated run to which the next batch belongs."""
        assert self._source is not None
        index = self._plan.batches(self._source)[int(self._taken)]
        self._taken += 1
        return self._plan.node(self._source), index

    def step(self, members: int, ahead: int = 0) -> int:
        """Estimates the run's step after `ahead` more batches of the current block."""
        return self._plan.step(self._block, int(self._taken) + ahead, max(members, 1))
