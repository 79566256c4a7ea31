"""Estimates AD-PSGD's step time for `jaxdec plan`, by event simulation."""

import warnings
from typing import NamedTuple

import numpy as np

from jaxdec.engines.simulator.ad_psgd import AdPsgd, Cluster, TimingOnlyReplica, no_gradient
from jaxdec.engines.simulator.clock import GradientTimes, NicQueues
from jaxdec.engines.simulator.statistics import gap, mean_mixing_matrix
from jaxdec.runtime_model.model import Work
from jaxdec.runtime_model.network import Network
from jaxdec.topology import Topology
from jaxdec.topology import pairs as graph


class StepCost(NamedTuple):
    """The cost of one AD-PSGD step, defined as one gradient update per worker on average.

    Attributes:
      seconds: the time per step.
      sent: the bytes sent per worker and step.
      left: the factor by which one step shrinks the root-mean-square consensus distance.
      averages: the pairwise averages per worker and step.
    """

    seconds: float
    sent: float
    left: float
    averages: float


def pace(
    work: Work, network: Network, topology: Topology, *, mode: str = "delta", steps: int = 100
) -> StepCost:
    """Simulates AD-PSGD on a virtual clock, and returns its cost per step.

    A step is one gradient update per node on average. In the example, a gradient takes 1 second and
    a message 0.1 seconds. The two overlap, so a step takes 1 second.

    Args:
      work: one node's compute times and message size per step. Gradient times are sampled
        independently.
      network: the network between the nodes.
      topology: a bipartite topology, whose neighbours average in pairs.
      mode: the config's `asynchronous.mode`.
      steps: the number of gradients per node.

    Raises:
      ValueError: the topology has odd cycles.

    >>> import jaxdec
    >>> from jaxdec.runtime_model.compute import Compute
    >>> from jaxdec.runtime_model.network import Link
    >>> work, network = Work(Compute(1.0), size=1.0), Network(Link(bandwidth=10.0))
    >>> round(pace(work, network, jaxdec.topology.complete_bipartite(4)).seconds, 2)
    1.0
    """
    n = topology.n
    z = np.random.default_rng(0).standard_normal(n * steps)
    times = GradientTimes(n, work.compute.seconds(z) + work.update)
    cluster = Cluster(n, times, NicQueues(n, network), work.wire * work.size)
    asks = graph.pairs(topology).asks
    replicas = [TimingOnlyReplica() for _ in range(n)]
    events = AdPsgd(cluster, replicas, no_gradient, n * steps, asks, mode)
    with warnings.catch_warnings():  # No worker runs here. The result has the rate.
        warnings.filterwarnings("ignore", "the workers average their models only")
        *_, last = events
    # Each pairwise average is a projection (W² = W), so the mean matrix also gives the contraction
    # of squared distances.
    exchanges = events.exchanges / steps
    left = (1 - gap(mean_mixing_matrix(events.pair_counts, n))) ** (exchanges / 2)
    return StepCost(
        last.seconds / steps, cluster.network.sent / steps / n, float(left), 2 * exchanges / n
    )
