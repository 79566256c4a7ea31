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
from jaxdec.engines.asynchronous.replica import Cut, Replica, Snapshot
from jaxdec.engines.node import Model
from jaxdec.errors import NotFiniteError, PeerLostError

# (model, batch, number of the gradient) → (metrics, gradient, batch statistics).
Gradient = Callable[[Model, PyTree, int], tuple[PyTree, PyTree, PyTree]]
# Seconds between a thread's checks whether the run has ended.
POLL = 0.05
# The number of the final global snapshot.
LAST_CUT = 2**62


class Request(Protocol):
    """The request of an active worker to average both models."""

    exchange: int
    cut: int  # The number of the requester's latest global snapshot.

    def answer(self, params: PyTree, cut: int) -> PyTree:
        """Sends this worker's model and snapshot number, and returns the requester's model.

        Raises:
          PeerLostError: The requester was lost before its model arrived.
        """


class Endpoint(Protocol):
    """A worker's connection to its neighbours. Only its communication thread uses it.

    Active workers start exchanges with `ask`, and passive workers answer them.
    """

    def tend(self) -> float:
        """Handles the messages that have arrived. Returns the seconds until the next call."""

    def ask(self, peer: int, exchange: int, params: PyTree, cut: int) -> tuple[PyTree, int] | None:
        """Sends this worker's model and latest snapshot number to a passive worker.

        Returns:
          The peer's model and snapshot number, or None if the peer declines.

        Raises:
          PeerLostError: The peer did not answer.
        """

    def next_request(self) -> Request | None:
        """Returns the oldest request to this worker, or None if none arrives within `POLL`."""

    def give_up(self, peer: int, why: PeerLostError) -> None:
        """Continues without a neighbour, or raises `why` if that is not possible."""


class Counter(Protocol):
    """Counts the gradients of all workers. It yields a number for each one still to compute."""

    def __iter__(self) -> Iterator[int]: ...

    def __next__(self) -> int: ...

    @property
    def applied(self) -> int: ...

    def count_applied(self) -> int: ...

    def close(self) -> None: ...


class GradientRecord(NamedTuple):
    """The metrics and the staleness of a gradient that was applied."""

    worker: int
    ticket: int  # The index of this gradient among those of all workers.
    staleness: int  # Gradients that any worker applied while this one was computed.
    metrics: PyTree
    seconds: float  # The `time.monotonic` at which it was applied.


class Tickets(Iterator[int]):
    """A thread-safe `Counter` that yields each number from `first` to `total` − 1 once."""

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
        """Ends the iteration."""
        with self._lock:
            self._total = 0

    @property
    def applied(self) -> int:
        """The number of gradients applied by all workers."""
        return self._applied

    def count_applied(self) -> int:
        """Counts an applied gradient, and returns the new total."""
        with self._lock:
            self._applied += 1
            return self._applied


class Cuts:
    """Collects global snapshots (consistent cuts) of all workers while they keep training.

    A worker's communication thread contributes its part when it sees that a snapshot was requested,
    or when it learns during an exchange that its neighbour has already contributed. A snapshot
    therefore includes each exchange for both of its workers or for neither.
    """

    def __init__(self, group: Group):
        self._group = group
        self._lock = threading.Lock()
        self._parts: dict[int, Cut] = {}
        self._is_open = False
        self.newest = 0  # The number of the latest snapshot that was requested.

    def ask(self) -> bool:
        """Requests a snapshot unless one is in progress, and returns whether it did."""
        with self._lock:
            is_new = not self._is_open
            self.newest += is_new
            self._is_open = True
            return is_new

    def give(self, worker: int, part: Cut) -> None:
        """Stores a worker's part of the latest snapshot."""
        with self._lock:
            self._parts[worker] = part

    def take(self) -> dict[int, Cut] | None:
        """Removes and returns the parts of the snapshot if it is complete, or else None."""
        with self._lock:
            if not self._is_open or not set(self._parts) >= set(self._group.living):
                return None
            parts = {worker: self._parts[worker] for worker in self._group.living}
            self._parts, self._is_open = {}, False
            return parts

    def rest(self) -> dict[int, Cut]:
        """Returns the parts that have been contributed to an incomplete snapshot."""
        with self._lock:
            return self._parts


def _raise(error: Exception) -> None:
    raise error


@dataclasses.dataclass
class Worker:
    """Trains one model on its own data, and averages it with random neighbours.

    Attributes:
      number: The index of this worker.
      group: The workers and their graph, which makes this worker active or passive.
      replica: The model.
      endpoint: The connection to the neighbours.
      gradient: Computes the metrics, gradient and batch statistics of a model on a batch.
      batches: Returns this worker's batches, starting at a given index.
      record: Called with the record of each gradient that was applied.
      cuts: Receives this worker's parts of global snapshots.
      first: The number of this worker's first gradient.
      hold: Called with a gradient's duration before it is applied, to emulate a slow worker.
      warn: Called with a message for each non-fatal failure.
      rejoin: Called with the error of a failed gradient. It repairs the replica for one more
        attempt, or raises the error.
      seed: The seed for choosing neighbours.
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
        self.computed = threading.Event()  # Set when `compute` has ended.
        self.settled = threading.Event()  # Set once the worker starts no more exchanges.
        self.disconnected = threading.Event()  # Set when the communication thread has ended.
        self._gradients = threading.Semaphore(0)  # Each applied gradient allows one exchange.
        self._rng = np.random.default_rng([self.seed, self.number, self.first])
        self._exchange = self.number
        self._cut = 0

    def compute(self, tickets: Counter) -> None:
        """Computes and applies gradients until `tickets` is exhausted."""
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
            del outcome, grads  # Frees their memory before the next gradient.

    def _compute_gradient(
        self, batches: Iterator[PyTree], number: int, tickets: Counter
    ) -> tuple[int, tuple[PyTree, PyTree, PyTree]]:
        """Returns the global gradient count when the model was read, and the new gradient."""
        batch, model = next(batches), self.replica.read(number)
        before, began = tickets.applied, time.monotonic()
        outcome = jax.block_until_ready(self.gradient(model, batch, number))
        self.hold(time.monotonic() - began)
        return before, outcome

    def communicate(self, ended: threading.Event) -> None:
        """Starts or answers exchanges until `ended` is set. After `compute`, it only answers."""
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
