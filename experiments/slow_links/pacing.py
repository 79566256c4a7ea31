"""Emulates an accelerator's compute time, and times one run at several link rates.

It changes the rate of eth0, so it only runs on a host of experiments/cluster/cluster.sh.
"""

import itertools
import json
import os
import socket
import subprocess
import time
from collections.abc import Iterator

SLEEP = 0.016  # seconds per step at the recipe's batch size, on top of the real computation
UNLIMITED, RATES = 1000, (10, 1)  # Mbit/s


def rank() -> int:
    """Returns this host's index, after checking that it is an emulated host."""
    index = os.environ["OMPI_COMM_WORLD_RANK"]
    if socket.gethostname() != f"node{index}" or not os.path.exists("/run/netns/hosts.txt"):
        raise SystemExit("run this program with experiments/cluster/cluster.sh")
    return int(index)


def _limit(mbit: int) -> None:
    # The burst must be much smaller than a model, which would otherwise pass at once.
    shape = f"rate {mbit}mbit burst {64000 if mbit == UNLIMITED else 3200} limit 1000000"
    subprocess.run(f"tc qdisc replace dev eth0 root tbf {shape}".split(), check=True)


def paced(
    seconds: dict[int, list[float]], unit: int, batch: int = 1, speedup: int = 1
) -> Iterator[None]:
    """Yields before each step, and fills `seconds` with the step times at each rate.

    Args:
      seconds: receives {Mbit/s: the duration of each timed step}.
      unit: a number of steps. Four units compile. At each rate, two settle and four are timed.
      batch: the batch size relative to the recipe's.
      speedup: multiplies the limited rates, to emulate a smaller wire format.
    """
    rank()
    yield from itertools.repeat(None, 4 * unit)
    for mbit in (UNLIMITED, *RATES):
        _limit(min(UNLIMITED, mbit * speedup))
        times = []
        for _ in range(6 * unit + 1):
            times.append(time.perf_counter())
            time.sleep(SLEEP * batch)
            yield
        seconds[mbit] = [b - a for a, b in itertools.pairwise(times[2 * unit :])]
    _limit(UNLIMITED)
    yield from itertools.repeat(None)


def record(method: str, seconds: dict[int, list[float]], **more: float) -> None:
    """Prints host 0's mean step times as a line of JSON."""
    if rank() == 0:
        means = {mbit: sum(times) / len(times) for mbit, times in seconds.items()}
        median = sorted(seconds[UNLIMITED])[len(seconds[UNLIMITED]) // 2]
        print(
            json.dumps({"method": method, "seconds": means, "median": median, **more}), flush=True
        )
