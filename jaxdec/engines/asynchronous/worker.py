"""A worker's two threads: one computes gradients, the other averages with neighbours."""

import dataclasses
import math
import threading
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple, Protocol

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.replica import Cut, Replica, Snapshot
from jaxdec.engines.node import NodeModel
from jaxdec.errors import NotFiniteError, PeerLostError
from jaxdec.loop.reporting.throughput import BatchTally

# (model, batch, number of the gradient) → (metrics, gradient, batch statistics).
Gradient = Callable[[NodeModel, PyTree, int], tuple[PyTree, PyTree, PyTree]]
# Seconds between a thread's checks whether the run has ended.
POLL = 0.05
# The number of the final global snapshot.
LAST_CUT = 2**62


class ExchangeRequest(Protocol):
    """A neighbour's request to exchange and average models with this worker."""

    exchange: int
    cut: int  # The number of the requester's latest copy for `Cuts`.

    def answer(self, params: PyTree, cut: int) -> PyTree:
        """Sends `params` to the requesting neighbour, and returns that neighbour's parameters.

        `cut` is the number of this worker's latest copy for `Cuts`.

        Raises:
          PeerLostError: The requester was lost before its model arrived.
        """


class Endpoint(Protocol):
    """A worker's connection to its neighbours. Only its communication thread uses it.

    In each pair of neighbours, one worker initiates model exchanges with `ask`, and the other
    receives these requests from `next_request`.
    """

    def tend(self) -> float:
        """Processes incoming messages, and returns the seconds until the next call is due."""

    def ask(self, peer: int, exchange: int, params: PyTree, cut: int) -> tuple[PyTree, int] | None:
        """Asks the neighbour `peer` to exchange models, and sends it this worker's `params`.

        `exchange` is the ID of this exchange.

        `cut` is the number of this worker's latest copy for `Cuts`.

        Returns:
          The peer's parameters and its value of `cut`, or None if the peer declines.

        Raises:
          PeerLostError: The peer did not answer.
        """

    def next_request(self) -> ExchangeRequest | None:
        """Returns the oldest pending request from a neighbour to exchange models.

        Returns None if no request arrives within `POLL` seconds.
        """

    def give_up(self, peer: int, why: PeerLostError) -> None:
        """Drops the unresponsive neighbour `peer` from the run.

        If training cannot continue without that neighbour, this raises the error `why`.
        """


class Counter(Protocol):
    """Counts the gradients that all workers have applied, and tells the workers when to stop.

    A worker takes one item from this iterator before each gradient computation, and stops when the
    iterator is exhausted. It waits for the item while `applied` is at the limit set by `allow`.
    Gradients in progress do not count, so that nobody waits for a slow worker's gradient.
    """

    def __iter__(self) -> Iterator[int]: ...

    def __next__(self) -> int: ...

    @property
    def applied(self) -> int: ...

    def count_applied(self) -> int: ...

    def allow(self, limit: float) -> None: ...

    def close(self) -> None: ...


class GradientRecord(NamedTuple):
    """The metrics and the staleness of a gradient that was applied."""

    worker: int
    number: int  # The index of this gradient among those of its worker.
    ticket: int  # The index of this gradient among those of all workers.
    staleness: int  # Gradients that any worker applied while this one was computed.
    metrics: PyTree
    seconds: float  # The `time.monotonic` at which it was applied.
    tally: BatchTally = (
        BatchTally()
    )  # Its batch, and the worker's time since the gradient before it.
    averages: int = 0  # The worker's completed exchanges in that time.


class Tickets(Iterator[int]):
    """An iterator that gives a worker thread an index for each gradient that it computes.

    Each index in `range(first, total)` is yielded once. The class is thread-safe and implements
    `Counter`.
    """

    def __init__(self, total: int, first: int = 0):
        self._total, self._next, self._applied = total, first, first
        self._limit = math.inf
        self._lock = threading.Condition()

    def __next__(self) -> int:
        with self._lock:
            while self._applied >= self._limit and self._total:
                self._lock.wait()
            if self._next >= self._total:
                raise StopIteration
            self._next += 1
            return self._next - 1

    def allow(self, limit: float) -> None:
        """Lets the workers start gradients until `limit` of them have been applied."""
        with self._lock:
            self._limit = limit
            self._lock.notify_all()

    def close(self) -> None:
        """Exhausts this iterator, so that the workers start no further gradient computation."""
        with self._lock:
            self._total = 0
            self._lock.notify_all()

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
    """Collects a copy of every worker's model for a checkpoint or evaluation, during training.

    `ask` requests the copies, and each worker copies its model when it sees that request. A worker
    also makes its copy before averaging with a neighbour that has already made one. Each pairwise
    average is therefore included in both workers' copies or in neither, so the copies form a
    consistent cut.
    """

    def __init__(self, group: Group):
        self._group = group
        self._lock = threading.Lock()
        self._parts: dict[int, Cut] = {}
        self.is_open = False  # Whether a snapshot was requested, and has not been taken yet.
        self.newest = 0  # The number of the latest snapshot that was requested.

    def ask(self) -> None:
        """Asks every worker for a copy of its model, for a checkpoint or an evaluation.

        The copies of an earlier request must have been taken.
        """
        self.is_open = True
        self.newest += 1

    def give(self, worker: int, part: Cut) -> None:
        """Stores `part`, the copy of a worker's model for the pending checkpoint or evaluation."""
        with self._lock:
            self._parts[worker] = part

    def take(self) -> dict[int, Cut] | None:
        """Removes and returns the model copies collected for a checkpoint or evaluation.

        Returns None until every surviving worker has supplied its copy.
        """
        with self._lock:
            if not self.is_open or not set(self._parts) >= set(self._group.living):
                return None
            parts = {worker: self._parts[worker] for worker in self._group.living}
            self._parts, self.is_open = {}, False
            return parts

    def rest(self) -> dict[int, Cut]:
        """Returns the model copies collected so far for the pending checkpoint or evaluation.

        Some workers may not have supplied theirs yet.
        """
        with self._lock:
            return self._parts


def _raise(error: Exception) -> None:
    raise error


@dataclasses.dataclass
class Worker:
    """Trains one model on its own data, and averages it with random neighbours.

    Attributes:
      number: The index of this worker.
      group: The workers and their communication graph. The graph determines whether this worker
        initiates exchanges or only answers them.
      replica: The model.
      endpoint: The connection to the neighbours.
      gradient: Computes the metrics, gradient and batch statistics of a model on a batch.
      batches: Returns this worker's batches, starting at a given index.
      record: Called with the metrics and staleness of each gradient that was applied.
      cuts: Collects copies of the workers' models for checkpoints and evaluations.
      first: The number of gradients that this worker applied before the run was resumed.
      hold: Called with the seconds that a gradient took to compute, before the gradient is applied.
        The function may sleep to emulate a slow worker.
      warn: Called with a message for each non-fatal failure.
      rejoin: Called with the exception if a gradient computation fails. The function either repairs
        `replica` for one more attempt, or raises the exception.
      seed: The seed for choosing neighbours.
      count_work: Returns the work in a batch.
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
    count_work: Callable[[PyTree], BatchTally] = lambda batch: BatchTally(batches=1)

    def __post_init__(self) -> None:
        self.computed = threading.Event()  # Set when `compute` has ended.
        self.settled = threading.Event()  # Set once the worker starts no more exchanges.
        self.disconnected = threading.Event()  # Set when the communication thread has ended.
        self._gradients = threading.Semaphore(0)  # Each applied gradient allows one exchange.
        self._rng = np.random.default_rng([self.seed, self.number, self.first])
        self._exchange = self.number
        self._cut = 0

    def compute(self, tickets: Counter) -> None:
        """Computes and applies gradients until the iterator `tickets` is exhausted.

        The worker takes one item from `tickets` for each gradient.
        """
        try:
            self._compute(tickets)
        finally:
            self.computed.set()

    def _compute(self, tickets: Counter) -> None:
        batches = self.batches(self.first)
        previous = None
        reported = 0  # How many of this worker's averages earlier records have counted.
        for number, ticket in enumerate(tickets, self.first):
            try:
                tally, before, outcome = self._compute_gradient(batches, number, tickets)
            except Exception as error:
                self.rejoin(error)
                batches = self.batches(number)
                tally, before, outcome = self._compute_gradient(batches, number, tickets)
            metrics, grads, statistics = outcome
            self.replica.apply(grads, statistics, number, step=ticket // len(self.group.workers))
            staleness = tickets.count_applied() - before - 1
            now = time.monotonic()
            if previous is None:  # The first wait is for the loader to start.
                tally = tally._replace(waited=0.0)
            else:
                tally = tally._replace(seconds=now - previous)
            previous = now
            averages = self.replica.averages - reported
            reported += averages
            self.record(
                GradientRecord(
                    self.number, number, ticket, staleness, metrics, now, tally, averages
                )
            )
            self._gradients.release()
            del outcome, grads  # Frees their memory before the next gradient.

    def _compute_gradient(
        self, batches: Iterator[PyTree], number: int, tickets: Counter
    ) -> tuple[BatchTally, int, tuple[PyTree, PyTree, PyTree]]:
        """Computes this worker's `number`-th gradient on the next batch.

        Returns `(tally, count, (metrics, gradient, batch statistics))`. The tally's seconds are
        those of the computation. `count` comes from `tickets`: it is the total number of gradients
        that the workers had applied when this computation began.
        """
        asked = time.monotonic()
        batch = next(batches)
        waited = time.monotonic() - asked
        tally = self.count_work(batch)
        model = self.replica.read(number)
        before, began = tickets.applied, time.monotonic()
        outcome = jax.block_until_ready(self.gradient(model, batch, number))
        self.hold(time.monotonic() - began)
        return tally._replace(seconds=time.monotonic() - began, waited=waited), before, outcome

    def communicate(self, ended: threading.Event) -> None:
        """Initiates or answers model exchanges with neighbours until the event `ended` is set.

        Once this worker has computed its last gradient, it initiates no more exchanges.
        """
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
        peer = int(self._rng.choice(asks))
        if not self._exchange_with(peer):
            others = [each for each in self.group.asks(self.number) if each != peer]
            if others:
                self._exchange_with(int(self._rng.choice(others)))

    def _exchange_with(self, peer: int) -> bool:
        """Asks `peer` to average, and returns False if it declines or is lost."""
        exchange = self._exchange
        self._exchange += len(self.group.workers)
        own = self.replica.snapshot(exchange)
        try:
            answer = self.endpoint.ask(peer, exchange, own.params, self._cut)
        except PeerLostError as error:
            self.replica.abandon(exchange)
            self.endpoint.give_up(peer, error)
            return False
        if answer is None:
            self.replica.abandon(exchange)
            return False
        other, cut = answer
        self._cut_up_to(cut)
        self._average(exchange, own, other)
        return True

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
