"""Emulates an accelerator's compute time, and times steps on a limited link.

It changes the rate of eth0, so it only runs on a host of experiments/cluster/cluster.sh.
"""

import itertools
import json
import math
import os
import pathlib
import socket
import subprocess
import time
from collections.abc import Iterator
from typing import Any

SLEEP = 0.038  # Seconds per step at the recipe's batch size, on top of the real computation.
UNLIMITED = 1000  # Mbit/s.
COMPILING, REPEATS = 3, 3  # In stretches. One more follows each of the two parts.
MIN_STEPS = 48  # Of a stretch, at the recipe's batch size.


def rank() -> int:
    """Returns this host's index, after checking that it is an emulated host."""
    index = os.environ["OMPI_COMM_WORLD_RANK"]
    if socket.gethostname() != f"node{index}" or not os.path.exists("/run/netns/hosts.txt"):
        raise SystemExit("run this program with experiments/cluster/cluster.sh")
    return int(index)


def limit(mbit: float) -> None:
    """Sets the rate of this emulated host's link."""
    rank()  # Refuses to touch a real network interface.
    # The burst must be much smaller than a model, which would otherwise pass at once.
    shape = f"rate {mbit}mbit burst {64000 if mbit == UNLIMITED else 3200} limit 1000000"
    subprocess.run(f"tc qdisc replace dev eth0 root tbf {shape}".split(), check=True)


def bytes_sent() -> int:
    """Returns the counter of this host's network interface."""
    lines = pathlib.Path("/proc/self/net/dev").read_text().splitlines()
    return next(int(x.partition(":")[2].split()[8]) for x in lines if x.strip().startswith("eth0:"))


class Pacer:
    """An iterable that yields before each step, after sleeping for the emulated compute time.

    Args:
      mbit: The link's rate.
      every: The steps between two exchanges. A timed stretch holds a whole number of them.
      batch: The batch size relative to the recipe's.

    Attributes:
      steps: The steps that the run must have.
    """

    def __init__(self, mbit: float, every: int, batch: int = 1):
        self._mbit, self._batch = mbit, batch
        self._stretch = every * math.ceil(MIN_STEPS / every) if batch == 1 else every
        self.steps = (COMPILING + REPEATS + 2) * self._stretch
        self._seconds, self._sent = list[float](), 0.0

    def __iter__(self) -> Iterator[None]:
        yield from itertools.repeat(None, COMPILING * self._stretch)
        limit(self._mbit)
        yield from self._paced()
        before, steps = bytes_sent(), self._stretch * self._batch
        for _ in range(REPEATS):
            start = time.perf_counter()
            yield from self._paced()
            self._seconds.append((time.perf_counter() - start) / steps)
        self._sent = (bytes_sent() - before) / (REPEATS * steps)
        limit(UNLIMITED)
        yield from itertools.repeat(None)

    def _paced(self) -> Iterator[None]:
        for _ in range(self._stretch):
            time.sleep(SLEEP * self._batch)
            yield

    def record(self, **fields: Any) -> None:
        """Prints host 0's seconds and sent bytes per step at the recipe's batch size, as JSON."""
        if rank() == 0:
            print(json.dumps(fields | {"seconds": self._seconds, "sent": self._sent}), flush=True)
