"""AD-PSGD on a virtual clock: the events of workers in the order of their times.

What happens to models is `Replica`'s; here is decided when it happens.
"""

import dataclasses
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from jaxdec._typing import PyTree
from jaxdec.engines.asynchronous.replica import Model, Replica, Snapshot
from jaxdec.engines.asynchronous.worker import Tickets
from jaxdec.tools.simulator.clock import Clock, GradientTimes, NicQueues

# (worker, model, number of the gradient) → (metrics, gradient, batch statistics).
Gradient = Callable[[int, Model, int], tuple[PyTree, PyTree, PyTree]]


class Applied(NamedTuple):
    """A gradient that was applied."""

    worker: int
    seconds: float  # virtual, when it was
    staleness: int  # updates of any worker between its read and its application
    own_staleness: int  # averages of this worker meanwhile
    metrics: PyTree


class TimingOnlyReplica(Replica):
    """A replica without a model, for simulations of time alone."""

    def __init__(self) -> None:
        super().__init__(Model((), (), ()), lambda grads, opt_state, params, step: (params, ()))

    def read(self, number: int) -> Model:
        return self._model

    def apply(self, grads: PyTree, statistics: PyTree, number: int, step: int = 0) -> None:
        pass

    def snapshot(self, exchange: int) -> Snapshot:
        return Snapshot((), 0)

    def average(self, exchange: int, own: Snapshot, other: PyTree) -> None:
        pass


def no_gradient(worker: int, model: Model, number: int) -> tuple[PyTree, PyTree, PyTree]:
    """The gradient of `TimingOnlyReplica`."""
    return (), (), ()


@dataclasses.dataclass
class Cluster:
    """The simulated machine: workers, their gradient times, and the network.

    Attributes:
      workers: how many there are.
      compute: seconds of gradients.
      network: the hosts' NICs.
      model_bytes: of a model on the wire.
      clock: of all that happens there.
    """

    workers: int
    compute: GradientTimes
    network: NicQueues
    model_bytes: float
    clock: Clock = dataclasses.field(default_factory=Clock)


class Asynchronous:
    """Workers that compute gradients independently of one another.

    Iterating over it does everything, in the order of virtual time.
    """

    def __init__(self, cluster: Cluster, gradient: Gradient, total: int):
        self.cluster, self.clock, self._gradient = cluster, cluster.clock, gradient
        self.tickets = Tickets(total)
        self._begun = [0] * cluster.workers
        self._applied: list[Applied] = []

    def __iter__(self) -> Iterator[Applied]:
        for worker in range(self.cluster.workers):
            self.begin(worker)
        while self.clock.advance():
            yield from self._applied
            self._applied.clear()

    def begin(self, worker: int) -> None:
        """Begin a worker's next gradient, if there are any left."""
        raise NotImplementedError

    def next_number(self, worker: int) -> int:
        self._begun[worker] += 1
        return self._begun[worker] - 1

    def apply(
        self, read: "Read", replica: Replica, number: int | None = None, averages: int = 0
    ) -> None:
        """Compute the gradient of the model that was read, and apply it to the replica."""
        metrics, grads, statistics = self._gradient(read.worker, read.model, read.number)
        step = read.ticket // self.cluster.workers
        replica.apply(grads, statistics, read.number if number is None else number, step)
        staleness = self.tickets.count_applied() - read.applied - 1
        self._applied.append(
            Applied(read.worker, self.clock.now, staleness, averages - read.averages, metrics)
        )


class Read(NamedTuple):
    """A gradient under way: the model that it is computed at, and what was counted before."""

    worker: int
    ticket: int
    number: int
    model: Model
    applied: int  # gradients of all workers, before
    averages: int = 0  # of this worker, before


@dataclasses.dataclass
class _Peer:
    """The state of a worker of AD-PSGD, which both of its threads share."""

    number: int
    replica: Replica
    asks: tuple[int, ...]
    rng: np.random.Generator
    averages: int = 0
    asked: int = 0  # exchanges that it began
    backlog: int = 0  # gradients that were not followed by an exchange yet
    exchanging: bool = False
    ended: bool = False
    waiting: Read | None = None  # for the end of an exchange
    requests: deque = dataclasses.field(default_factory=deque)


class AdPsgd(Asynchronous):
    """Workers that average in pairs, as `Worker` does in two threads.

    A gradient is taken of the model as it is read, and applied to the model as it is at the end. An
    active worker asks a random neighbour for one exchange a gradient, one after the other, with the
    model that it has then; a passive one answers in the order of requests: once it is free, both
    models travel at the same time.

    Args:
      cluster: what it runs on.
      replicas: one a worker; they are changed.
      gradient: of a worker.
      total: gradients to take, of whichever worker is ready.
      asks: of each active worker, the passive ones that it asks.
      mode: "delta": gradients are applied while an exchange is under way; "strict": they wait for
        its end, an asking worker's from its asking on.
      seed: of the choice of neighbours.

    Attributes:
      meetings: int [n, n]; how often two workers averaged.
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
            _Peer(i, replica, asks.get(i, ()), np.random.default_rng([seed, i, 0]))
            for i, replica in enumerate(replicas)
        ]
        self.meetings = np.zeros((cluster.workers, cluster.workers), int)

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
        self.clock.at(end, partial(self._computed, read))

    def _computed(self, read: Read) -> None:
        peer = self._peers[read.worker]
        if self._is_strict and peer.exchanging:
            peer.waiting = read
            return
        self.apply(read, peer.replica, averages=peer.averages)
        peer.backlog += bool(peer.asks)
        self._ask(peer)
        self.begin(read.worker)

    def _ask(self, peer: _Peer) -> None:
        if peer.exchanging or peer.ended or not peer.backlog:
            return
        exchange = peer.number + peer.asked * self.cluster.workers
        peer.asked += 1
        peer.backlog -= 1
        peer.exchanging = True
        other = self._peers[int(peer.rng.choice(peer.asks))]
        other.requests.append((peer, exchange, peer.replica.snapshot(exchange)))
        self._answer(other)

    def _answer(self, peer: _Peer) -> None:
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
        self, exchange: int, one: tuple[_Peer, Snapshot], other: tuple[_Peer, Snapshot]
    ) -> None:
        for (peer, own), (_, theirs) in ((one, other), (other, one)):
            peer.replica.average(exchange, own, theirs.params)
            peer.averages += 1
            peer.exchanging = False
        asking, answering = one[0], other[0]
        self.meetings[asking.number, answering.number] += 1
        self.meetings[answering.number, asking.number] += 1
        for peer in (answering, asking):
            if peer.waiting is not None:
                read, peer.waiting = peer.waiting, None
                self._computed(read)
        self._ask(asking)
        self._answer(answering)
