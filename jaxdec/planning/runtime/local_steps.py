"""Predicts the step time when nodes take several local steps between exchanges."""

import numpy as np

from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.runtime_model.model import Work
from jaxdec.runtime_model.network import Free, Network
from jaxdec.topology import Topology

CYCLES = 6  # passes through the topology's rounds, of which the first two are not counted


def step_seconds(
    work: Work,
    network: Network,
    topology: Topology,
    overlap: str,
    sync: SyncSchedule,
    *,
    draws: int = 40,
) -> np.ndarray:
    """Simulates training with local steps `draws` times, and returns `draws` mean step times.

    An exchange is a synchronization of the nodes' parameters. If the model is exchanged in several
    parts, they are assumed to have equal sizes. Applying the received values takes no time.
    Consecutive steps without communication are not sampled one by one. Their total time is one
    random sample with the mean and variance of their sum.

    Args:
      work: one node's compute times and message size.
      network: the network between the nodes.
      topology: the topology. Successive exchanges use successive mixing matrices.
      overlap: how many training steps run while a transfer is in progress. Received values are
        applied `sync.delay` steps after the exchange starts. "previous" overlaps the transfer with
        all of these steps, "step" with only the last one, and any other value with none.
      sync: the schedule of the exchanges.
      draws: the number of Monte Carlo runs.
    """
    overlapped = {"previous": sync.delay, "step": min(sync.delay, 1)}.get(overlap, 0)
    rounds = work.rounds(topology, network, sync.fragments)
    cycle = sync.every * topology.period
    starts = {
        i * sync.every + offset + 1: rounds[i % len(rounds)]
        for i in range(CYCLES * topology.period)
        for offset in sync.offsets
    }
    events = sorted({*starts, *(step + overlapped for step in starts)})
    samples = work.compute.draw(len(events), topology.n, draws)
    now, mean = np.zeros((topology.n, draws)), work.compute.mean
    free: Free = {}
    arrivals: dict[int, np.ndarray] = {}  # by the step that waits for them
    times = {}
    for step, count, x in zip(events, np.diff(events, prepend=0), samples, strict=True):
        now = now + count * (mean + work.update) + count**0.5 * (x - mean)
        now = np.maximum(now, arrivals.pop(step, now))
        if step in starts:
            arrivals[step + overlapped] = starts[step].transfer(now, free)
            now = np.maximum(now, arrivals.pop(step, now))
        times[step] = now.mean(axis=0)
    return (times[CYCLES * cycle] - times[2 * cycle]) / ((CYCLES - 2) * cycle)
