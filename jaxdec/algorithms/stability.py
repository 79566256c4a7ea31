"""Computes whether differences between nodes grow under an algorithm's transition matrices."""

from collections.abc import Callable

from jaxdec.algorithms.blocks import is_traced
from jaxdec.algorithms.linear import Step
from jaxdec.gossip import Gossip
from jaxdec.gossip.gossip import ALLOW
from jaxdec.topology import Topology, iteration
from jaxdec.topology.core import TOLERANCE

# A radius of exactly one, as on a disconnected graph, is computed with an error below this margin.
_GROWS = 1 + 1e-6


def check(name: str, gossip: Gossip, step: Step, momentum: float, mu: float = 0.0) -> None:
    """Raises ValueError if the algorithm, whose transition matrix is `step`, drives nodes apart.

    Traced coefficients cannot be checked.
    """
    topology = gossip.topology
    if not gossip.checks_stability or is_traced(momentum) or is_traced(mu) or topology.n == 1:
        return
    radius = radii(step, topology, float(mu))
    if (growth := radius(float(momentum))) > _GROWS:
        largest = int(100 * largest_stable(radius)) / 100
        lower = f"a momentum up to {largest:g}, or " if 0 < largest < momentum else ""
        raise ValueError(
            f"{name} with momentum={momentum:g} is unstable on {topology.name}: differences "
            f"between nodes grow by a factor of {growth:.4f} per step; use {lower}a lazy ring; "
            f"{ALLOW}"
        )


def bind_momentum(step: Step, beta: float, mu: float | None) -> iteration.Step:
    """Returns the function `W -> step(W, beta, mu)`, where W is a mixing matrix.

    `step` returns an algorithm's transition matrix, which maps the current parameters and optimizer
    state to the next ones. `beta` is the momentum coefficient. `mu` is the decay rate of
    quasi-global momentum, and defaults to `beta`.
    """
    return lambda W: step(W, beta, beta if mu is None else mu)


def radii(step: Step, topology: Topology, mu: float | None) -> Callable[[float], float]:
    """Returns a function from the momentum coefficient to the algorithm's spectral radius.

    `step(W, beta, mu)` returns the algorithm's transition matrix for a mixing matrix W and momentum
    `beta`. `mu` is the decay rate of quasi-global momentum, and defaults to `beta`.
    """
    radius = iteration.radii(topology)
    return lambda beta: radius(bind_momentum(step, beta, mu))


def largest_stable(radius: Callable[[float], float]) -> float:
    """Returns the largest momentum whose `radius` is below one, to within 0.001."""
    low, high = 0.0, 1.0
    while high - low > 1e-3:
        beta = (low + high) / 2
        low, high = (beta, high) if radius(beta) < 1 - TOLERANCE else (low, beta)
    return low
