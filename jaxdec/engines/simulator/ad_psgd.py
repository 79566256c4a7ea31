"""A discrete-event simulation of asynchronous decentralized SGD (AD-PSGD).

This module decides when each gradient update and pairwise average happens. The class `Replica`
performs these operations on a worker's model.
"""

import collections
import dataclasses
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from jaxdec._typing import PyTree
from jaxdec.engines.asynchronous.averaging_rate import AveragingRate
from jaxdec.engines.asynchronous.replica import NodeModel, Replica, Snapshot
from jaxdec.engines.asynchronous.worker import Tickets
from jaxdec.engines.simulator.clock import Clock, GradientTimes, NicQueues

# (worker, model, number of the gradient) → (metrics, gradient, batch statistics).
Gradient = Callable[[int, NodeModel, int], tuple[PyTree, PyTree, PyTree]]


class Applied(NamedTuple):
    """A record of one gradient update: its worker, virtual time, staleness and metrics."""

    worker: int
    seconds: float  # the virtual time at which it was applied
    staleness: int  # updates by any worker between reading the model and applying the gradient
    own_staleness: int  # pairwise averages by this worker in the same interval
    metrics: PyTree


class TimingOnlyReplica(Replica):
    """A placeholder for a worker's model and optimizer, for simulations that only measure time."""

    def __init__(self) -> None:
        super().__init__(NodeModel((), (), ()), lambda grads, opt_state, params, step: (params, ()))

    def read(self, number: int) -> NodeModel:
        return self._model

    def apply(self, grads: PyTree, statistics: PyTree, number: int, step: int = 0) -> None:
        pass

    def snapshot(self, exchange: int) -> Snapshot:
        return Snapshot((), 0)

    def average(self, exchange: int, own: Snapshot, other: PyTree) -> None:
        pass


def no_gradient(worker: int, model: NodeModel, number: int) -> tuple[PyTree, PyTree, PyTree]:
    """Returns an empty gradient, for use with `TimingOnlyReplica`."""
    return (), (), ()


@dataclasses.dataclass
class Cluster:
    """The simulated machine: workers, their gradient times, and the network.

    Attributes:
      workers: the number of workers.
      compute: the source of gradient times.
      network: the hosts' NICs.
      model_bytes: the size of a model message.
      clock: the virtual clock.
    """

    workers: int
    compute: GradientTimes
    network: NicQueues
    model_bytes: float
    clock: Clock = dataclasses.field(default_factory=Clock)


class Asynchronous:
    """Workers that compute gradients independently of one another.

    Iterating over an instance runs the simulation, and yields gradients as they are applied.
    """

    def __init__(self, cluster: Cluster, gradient: Gradient, total: int):
        self.cluster, self.clock, self._gradient = cluster, cluster.clock, gradient
        self.tickets, self._total = Tickets(total), total
        self._begun = [0] * cluster.workers
        self._applied: list[Applied] = []

    def start_at(self, step: int) -> None:
        """Makes the simulation begin as if each worker had already applied `step` gradients."""
        self.tickets = Tickets(self._total, step * self.cluster.workers)
        self._begun = [step] * self.cluster.workers

    def __iter__(self) -> Iterator[Applied]:
        for worker in range(self.cluster.workers):
            self.begin(worker)
        while self.clock.advance():
            yield from self._applied
            self._applied.clear()

    def begin(self, worker: int) -> None:
        """Starts a worker's next gradient computation, unless the run needs no more gradients."""
        raise NotImplementedError

    def next_number(self, worker: int) -> int:
        self._begun[worker] += 1
        return self._begun[worker] - 1

    def apply(
        self, read: "Read", replica: Replica, number: int | None = None, averages: int = 0
    ) -> None:
        """Computes a worker's gradient, and applies it to the model in `replica`.

        The gradient is taken at `read.model`, the possibly stale copy that the worker read when it
        began the computation. `replica` holds the current model and its optimizer state.

        `number` labels the update in the replica's event log. It defaults to `read.number`, the
        index of this gradient among the worker's gradients. `averages` counts the pairwise model
        averages that the worker has completed so far, and is used to measure staleness.
        """
        metrics, grads, statistics = self._gradient(read.worker, read.model, read.number)
        step = read.ticket // self.cluster.workers
        replica.apply(grads, statistics, read.number if number is None else number, step)
        staleness = self.tickets.count_applied() - read.applied - 1
        self._applied.append(
            Applied(read.worker, self.clock.now, staleness, averages - read.averages, metrics)
        )


class Read(NamedTuple):
    """A gradient computation in progress, with the model that the worker read at its start.

    To measure staleness, it also records how many gradient updates and pairwise model averages had
    happened by then.
    """

    worker: int
    ticket: int
    number: int
    model: NodeModel
    applied: int  # gradients applied so far by all workers
    averages: int = 0  # pairwise averages so far by this worker


@dataclasses.dataclass
class _WorkerState:
    """The state of one simulated AD-PSGD worker."""

    number: int
    replica: Replica
    asks: tuple[int, ...]
    rng: np.random.Generator
    averages: int = 0
    asked: int = 0  # the number of exchanges that it has initiated
    backlog: int = 0  # gradients that were not followed by an exchange yet
    exchanging: bool = False
    ended: bool = False
    waiting: Read | None = None  # a gradient that waits for the current exchange to finish
    requests: deque = dataclasses.field(default_factory=deque)


class AdPsgd(Asynchronous):
    """Simulates AD-PSGD workers, which compute gradients and average models concurrently.

    A worker computes each gradient on a snapshot of its model. It applies the gradient to its
    current model, which averaging may have changed in the meantime.

    In an exchange, two workers average their models. Each worker is either active (it requests
    exchanges) or passive (it answers requests). After each gradient, an active worker requests an
    exchange with a random neighbour, one exchange at a time. A passive worker serves requests in
    order, and the two models are sent simultaneously.

    Args:
      cluster: the simulated cluster.
      replicas: each worker's model and optimizer state; updated in place.
      gradient: computes a worker's gradient.
      total: the total number of gradients, over all workers.
      asks: the passive neighbours of each active worker.
      mode: how to handle a gradient that becomes ready during an exchange. "delta" applies it at
        once, and "strict" waits until the exchange ends. An active worker's exchange begins when it
        sends its request.
      seed: the seed for choosing neighbours.

    Attributes:
      pair_counts: the number of exchanges of each pair (asking worker, answering worker).
      exchanges: their sum.
    """

    def __init__(
        self,
        cluster: Cluster,
        replicas: Sequence[Replica],
        gradient: Gradient,
        total: int,
        asks: Mapping[int, tuple[int, ...]],
        mode: str = "delta",
        seed: int = 0,
    ):
        super().__init__(cluster, gradient, total)
        self._is_strict = mode == "strict"
        self._peers = [
            _WorkerState(i, replica, asks.get(i, ()), np.random.default_rng([seed, i, 0]))
            for i, replica in enumerate(replicas)
        ]
        self.pair_counts, self.exchanges = collections.Counter[tuple[int, int]](), 0
        self._rate = AveragingRate(cluster.workers, mode)

    def begin(self, worker: int) -> None:
        peer = self._peers[worker]
        ticket = next(self.tickets, None)
        if ticket is None:
            peer.ended = True
            return
        number = self.next_number(worker)
        model = peer.replica.read(number)
        read = Read(worker, ticket, number, model, self.tickets.applied, peer.averages)
        end = self.clock.now + self.cluster.compute.next(worker)
        self.clock.at(end, partial(self._on_gradient_done, read))

    def _on_gradient_done(self, read: Read) -> None:
        peer = self._peers[read.worker]
        if self._is_strict and peer.exchanging:
            peer.waiting = read
            return
        self.apply(read, peer.replica, averages=peer.averages)
        self._rate.add(read.worker, peer.averages - read.averages)
        peer.backlog += bool(peer.asks)
        self._ask(peer)
        self.begin(read.worker)

    def _ask(self, peer: _WorkerState) -> None:
        if peer.exchanging or peer.ended or not peer.backlog:
            return
        exchange = peer.number + peer.asked * self.cluster.workers
        peer.asked += 1
        peer.backlog -= 1
        peer.exchanging = True
        other = self._peers[peer.asks[peer.rng.integers(len(peer.asks))]]
        other.requests.append((peer, exchange, peer.replica.snapshot(exchange)))
        self._answer(other)

    def _answer(self, peer: _WorkerState) -> None:
        if peer.exchanging or not peer.requests:
            return
        asking, exchange, sent = peer.requests.popleft()
        peer.exchanging = True
        answer = peer.replica.snapshot(exchange)
        self.cluster.network.exchange(
            self.clock,
            asking.number,
            peer.number,
            self.cluster.model_bytes,
            partial(self._average, exchange, (asking, sent), (peer, answer)),
        )

    def _average(
        self,
        exchange: int,
        one: tuple[_WorkerState, Snapshot],
        other: tuple[_WorkerState, Snapshot],
    ) -> None:
        for (peer, own), (_, theirs) in ((one, other), (other, one)):
            peer.replica.average(exchange, own, theirs.params)
            peer.averages += 1
            peer.exchanging = False
        asking, answering = one[0], other[0]
        self.pair_counts[asking.number, answering.number] += 1
        self.exchanges += 1
        for peer in (answering, asking):
            if peer.waiting is not None:
                read, peer.waiting = peer.waiting, None
                self._on_gradient_done(read)
        self._ask(asking)
        self._answer(answering)
