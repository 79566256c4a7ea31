"""`Compute` and `Network` of version 0.1's clock, which took numbers in place of the two models."""

from jaxdec.tools.runtime import compute, network
from jaxdec.tools.simulator.clock import GradientTimes, NicQueues

INFINITE = float("inf")


class Compute(GradientTimes):
    """Gradient times, by their mean and their standard deviation / mean."""

    def __init__(self, workers, seconds=1.0, spread=0.0, measured=None, *args, **more):
        distribution = compute.Compute(seconds, spread)
        super().__init__(workers, distribution if measured is None else measured, *args, **more)


class Network(NicQueues):
    """Queues at NICs, by their latency and their bandwidth."""

    def __init__(self, workers, latency=0.0, bandwidth=INFINITE, workers_per_host=1, *args, **more):
        between, inside = (network.Link(rate, latency) for rate in (bandwidth, INFINITE))
        super().__init__(workers, network.Network(between, inside, workers_per_host), *args, **more)
