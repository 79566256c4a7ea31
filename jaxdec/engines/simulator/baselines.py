"""Simulates the methods that asynchronous gossip (AD-PSGD) is compared with, on a virtual clock.

The methods are a parameter server, all-reduce SGD and synchronous gossip (D-PSGD). For the last
two, this module computes only when each step ends. It leaves the parameter updates to the ordinary
training step.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from functools import partial

import numpy as np

from jaxdec.engines.asynchronous.replica import Replica
from jaxdec.engines.simulator.ad_psgd import Asynchronous, Cluster, Gradient, Read
from jaxdec.engines.simulator.clock import SERVER
from jaxdec.runtime_model.model import made
from jaxdec.topology import Topology


class ParameterServer(Asynchronous):
    """Asynchronous SGD (A-PSGD): workers pull the server's model and push back a gradient.

    The server applies gradients in order of arrival. All transfers to and from the server queue at
    one network interface. A worker gets the model as it was when the download started.

    Args:
      cluster: the simulated cluster.
      server: the server's replica; updated in place.
      gradient: computes a worker's gradient.
      total: the total number of gradients, over all workers.
    """

    def __init__(self, cluster: Cluster, server: Replica, gradient: Gradient, total: int):
        super().__init__(cluster, gradient, total)
        self._server = server

    def begin(self, worker: int) -> None:
        ticket = next(self.tickets, None)
        if ticket is None:
            return
        number = self.next_number(worker)
        reads: list[Read] = []
        begin = self.cluster.network.send(
            self.clock, SERVER, worker, self.cluster.model_bytes, lambda: self._compute(*reads)
        )
        self.clock.at(begin, lambda: reads.append(self._read(worker, ticket, number)))

    def _read(self, worker: int, ticket: int, number: int) -> Read:
        return Read(worker, ticket, number, self._server.read(ticket), self.tickets.applied)

    def _compute(self, read: Read) -> None:
        end = self.clock.now + self.cluster.compute.next(read.worker)
        self.clock.at(end, partial(self._push, read))

    def _push(self, read: Read) -> None:
        size = self.cluster.model_bytes
        then = partial(self._arrive, read)
        self.cluster.network.send(self.clock, read.worker, SERVER, size, then)

    def _arrive(self, read: Read) -> None:
        self.apply(read, self._server, number=read.ticket)
        self.begin(read.worker)


def allreduce_ends(cluster: Cluster, steps: int, bucket_bytes: float = math.inf) -> Iterator[float]:
    """Yields the virtual time at which each step of all-reduce SGD ends.

    Gradient buckets are ring all-reduced in sequence, each as soon as the slowest worker's backward
    pass has produced it.

    Args:
      cluster: the simulated cluster.
      steps: the number of steps.
      bucket_bytes: the maximum bucket size. If it is infinite, the whole gradient is sent at once
        after the backward pass.

    In this example, the slower of two workers needs 3 s for a gradient of 20 bytes. The all-reduce
    takes another 3 s: two rounds of 10 bytes at 10 bytes/s, each with a latency of 0.5 s.

    >>> from jaxdec.runtime_model.network import Link
    >>> from jaxdec.engines.simulator.clock import Compute, GradientTimes, Network, NicQueues
    >>> times = GradientTimes(2, Compute(1.0), slow_factor=3.0)
    >>> cluster = Cluster(2, times, NicQueues(2, Network(Link(10.0, 0.5))), 20.0)
    >>> list(allreduce_ends(cluster, 2))
    [6.0, 12.0]
    """
    n, end, size = cluster.workers, 0.0, cluster.model_bytes
    buckets = max(1, math.ceil(size / bucket_bytes))
    for _ in range(steps):
        begin, slowest = end, max(cluster.compute.next(worker) for worker in range(n))
        for bucket in range(buckets):
            ready = begin + made(bucket, buckets) * slowest
            end = cluster.network.all_reduce(max(ready, end), n, size / buckets)
        yield end


def dpsgd_ends(
    cluster: Cluster, topology: Topology, steps: int, waits: bool = False
) -> Iterator[np.ndarray]:
    """Yields the time at which each worker finishes each step of synchronous gossip (D-PSGD).

    A worker starts a step as soon as its previous step ends. It sends its model, and computes its
    gradient during the transfer. The step ends once the gradient is ready and the models of that
    step's neighbours have arrived. The worker waits for no one else.

    Args:
      cluster: the simulated cluster.
      topology: the communication topology.
      steps: the number of steps.
      waits: whether to send after the gradient instead, for algorithms whose messages depend on it.

    Yields:
      For each step, an array with each worker's end time in simulated seconds.

    In this example, a gradient takes 4 s on worker 0 and 1 s on the others. A message takes 2 s.

    >>> import jaxdec
    >>> from jaxdec.runtime_model.network import Link
    >>> from jaxdec.engines.simulator.clock import Compute, GradientTimes, Network, NicQueues
    >>> times = GradientTimes(4, Compute(1.0), slow_factor=4.0)
    >>> cluster = Cluster(4, times, NicQueues(4, Network(Link(1.0, 2.0))), 0.0)
    >>> ring = jaxdec.topology.ring(4)
    >>> [ends.tolist() for ends in dpsgd_ends(cluster, ring, 3)]
    [[4.0, 2.0, 2.0, 2.0], [8.0, 6.0, 4.0, 6.0], [12.0, 10.0, 8.0, 10.0]]
    """
    gossip = _SynchronousGossip(cluster, topology, steps, waits)
    for worker in range(cluster.workers):
        gossip.begin(worker, 0)
    for step in range(steps):
        while len(gossip.ends[step]) < cluster.workers:
            gossip.clock.advance()
        ends = gossip.ends.pop(step)
        yield np.array([ends[worker] for worker in range(cluster.workers)])


class _SynchronousGossip:
    """Simulates synchronous gossip. `ends[step][worker]` is the time at which a step ended."""

    def __init__(self, cluster: Cluster, topology: Topology, steps: int, waits: bool):
        self.clock = cluster.clock
        self.ends: defaultdict[int, dict[int, float]] = defaultdict(dict)
        self._cluster, self._steps, self._sends_after_gradient = cluster, steps, waits
        self._period = topology.period
        # For each phase and worker: how many models it receives, and which workers it sends to.
        self._sources = np.zeros((topology.period, cluster.workers), int)
        self._targets: defaultdict[tuple[int, int], list[int]] = defaultdict(list)
        for phase, exchanges in enumerate(topology.rounds):
            for exchange in exchanges:
                for target, source in enumerate(exchange.source):
                    if source != target:
                        self._sources[phase, target] += 1
                        self._targets[phase, source].append(target)
        self._arrivals: defaultdict[tuple[int, int], int] = defaultdict(int)

    def begin(self, worker: int, step: int) -> None:
        if step < self._steps:
            end = self.clock.now + self._cluster.compute.next(worker)
            self.clock.at(end, partial(self._on_gradient_done, worker, step))
            if not self._sends_after_gradient:
                self._send(worker, step)

    def _on_gradient_done(self, worker: int, step: int) -> None:
        if self._sends_after_gradient:
            self._send(worker, step)
        self._count_arrival(worker, step)

    def _send(self, worker: int, step: int) -> None:
        network, size = self._cluster.network, self._cluster.model_bytes
        for target in self._targets[step % self._period, worker]:
            network.send(
                self.clock, worker, target, size, partial(self._count_arrival, target, step)
            )

    def _count_arrival(self, worker: int, step: int) -> None:
        """Records that a worker received a neighbour's model or finished computing its gradient.

        Once the worker has its gradient and all models for `step`, it begins the next step.
        """
        self._arrivals[worker, step] += 1
        if self._arrivals[worker, step] == 1 + self._sources[step % self._period, worker]:
            del self._arrivals[worker, step]
            self.ends[step][worker] = self.clock.now
            self.begin(worker, step + 1)
