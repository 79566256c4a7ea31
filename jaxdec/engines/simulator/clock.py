"""A virtual clock, and timing models for gradients and network transfers."""

import bisect
import heapq
import itertools
import os
import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.network import Network
from jaxdec.topology import array_files

# A word for a unit of time other than seconds, also as the end of a name such as stepTimeMs.
_OTHER_UNIT = re.compile(
    r"((?<![^\W\d_])|(?<=[a-z])(?=[A-Z]))"
    r"(?i:[mnuµμ]s(ecs?)?|(milli|micro|nano)(s\w*)?|min(ute)?s?|hours?)(?![a-z])"
)

METHODS = ("ad_psgd", "allreduce", "dpsgd", "parameter_server", "wait_free")
SERVER = -1  # the worker index of the parameter server, which has its own host

# Named scenarios for comparing methods, as config overrides.
_RESNET = {"clock.model_bytes": 102.2e6, "clock.seconds": 0.2, "clock.spread": 0.1}
_SHARED = {"clock.traffic_share": 0.9, "clock.traffic_seconds": 5.0}
PRESETS: dict[str, dict[str, float]] = {
    **{f"slow_worker_{x}x": {"asynchronous.slow_factor": float(x)} for x in (2, 10, 100)},
    **{f"slow_link_{x}x": {"clock.slow_link": float(x)} for x in (2, 10, 100)},
    "shared_network": _RESNET | _SHARED | {"clock.latency": 1e-4, "clock.bandwidth": 1.25e9},
    "congested_server": _RESNET | {"clock.latency": 1e-4, "clock.bandwidth": 1.25e9},
}


class Clock:
    """An event queue that runs callbacks in order of virtual time.

    Callbacks with equal times run in the order in which they were added.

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
        """Schedules `act` to be called at the virtual time `seconds`."""
        heapq.heappush(self._queue, (seconds, next(self._count), act))

    def advance(self) -> bool:
        """Runs the next event. Returns False if there is none."""
        if not self._queue:
            return False
        self.now, _, act = heapq.heappop(self._queue)
        act()
        return True


class GradientTimes:
    """Samples the duration of each worker's successive gradient computations.

    Args:
      workers: the number of workers.
      compute: a distribution of times, or measured seconds that each worker cycles through from a
        different offset.
      slow_factor: the factor by which worker 0's compute times are multiplied.
      pause_probability: the probability that a worker pauses during a gradient computation.
      pause_seconds: the time that a pause adds. It is not multiplied by `slow_factor`.
      seed: the random seed.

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
        """Returns the duration of a worker's next gradient computation in seconds."""
        rng, (probability, pause) = self._rngs[worker], self._pause
        if isinstance(self._compute, Compute):
            seconds = float(self._compute.seconds(np.array(rng.standard_normal())))
        else:
            seconds = float(self._compute[self._offsets[worker] % len(self._compute)])
            self._offsets[worker] += 1
        seconds *= self._slow_factor if worker == 0 else 1.0
        return seconds + pause * bool(rng.random() < probability)


def read_gradient_times(path: str | os.PathLike[str]) -> np.ndarray:
    """Reads measured gradient times in seconds from a .npy or text file, as a float64 vector.

    Raises:
      ValueError: the file cannot be read, or is not a list of positive numbers.
    """
    try:
        values, _, heading = array_files.load(path)
    except ValueError as error:
        raise ValueError(f"cannot read gradient times from {path}: {error}") from error
    if unit := _OTHER_UNIT.search(heading):
        raise ValueError(
            f"{path} is headed {heading[:60]!r}, which names the unit {unit[0]!r}; convert the "
            "times to seconds, and head them 'seconds'"
        )
    found = np.atleast_1d(np.squeeze(values)).astype(np.float64)
    if found.ndim != 1 or not found.size or not np.all(np.isfinite(found) & (found > 0)):
        raise ValueError(f"{path} must hold one row or column of positive times in seconds")
    return found


class NicQueues:
    """Simulates one full-duplex NIC per host, connected by a non-blocking switch.

    Messages queue first-in first-out at the sender's NIC and at the receiver's. Each NIC carries
    one message per direction at a time. A message occupies the NIC for its size divided by the
    bandwidth. Reception starts as soon as sending does, if the receiver is idle, and the latency is
    added at the end. Messages within a host incur only the latency.

    Background traffic switches on and off at each NIC after exponentially distributed times.

    Args:
      workers: the number of workers. A parameter server, if used, runs on one extra host.
      network: the link between hosts, and the number of workers per host.
      slow_link: the slowdown of the NIC of worker 0's host.
      traffic_share: the fraction of the bandwidth that background traffic uses while it is on.
      traffic_seconds: the mean time for which background traffic stays on, or stays off.
      seed: the seed for background traffic.

    Attributes:
      sent: the total number of bytes sent.

    >>> from jaxdec.runtime_model.network import Link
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
        # The times at which background traffic toggles on each host. It starts switched off.
        self._switches: list[list[float]] = [[0.0] for _ in self._rngs]

    def send(
        self, clock: Clock, source: int, target: int, size: float, then: Callable[[], None]
    ) -> float:
        """Queues a message of `size` bytes from worker `source` to worker `target`.

        Calls `then` on arrival. Returns the time when sending starts.
        """
        self.sent += size
        link, devices = self._network.between, self._network.devices
        host, other, seconds = source // devices, target // devices, link.seconds(size)
        if host == other:
            clock.at(clock.now + link.latency, then)
            return clock.now
        begin = max(clock.now, self._free[host, "out"])
        left = self._free[host, "out"] = self._finish_time(host, begin, seconds)
        clock.at(begin, partial(self._receive, clock, other, seconds, left, then))
        return begin

    def exchange(
        self, clock: Clock, one: int, other: int, size: float, then: Callable[[], None]
    ) -> None:
        """Makes the workers `one` and `other` send each other a model of `size` bytes.

        Calls `then` when both models have arrived.
        """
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
        self._free[host, "in"] = self._finish_time(host, begin, seconds)
        clock.at(max(left, self._free[host, "in"]) + self._network.between.latency, then)

    def all_reduce(self, now: float, workers: int, size: float) -> float:
        """Returns when the slowest NIC finishes an all-reduce of `size` bytes begun at `now`."""
        self.sent += 2 * (workers - 1) * size
        cost = self._network.sum_cost(workers, size)
        return (
            max(self._finish_time(host, now, cost.busy) for host in range(self._hosts))
            + cost.latency
        )

    def _finish_time(self, host: int, begin: float, seconds: float) -> float:
        """Returns the end time of a transfer that starts at `begin` on the NIC of `host`.

        The transfer takes `seconds` at full speed, and longer on a slow link or with background
        traffic.
        """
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
