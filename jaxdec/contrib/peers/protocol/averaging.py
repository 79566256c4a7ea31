"""What a peer's loop needs from each way of averaging."""

import abc
from collections.abc import Callable, Sequence, Set

from jaxdec.contrib.peers.protocol.learner import Arrays
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.records import RunState
from jaxdec.contrib.peers.protocol.work import Account


class Averaging(abc.ABC):
    """Starts an exchange in each round, and applies it when it is due and has arrived.

    The argument `taken` is always the number of local steps that this peer has taken.

    Attributes:
      plan: The run's numbers in the current round.
      stale: The fragments that have missed rounds, and that are replaced to catch up.
      is_lost: Whether the peer cannot catch up, so that it must join again.
      on_applied: Is called after each round that all peers apply alike.
    """

    plan: Plan
    _account: Account
    stale: Set[int] = frozenset()
    is_lost = False
    on_applied: Callable[[], None]

    @property
    def hub_bytes(self) -> int:
        """The bytes that the hub has to hold at once for the exchanges."""
        return 0

    @property
    def round_bytes(self) -> int:
        """The most bytes that a peer downloads to apply a past round, or 0 if it cannot."""
        return 0

    @property
    def kept_rounds(self) -> int:
        """The rounds whose updates the hub usually keeps."""
        return 0

    @abc.abstractmethod
    def unsent_steps(self, taken: int) -> list[int]:
        """Returns the steps since the latest exchange of each fragment."""

    @abc.abstractmethod
    def forget(self, round_: int, taken: int) -> None:
        """Drops the running exchanges, after the learner got a state that follows `round_`."""

    @abc.abstractmethod
    def complete(self, round_: int) -> int:
        """Returns the round after which a copy of the state continues, for a peer in `round_`."""

    @abc.abstractmethod
    def prepare(self, record: RunState, missed: int, taken: int) -> None:
        """Applies what must precede the record's round, for a peer that has missed some rounds."""

    @abc.abstractmethod
    def start(self, record: RunState, taken: int, patience: float) -> None:
        """Starts the exchange of the record's round. Others have `patience` seconds for theirs."""

    @abc.abstractmethod
    def apply(self, record: RunState, taken: float) -> None:
        """Applies the exchanges that are due, and have arrived."""

    @abc.abstractmethod
    def holds_up(self, taken: float) -> bool:
        """Returns whether the peer must wait for an exchange before its next step."""

    @abc.abstractmethod
    def lets_open(self, taken: float) -> bool:
        """Returns whether the peer may open a round that begins after `taken` steps."""

    @abc.abstractmethod
    def unshared(self) -> Arrays:
        """Returns the arrays at the end of the model that differ between peers after all rounds."""

    def start_last_round(self, record: RunState, taken: int, patience: float) -> None:  # noqa: B027
        """Starts the exchange that gives all peers the same parameters, if there is one."""

    def poll_last_round(self, record: RunState) -> bool:
        """Applies that exchange if it has arrived, and returns whether it is applied."""
        return False

    def finish_last_round(self) -> None:  # noqa: B027
        """Waits for that exchange, and applies it."""

    def included(self, averaged: Sequence[str]) -> Sequence[str]:
        """Returns the peers whose last steps count, if `unshared` of these peers was averaged."""
        return averaged

    def settle_account(self, taken: int, is_included: bool) -> None:
        """Counts the steps that have reached the model unnoticed, as the peer ends or joins again.

        `is_included` says whether the run has ended with this peer among the `included`.
        """
        for steps in self.unsent_steps(taken):
            if is_included and steps:
                self._account.count(steps, self.plan.weight(steps, self._account.examples))
