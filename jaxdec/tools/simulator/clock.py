"""A virtual clock, and the events whose times it needs: gradients and transfers."""

import bisect
import heapq
import itertools
import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from jaxdec.tools.runtime.compute import Compute
from jaxdec.tools.runtime.network import Network
from jaxdec.topology import array_files

METHODS = ("ad_psgd", "allreduce", "dpsgd", "parameter_server")
SERVER = -1  # the number that stands for the parameter server, on a host of its own

# Conditions that methods are compared under; what they override of a config.
_RESNET = {"clock.model_bytes": 102.2e6, "clock.seconds": 0.2, "clock.spread": 0.1}
_SHARED = {"clock.traffic_share": 0.9, "clock.traffic_seconds": 5.0}
PRESETS: dict[str, dict[str, float]] = {
    **{f"slow_worker_{x}x": {"asynchronous.slow_factor": float(x)} for x in (2, 10, 100)},
    **{f"slow_link_{x}x": {"clock.slow_link": float(x)} for x in (2, 10, 100)},
    "shared_network": _RESNET | _SHARED | {"clock.latency": 1e-4, "clock.bandwidth": 1.25e9},
    "congested_server": _RESNET | {"clock.latency": 1e-4, "clock.bandwidth": 1.25e9},
}


class Clock:
    """Calls functions in the order of their virtual times; of equal times, in the order of adding.

    >>> clock, done = Clock(), []
    >>> for name, seconds in (("b", 2.0), ("a", 1.0), ("c", 2.0)):
    ...     clock.at(seconds, lambda name=name: done.append((clock.now, name)))
    >>> while clock.advance():
    ...     pass
    >>> done
    [(1.0, 'a'), (2.0, 'b'), (2.0, 'c')]

    Attributes:
      now: virtual seconds since the beginning.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self._count = itertools.count()
        self._queue: list[tuple[float, int, Callable[[], None]]] = []

    def at(self, seconds: float, act: Callable[[], None]) -> None:
        """Add a function to call at a time."""
        heapq.heappush(self._queue, (seconds, next(self._count), act))

    def advance(self) -> bool:
        """Go to the next time and call its function; returns False if none is left."""
        if not self._queue:
            return False
        self.now, _, act = heapq.heappop(self._queue)
        act()
        return True


class GradientTimes:
    """Draws the seconds of each worker's gradients, one after the other.

    Worker 0 is slower by a factor; pauses are added last.

    Args:
      workers: how many there are.
      compute: the distribution of seconds; or [k] measured seconds, which workers repeat in order,
        each from an offset of its own.
      slow_factor: of worker 0.
      pause_probability: that a gradient is paused.
      pause_seconds: for how long.
      seed: of the draws.

    >>> times = GradientTimes(2, [1.0, 2.0, 4.0], slow_factor=10.0)
    >>> [times.next(0), times.next(0), times.next(1), times.next(1)]
    [10.0, 20.0, 2.0, 4.0]
    """

    def __init__(
        self,
        workers: int,
        compute: Compute | Sequence[float] | np.ndarray,
        slow_factor: float = 1.0,
        pause_probability: float = 0.0,
        pause_seconds: float = 0.0,
        seed: int = 0,
    ):
        self._compute, self._slow_factor = compute, slow_factor
        self._pause = pause_probability, pause_seconds
        self._rngs = [np.random.default_rng([seed, worker]) for worker in range(workers)]
        count = 0 if isinstance(compute, Compute) else len(compute)
        self._offsets = [worker * count // workers for worker in range(workers)]

    def next(self, worker: int) -> float:
        """The seconds of a worker's next gradient."""
        rng, (probability, pause) = self._rngs[worker], self._pause
        if isinstance(self._compute, Compute):
            seconds = self._compute.seconds(rng.standard_normal(1)).item()
        else:
            seconds = float(self._compute[self._offsets[worker] % len(self._compute)])
            self._offsets[worker] += 1
        seconds *= self._slow_factor if worker == 0 else 1.0
        return seconds + pause * bool(rng.random() < probability)


def measured(path: str | os.PathLike[str]) -> np.ndarray:
    """Read measured seconds from a .npy or a text file: [k], float64.

    Raises:
      ValueError: it cannot be read, or holds what no time is.
    """
    try:
        found = np.atleast_1d(np.squeeze(array_files.load(path))).astype(np.float64)
    except ValueError as error:
        raise ValueError(f"{path} holds no seconds: {error}") from error
    if found.ndim != 1 or not found.size or not np.all(np.isfinite(found) & (found > 0)):
        raise ValueError(f"{path} is to hold seconds above 0, one after the other")
    return found


class NicQueues:
    """The queues at the hosts' NICs, one each, full duplex, at a switch that is never full.

    Models queue at the NIC that they leave by, and at the one that they come in by, in the order in
    which they get there; each carries one at a time in either direction, in bytes/bandwidth.
    What has begun to leave begins to come in at once, or waits at the switch. A latency is added to
    the end. Between workers of one host there is the latency alone.

    Where traffic of others shares the network, each NIC by turns has all of its bandwidth and what
    they leave of it, for exponentially distributed times.

    Args:
      workers: how many there are; the parameter server has a host of its own.
      network: its links between hosts, and how many workers share one.
      slow_link: the NIC of worker 0's host is slower by this factor.
      traffic_share: of the bandwidth, that others take while they do.
      traffic_seconds: the mean time that they take it for, or do not.
      seed: of the traffic.

    Attributes:
      sent: bytes that workers have sent.

    >>> from jaxdec.tools.runtime.network import Link
    >>> clock = Clock()
    >>> nics = NicQueues(4, Network(Link(bandwidth=10.0, latency=1.0), devices=2))
    >>> for one, other in ((0, 2), (1, 3)):  # over the same NICs
    ...     nics.exchange(clock, one, other, 100.0, lambda one=one: print(one, clock.now))
    >>> while clock.advance():
    ...     pass
    0 11.0
    1 21.0
    """

    def __init__(
        self,
        workers: int,
        network: Network,
        slow_link: float = 1.0,
        traffic_share: float = 0.0,
        traffic_seconds: float = 1.0,
        seed: int = 0,
    ):
        self._network, self._slow_link = network, slow_link
        self._hosts = -(-workers // network.devices)
        self.sent = 0.0
        self._share, self._traffic_seconds = traffic_share, traffic_seconds
        self._free: defaultdict[tuple[int, str], float] = defaultdict(float)
        self._rngs = [np.random.default_rng([seed, host, 1]) for host in range(self._hosts + 1)]
        # When the traffic of others begins or ends, by host; before the first there is none.
        self._switches: list[list[float]] = [[0.0] for _ in self._rngs]

    def send(
        self, clock: Clock, source: int, target: int, size: float, then: Callable[[], None]
    ) -> float:
        """Send a model; call `then` when it has arrived. Returns when it begins to leave."""
        self.sent += size
        link, devices = self._network.between, self._network.devices
        host, other, seconds = source // devices, target // devices, link.seconds(size)
        if host == other:
            clock.at(clock.now + link.latency, then)
            return clock.now
        begin = max(clock.now, self._free[host, "out"])
        left = self._free[host, "out"] = self._passed(host, begin, seconds)
        clock.at(begin, partial(self._receive, clock, other, seconds, left, then))
        return begin

    def exchange(
        self, clock: Clock, one: int, other: int, size: float, then: Callable[[], None]
    ) -> None:
        """Send two models, one in each direction; call `then` when both have arrived."""
        under_way = [one, other]

        def arrive() -> None:
            under_way.pop()
            if not under_way:
                then()

        self.send(clock, one, other, size, arrive)
        self.send(clock, other, one, size, arrive)

    def _receive(
        self, clock: Clock, host: int, seconds: float, left: float, then: Callable[[], None]
    ) -> None:
        begin = max(clock.now, self._free[host, "in"])
        self._free[host, "in"] = self._passed(host, begin, seconds)
        clock.at(max(left, self._free[host, "in"]) + self._network.between.latency, then)

    def all_reduce(self, now: float, workers: int, size: float) -> float:
        """The time at which an all-reduce has ended on the slowest NIC."""
        self.sent += 2 * (workers - 1) * size
        cost = self._network.sum_cost(workers, size)
        return max(self._passed(host, now, cost.busy) for host in range(self._hosts)) + cost.latency

    def _passed(self, host: int, begin: float, seconds: float) -> float:
        """The time at which a NIC has sent what takes it so many seconds if nothing slows it."""
        left = seconds * (self._slow_link if host == 0 else 1.0)
        if not self._share:
            return begin + left
        switches, now = self._switches[host], begin
        while True:
            while switches[-1] <= now:
                pause = self._rngs[host].exponential(self._traffic_seconds)
                switches.append(switches[-1] + float(pause))
            index = bisect.bisect_right(switches, now)
            speed = 1.0 if index % 2 else 1.0 - self._share
            if left <= (switches[index] - now) * speed:
                return now + left / speed
            left -= (switches[index] - now) * speed
            now = switches[index]
