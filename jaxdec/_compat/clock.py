"""The simulator's `Compute` and `Network` classes, with the constructors of earlier versions."""

from typing import Any

from jaxdec.engines.simulator.clock import GradientTimes, NicQueues
from jaxdec.runtime_model import compute, network

INFINITE = float("inf")
IN_A_ROW = 1  # The transfers per call in `jaxdec calibrate`.


class Compute(GradientTimes):
    """Samples gradient computation times with a given mean and relative standard deviation."""

    def __init__(
        self,
        workers: int,
        seconds: float = 1.0,
        spread: float = 0.0,
        measured: Any = None,
        *args: Any,
        **more: Any,
    ):
        distribution = compute.Compute(seconds, spread)
        super().__init__(workers, distribution if measured is None else measured, *args, **more)


class Network(NicQueues):
    """Simulates the queues of network interfaces with a given latency and bandwidth."""

    def __init__(
        self,
        workers: int,
        latency: float = 0.0,
        bandwidth: float = INFINITE,
        workers_per_host: int = 1,
        *args: Any,
        **more: Any,
    ):
        between, inside = (network.Link(rate, latency) for rate in (bandwidth, INFINITE))
        super().__init__(workers, network.Network(between, inside, workers_per_host), *args, **more)
