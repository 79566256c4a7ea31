"""A lower bound on the time of a step, in closed form, to test the runtime model."""

import numpy as np
from scipy import special

from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.model import Work
from jaxdec.runtime_model.network import Network
from jaxdec.topology import Topology


def least_seconds(work: Work, network: Network, topology: Topology, overlap: str) -> float:
    """Returns a lower bound on the mean step time in seconds, ignoring latency.

    Let x be the mean gradient time, u the update time, and c a node's transfer time in one step.
    Below, mean(·) averages over the topology's mixing matrices. The bound depends on `overlap`,
    which says when transfers start:

    - "previous": max(x + u, mean(c)).
    - "step": mean(max(x, c)) + u.
    - "backward": mean(max(x + c/B, m + c)) + u.
    - "none": x + mean(c) + u.

    For "backward", the message is sent in B parts, and the first part is ready at time m.

    For "none", c is that of the least busy node. In the other cases, c is that of the busiest node.
    For "backward" and "none", a step with a global average waits for all nodes, so x in that step
    is the slowest node's gradient time. The bound is tight if gradient times are constant and all
    steps send the same amount.

    Args:
      work: one node's compute times and message size per step.
      network: the network between the nodes.
      topology: the communication topology.
      overlap: when transfers start: during the previous update ("previous"), with the gradient
        computation ("step"), during the backward pass ("backward"), or after it ("none").
    """
    phases = range(topology.period)
    busy = np.stack([each.busy for each in work.rounds(topology, network)])
    if overlap == "previous":
        return max(work.compute.mean + work.update, float(busy.mean(axis=0).max()))
    if overlap == "step":
        takes = np.maximum(work.compute.mean, busy)
        return float(takes.mean(axis=0).max()) + work.update
    slowest = slowest_seconds(work.compute, topology.n)
    x = np.array([[slowest if topology.is_mean(phase) else work.compute.mean] for phase in phases])
    match overlap:
        case "backward":
            made = work.forward + (1 - work.forward) / work.buckets
            takes = np.maximum(x + busy / work.buckets, made * x + busy)
        case _:  # the least busy node does not wait for other nodes to finish sending
            takes = x + busy.min(axis=1, keepdims=True)
    return float(takes.mean(axis=0).max()) + work.update


def slowest_seconds(compute: Compute, nodes: int) -> float:
    """Returns the expected time that the slowest of `nodes` nodes takes to compute a gradient.

    The expectation is computed by numerical integration.
    """
    if not compute.std:
        return compute.mean
    own, common = np.linspace(-8.0, 8.0, 2001), np.linspace(-8.0, 8.0, 101)
    # Probability masses of the largest independent component, and of the shared component.
    largest, shared = np.diff(special.ndtr(own) ** nodes), np.diff(special.ndtr(common))
    own, common = (own[1:] + own[:-1]) / 2, (common[1:] + common[:-1]) / 2
    rho = compute.correlation
    x = compute.seconds((1 - rho) ** 0.5 * own + rho**0.5 * common[:, np.newaxis])
    return float(shared @ x @ largest)
