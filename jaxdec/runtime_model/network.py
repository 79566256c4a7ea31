"""Models the links within and between hosts, for `jaxdec plan` and `jaxdec simulate`."""

import dataclasses
import math
from typing import NamedTuple

import numpy as np

from jaxdec.topology import Topology

ALL_REDUCES = ("ring", "tree", "hierarchical")
LEAST_USUAL_RATE = 125_000  # Bytes per second. A smaller number may mean Gbit/s or Mbit/s.


@dataclasses.dataclass(frozen=True)
class Link:
    """A link on which a message takes latency + bytes / (bandwidth · efficiency) seconds.

    Attributes:
      bandwidth: bytes per second in each direction.
      latency: seconds per message.
      permute: the efficiency of point-to-point messages, as a fraction of `bandwidth`.
      all_reduce: the efficiency of all-reduce.
      all_reduce_latency: the latency of each of the sequential messages in an all-reduce; None uses
        `latency`.
    """

    bandwidth: float
    latency: float = 0.0
    permute: float = 1.0
    all_reduce: float = 1.0
    all_reduce_latency: float | None = None

    @property
    def round_latency(self) -> float:
        """The latency of each of the sequential messages in an all-reduce, in seconds."""
        return self.latency if self.all_reduce_latency is None else self.all_reduce_latency

    def seconds(self, size: float) -> float:
        """Returns how long a point-to-point message of `size` bytes occupies the link."""
        return size / (self.bandwidth * self.permute)


class Cost(NamedTuple):
    """The two parts of a network transfer's duration, in seconds.

    The transfer first occupies the link while its bytes are sent. It then arrives after a latency,
    during which the link is free.
    """

    busy: float
    latency: float


@dataclasses.dataclass(frozen=True)
class Network:
    """A cluster whose hosts have one or more devices and NICs. Each device is one node.

    Attributes:
      between: the link from one NIC to other hosts.
      inside: the link between the devices of a host; None if hosts have one device.
      devices: the number of devices per host. Node i is on host i // devices.
      nics: the number of NICs per host, shared evenly by its devices.
      all_reduce: the all-reduce algorithm: "ring", "tree" (pipelined, like NCCL's double tree), or
        "hierarchical". The last starts with a reduce-scatter within each host, so a host
        contributes only one model's worth of data to the all-reduce between hosts.
    """

    between: Link
    inside: Link | None = None
    devices: int = 1
    nics: int = 1
    all_reduce: str = "ring"

    @property
    def within(self) -> Link:
        """The link between devices of one host: `self.inside` if set, else `self.between`."""
        return self.inside or self.between

    def grouped(self, size: int) -> "Network":
        """Returns the network between groups of `size` devices, which send one shard each.

        >>> group = Network(Link(10.0), Link(100.0), devices=8, nics=8).grouped(4)
        >>> group.devices, group.nics, group.between.bandwidth
        (2, 2, 40.0)
        """
        if size == 1:
            return self
        devices = self.devices // size
        nics = math.gcd(self.nics, devices)
        between = self.between.bandwidth * self.nics / nics
        return dataclasses.replace(
            self,
            between=dataclasses.replace(self.between, bandwidth=between),
            inside=dataclasses.replace(self.within, bandwidth=self.within.bandwidth * size),
            devices=devices,
            nics=nics,
        )

    def sum_cost(self, nodes: int, size: float) -> Cost:
        """Returns the cost of an all-reduce of `size` bytes.

        >>> Network(Link(bandwidth=100.0, latency=1.0)).sum_cost(4, 100.0)
        Cost(busy=1.5, latency=6.0)
        """
        hosts, devices = -(-nodes // self.devices), min(self.devices, nodes)
        between, inside = self.between, self.within
        rate = between.bandwidth * between.all_reduce
        rate_inside = inside.bandwidth * inside.all_reduce
        if self.all_reduce == "hierarchical" and devices > 1:
            scatter = 2 * (devices - 1) / devices * size / rate_inside
            across = self.sum_bytes(nodes, size) / self.nics / rate
            rounds = 2 * (devices - 1) * inside.round_latency
            return Cost(scatter + across, rounds + 2 * (hosts - 1) * between.round_latency)
        slowest = min(rate if hosts > 1 else rate_inside, rate_inside)
        latency = (between if hosts > 1 else inside).round_latency
        if self.all_reduce == "tree":
            return Cost(2 * size / slowest, 2 * math.ceil(math.log2(nodes)) * latency)
        return Cost(2 * (nodes - 1) / nodes * size / slowest, 2 * (nodes - 1) * latency)

    def sum_bytes(self, nodes: int, size: float) -> float:
        """Returns the bytes that each host sends in an all-reduce of `size` bytes."""
        hosts = -(-nodes // self.devices)
        if hosts == 1:
            return 0.0
        if self.all_reduce == "tree":
            return 2 * size
        members = hosts if self.all_reduce == "hierarchical" else nodes
        return 2 * (members - 1) / members * size


class Everyone(Topology):
    """The timing of `topology.complete(n)`, without its table of n² messages. It has no weights.

    Args:
      n: the number of nodes.
      is_sum: whether they use an all-reduce, instead of each sending a message to every other.
    """

    def __init__(self, n: int, *, is_sum: bool = True):
        super().__init__(f"complete({n})", n, ((),))
        object.__setattr__(self, "means", frozenset({0} if is_sum and n > 1 else ()))


Free = dict[str, np.ndarray]  # the time at which each link is next idle, by kind: [links, draws]


class NetworkRound:
    """Models the transfers of one gossip round on a network.

    All messages that a NIC sends in one round share its bandwidth, and finish sending at the same
    time. Messages of a later round wait until then.

    Incoming messages queue only at a node that is a bottleneck, such as the centre of a star. A
    node is a bottleneck if it receives more messages than its busiest neighbour sends.

    Args:
      topology: the communication topology. If it has groups of nodes that fit the hosts, they
        use hierarchical gossip.
      phase: the step number, which selects the mixing matrix.
      network: the network between the nodes.
      size: the size of each message in bytes.
    """

    def __init__(self, topology: Topology, phase: int, network: Network, size: float):
        self._network, self._size, self._n = network, size, topology.n
        self._hosts = np.arange(topology.n) // network.devices
        self._merged: NetworkRound | None = None
        self._local = local = topology.local
        if topology.outer is not None and local > 1 and network.devices % local == 0:
            # Hierarchical gossip: each device sends its shard of the group's mean.
            self._merged = NetworkRound(topology.outer, phase, network.grouped(local), size)
        self._is_sum = topology.is_mean(phase) and self._merged is None
        exchanges = [] if self._merged or self._is_sum else topology.rounds[phase]
        self._exchanges = [_Permutation.of(source, self._hosts) for source, _ in exchanges]
        # The number of messages sent within the host and to other hosts: [2, nodes, 1].
        self._sent = np.zeros((2, topology.n, 1))
        self._is_all_to_all = isinstance(topology, Everyone) and topology.n > 1
        if self._is_all_to_all:
            on_host = np.bincount(self._hosts)[self._hosts]
            self._sent[..., 0] = on_host - 1, topology.n - on_host
        received = np.zeros(topology.n)
        for each in self._exchanges:
            inside, between = each.receives & each.is_inside, each.receives & ~each.is_inside
            np.add.at(self._sent[0, :, 0], each.source[inside], 1)
            np.add.at(self._sent[1, :, 0], each.source[between], 1)
            received += between
        most = np.zeros(topology.n)
        for each in self._exchanges:
            most = np.maximum(most, self._sent[1, each.source, 0] * each.receives)
        self._crowd = np.where(received > most, received, 0)[:, np.newaxis]

    @property
    def busy(self) -> np.ndarray:
        """The seconds that each node's outgoing link is busy: [nodes]."""
        if self._is_sum:
            return np.full(self._n, self._network.sum_cost(self._n, self._size).busy)
        if self._merged is not None:
            return np.repeat(self._merged.busy, self._local)
        shared = self._network.devices // self._network.nics
        of_nics = self._sent[1].reshape(-1, shared).sum(axis=1)
        return np.repeat(of_nics, shared) * self._network.between.seconds(self._size)

    @property
    def bytes_sent(self) -> float:
        """The bytes that the busiest host sends to other hosts."""
        if self._is_sum:
            return self._network.sum_bytes(self._n, self._size)
        if self._merged is not None:
            return self._merged.bytes_sent
        return float(np.bincount(self._hosts, self._sent[1, :, 0]).max() * self._size)

    def transfer(self, ready: np.ndarray, free: Free, rendezvous: bool = False) -> np.ndarray:
        """Returns the time at which each node has received all its messages, [nodes, draws].

        The axis `draws` holds independent Monte Carlo runs.

        Args:
          ready: the time at which each node can send, [nodes, draws].
          free: the time at which each link is next idle; updated in place.
          rendezvous: whether to use the protocol in which a transfer starts only when both
            sides are ready, and the sender waits for it to finish.
        """
        if self._is_sum:
            cost = self._network.sum_cost(self._n, self._size)
            free["sum"] = np.maximum(ready.max(axis=0), free.get("sum", -np.inf)) + cost.busy
            return np.broadcast_to(free["sum"] + cost.latency, ready.shape)
        if self._merged is not None:
            return self._transfer_merged(self._merged, ready, free, rendezvous)
        if self._is_all_to_all:
            return self._transfer_to_all(ready, free, rendezvous)
        if not self._exchanges:
            return ready
        if rendezvous:
            ready = np.maximum.reduce([ready, *(ready[each.target] for each in self._exchanges)])
        network, inside = self._network, ready
        if self._sent[0].any():
            inside = ready + self._sent[0] * network.within.seconds(self._size)
        between = self._send_times(ready, free)
        arrived = np.maximum(inside, between) if rendezvous else ready
        for each in self._exchanges:
            came = between[each.source] + network.between.latency
            local = inside[each.source] + network.within.latency
            came = np.where(each.is_inside[:, np.newaxis], local, came)
            arrived = np.maximum(arrived, came, out=arrived.copy(), where=each.receives[:, None])
        return self._queue_incoming(arrived, between, free) if self._crowd.any() else arrived

    def _transfer_to_all(self, ready: np.ndarray, free: Free, rendezvous: bool) -> np.ndarray:
        """Like `transfer`, if every node sends to every other. All then wait for the last."""
        start = np.broadcast_to(ready.max(axis=0), ready.shape) if rendezvous else ready
        within, arrivals = self._network.within, []
        if self._sent[0].any():
            arrivals.append(start + self._sent[0] * within.seconds(self._size) + within.latency)
        if self._sent[1].any():
            arrivals.append(self._send_times(start, free) + self._network.between.latency)
        return np.broadcast_to(np.max(arrivals, axis=(0, 1)), ready.shape)

    def _send_times(self, ready: np.ndarray, free: Free) -> np.ndarray:
        """Returns the time at which each node has finished sending to other hosts.

        `ready` holds the time at which each node can start sending. `free` holds the time at which
        each link is next idle, and is updated in place.
        """
        busy: np.ndarray = self._sent[1] * self._network.between.seconds(self._size)
        shared = self._network.devices // self._network.nics
        before = free.get("out", np.full_like(ready, -np.inf))
        if shared == 1:
            free["out"] = np.maximum(ready, before) + busy
            return free["out"]
        # Group the devices by NIC: [NICs, devices per NIC, draws].
        ready, busy = (x.reshape(-1, shared, x.shape[-1]) for x in (ready, busy))
        sends = busy > 0
        first = np.where(sends, ready, np.inf).min(axis=1)
        last = np.where(sends, ready + busy, -np.inf).max(axis=1)
        whole = np.maximum(before[::shared], first) + busy.sum(axis=1)
        left = np.where(sends.any(axis=1), np.maximum(whole, last), before[::shared])
        free["out"] = np.repeat(left, shared, axis=0)
        return free["out"]

    def _queue_incoming(self, arrived: np.ndarray, left: np.ndarray, free: Free) -> np.ndarray:
        """Returns the arrival times `arrived`, delayed where a node's incoming link is congested.

        `left` holds the time at which each node finished sending. `free` holds the time at which
        each link is next idle, and is updated in place.
        """
        each_takes = self._network.between.seconds(self._size)
        began = left - self._sent[1] * each_takes
        first = np.full_like(left, np.inf)
        for each in self._exchanges:
            comes = (each.receives & ~each.is_inside)[:, np.newaxis]
            first = np.where(comes, np.minimum(first, began[each.source]), first)
        begin = np.maximum(first, free.get("in", -np.inf))
        free["in"] = np.where(self._crowd > 0, begin + self._crowd * each_takes, -np.inf)
        return np.maximum(arrived, free["in"] + self._network.between.latency)

    def _transfer_merged(
        self, outer: "NetworkRound", ready: np.ndarray, free: Free, rendezvous: bool
    ) -> np.ndarray:
        """Returns the time at which each node finishes a round of hierarchical gossip.

        The round is a reduce-scatter within each host, gossip between hosts (timed by `outer`), and
        an all-gather within each host. `ready` holds the time at which each node can send, and
        `free` the time at which each link is next idle. With `rendezvous`, a transfer starts only
        when both sides are ready.
        """
        devices, link = self._local, self._network.within
        share = (devices - 1) / devices * self._size / (link.bandwidth * link.all_reduce)
        half = share + (devices - 1) * link.round_latency
        of_hosts = ready.reshape(-1, devices, ready.shape[-1]).max(axis=1)
        return np.repeat(outer.transfer(of_hosts + half, free, rendezvous) + half, devices, axis=0)


class _Permutation(NamedTuple):
    """The senders and receivers of one `ppermute`, as arrays with one entry per node."""

    source: np.ndarray
    receives: np.ndarray
    is_inside: np.ndarray  # whether the node's source is on the same host
    target: np.ndarray  # the node that it sends to, or itself if it does not send

    @classmethod
    def of(cls, source: tuple[int, ...], hosts: np.ndarray) -> "_Permutation":
        sources, everyone = np.array(source), np.arange(len(source))
        receives = sources != everyone
        target = everyone.copy()
        target[sources[receives]] = everyone[receives]
        return cls(sources, receives, hosts[sources] == hosts, target)
