"""A worker's two threads: one computes gradients, the other averages with neighbours."""

import dataclasses
import threading
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple, Protocol

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.replica import Cut, Model, Replica, Snapshot
from jaxdec.errors import NotFiniteError, PeerLostError

# (model, batch, number of the gradient) → (metrics, gradient, batch statistics).
Gradient = Callable[[Model, PyTree, int], tuple[PyTree, PyTree, PyTree]]
# Seconds after which a thread looks whether the run has ended.
POLL = 0.05
# The number of the cut at the end.
LAST_CUT = 2**62


class Request(Protocol):
    """The request of an active worker to average both models."""

    exchange: int
    cut: int  # the newest that the asking worker has made

    def answer(self, params: PyTree, cut: int) -> PyTree:
        """Send the own model and the newest cut; returns the asking worker's model.

        Raises:
          PeerLostError: it does not come.
        """


class Endpoint(Protocol):
    """A worker's side of a transport; used by its communicating thread alone."""

    def tend(self) -> float:
        """Handle messages that arrived; returns the seconds until the next call."""

    def ask(self, peer: int, exchange: int, params: PyTree, cut: int) -> tuple[PyTree, int] | None:
        """Send a passive worker the own model and the newest cut; get its own, or a refusal.

        Raises:
          PeerLostError: it does not answer.
        """

    def next_request(self) -> Request | None:
        """The oldest request to this worker; None: none came for a while."""

    def give_up(self, peer: int, why: PeerLostError) -> None:
        """Go on without a neighbour, or raise `why`."""


class Counter(Protocol):
    """Counts the applied gradients of all workers; iterating gives the numbers of the next ones."""

    def __iter__(self) -> Iterator[int]: ...

    def __next__(self) -> int: ...

    @property
    def applied(self) -> int: ...

    def count_applied(self) -> int: ...

    def close(self) -> None: ...


class GradientRecord(NamedTuple):
    """The metrics and the staleness of a gradient that was applied."""

    worker: int
    ticket: int  # of all gradients
    staleness: int  # updates of any worker between its read and its application
    metrics: PyTree
    seconds: float  # of the host's monotonic clock, when it was applied


class Tickets(Iterator[int]):
    """The numbers first to total − 1, given out once over all threads; none after `close`."""

    def __init__(self, total: int, first: int = 0):
        self._total, self._next, self._applied = total, first, first
        self._lock = threading.Lock()

    def __next__(self) -> int:
        with self._lock:
            if self._next >= self._total:
                raise StopIteration
            self._next += 1
            return self._next - 1

    def close(self) -> None:
        """End the iteration."""
        with self._lock:
            self._total = 0

    @property
    def applied(self) -> int:
        """The number of gradients applied by all workers."""
        return self._applied

    def count_applied(self) -> int:
        """Count an applied gradient; returns how many there are."""
        with self._lock:
            self._applied += 1
            return self._applied


class Cuts:
    """Consistent cuts through all workers, numbered from one, while they train on.

    Every worker gives its part in the thread that exchanges: once it sees that a cut was asked for,
    or, within an exchange, that its neighbour has made one that it has not. So an exchange lies on
    the same side of a cut for both of its ends.
    """

    def __init__(self, group: Group):
        self._group = group
        self._lock = threading.Lock()
        self._parts: dict[int, Cut] = {}
        self._is_open = False
        self.newest = 0  # that was asked for

    def ask(self) -> bool:
        """Ask for a cut, unless one is under way; returns whether it did."""
        with self._lock:
            is_new = not self._is_open
            self.newest += is_new
            self._is_open = True
            return is_new

    def give(self, worker: int, part: Cut) -> None:
        """Store a worker's part of the newest cut."""
        with self._lock:
            self._parts[worker] = part

    def take(self) -> dict[int, Cut] | None:
        """Remove and return the parts of a complete cut; None: there is none."""
        with self._lock:
            if not self._is_open or not set(self._parts) >= set(self._group.living):
                return None
            parts = {worker: self._parts[worker] for worker in self._group.living}
            self._parts, self._is_open = {}, False
            return parts

    def rest(self) -> dict[int, Cut]:
        """The parts of an incomplete cut, at the end of a run."""
        with self._lock:
            return self._parts


def _raise(error: Exception) -> None:
    raise error


@dataclasses.dataclass
class Worker:
    """One model, trained on its own data, and averaged with random neighbours.

    Attributes:
      number: of all workers.
      group: says whom it asks; nobody: it answers.
      replica: the model.
      endpoint: its side of the transport.
      gradient: of the model that it is given.
      batches: this worker's, from the gradient of a number on.
      record: gets what came of every gradient.
      cuts: that it takes part in.
      first: the number of its first gradient.
      hold: called with the seconds that a gradient took, before it is applied: to be slow on
        purpose.
      warn: gets what went wrong and was borne.
      rejoin: gets what a gradient raised, and mends the replica for another try, or raises it.
      seed: of the choice of neighbours.
    """

    number: int
    group: Group
    replica: Replica
    endpoint: Endpoint
    gradient: Gradient
    batches: Callable[[int], Iterator[PyTree]]
    record: Callable[["GradientRecord"], None]
    cuts: Cuts
    first: int = 0
    hold: Callable[[float], None] = lambda seconds: None
    warn: Callable[[str], None] = lambda message: None
    rejoin: Callable[[Exception], None] = _raise
    seed: int = 0

    def __post_init__(self) -> None:
        self.computed = threading.Event()  # set at the end of `compute`
        self.settled = threading.Event()  # set once it asks no more
        self._gradients = threading.Semaphore(0)  # applied, and not yet followed by an exchange
        self._rng = np.random.default_rng([self.seed, self.number, self.first])
        self._exchange = self.number
        self._cut = 0

    def compute(self, tickets: Counter) -> None:
        """Compute gradients until no tickets are left."""
        try:
            self._compute(tickets)
        finally:
            self.computed.set()

    def _compute(self, tickets: Counter) -> None:
        batches = self.batches(self.first)
        for number, ticket in enumerate(tickets, self.first):
            try:
                before, outcome = self._compute_gradient(batches, number, tickets)
            except Exception as error:
                self.rejoin(error)
                batches = self.batches(number)
                before, outcome = self._compute_gradient(batches, number, tickets)
            metrics, grads, statistics = outcome
            self.replica.apply(grads, statistics, number, step=ticket // len(self.group.workers))
            staleness = tickets.count_applied() - before - 1
            self.record(GradientRecord(self.number, ticket, staleness, metrics, time.monotonic()))
            self._gradients.release()

    def _compute_gradient(
        self, batches: Iterator[PyTree], number: int, tickets: Counter
    ) -> tuple[int, tuple[PyTree, PyTree, PyTree]]:
        """Count the gradients applied before the model was read, and compute one of it."""
        batch, model = next(batches), self.replica.read(number)
        before, began = tickets.applied, time.monotonic()
        outcome = jax.block_until_ready(self.gradient(model, batch, number))
        self.hold(time.monotonic() - began)
        return before, outcome

    def communicate(self, ended: threading.Event) -> None:
        """Ask, or answer, until the run has ended; after `compute`, ask no more."""
        while not ended.is_set():
            if self.computed.is_set():
                self.settled.set()
            self._cut_up_to(self.cuts.newest)
            asks = self.group.asks(self.number)
            if asks and not self.settled.is_set():
                self._ask(asks)
            else:
                self._answer()

    def _ask(self, asks: tuple[int, ...]) -> None:
        if not self._gradients.acquire(timeout=self.endpoint.tend()):
            return
        peer, exchange = int(self._rng.choice(asks)), self._exchange
        self._exchange += len(self.group.workers)
        own = self.replica.snapshot(exchange)
        try:
            answer = self.endpoint.ask(peer, exchange, own.params, self._cut)
        except PeerLostError as error:
            self.replica.abandon(exchange)
            self.endpoint.give_up(peer, error)
            return
        if answer is None:
            self.replica.abandon(exchange)
            return
        other, cut = answer
        self._cut_up_to(cut)
        self._average(exchange, own, other)

    def _answer(self) -> None:
        request = self.endpoint.next_request()
        if request is None:
            return
        self._cut_up_to(request.cut)
        own = self.replica.snapshot(request.exchange)
        try:
            other = request.answer(own.params, self._cut)
        except PeerLostError as error:
            self.replica.abandon(request.exchange)
            self.endpoint.give_up(request.exchange % len(self.group.workers), error)
            return
        self._average(request.exchange, own, other)

    def _average(self, exchange: int, own: Snapshot, other: PyTree) -> None:
        try:
            self.replica.average(exchange, own, other)
        except NotFiniteError as error:
            self.warn(f"worker {self.number}: {error}, and was not averaged in")

    def _cut_up_to(self, newest: int) -> None:
        if newest > self._cut:
            self._cut = newest
            self.cuts.give(self.number, self.replica.cut(newest))
