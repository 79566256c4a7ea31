"""Chooses the outer learning rate η and momentum μ of local steps, and tests their stability.

Take a direction of a quadratic loss in which each local step multiplies the error by a < 1. With H
local steps and a delay of τ, a round with Nesterov's outer momentum is then linear
in the nodes' mean anchor z, momentum m and sent model s:

    d = z − s;  m ← μ m + d;  z ← z − η (d + μ m);  s ← a^H s + a^(H − τ) (z − s)

The last term is the correction, which arrives τ steps late. A loss has directions with any a, so
the outer optimizer is stable if this map contracts for all of them.
"""

import numpy as np

from jaxdec.algorithms.local_updates import SyncSchedule

COVERED = ("diloco", "fedavg", "local_sgd", "nesterov")  # The outer optimizers with this recursion.


def suggested(nodes: int, every: int, delay: int = 0) -> tuple[float, float]:
    """Returns η and μ for an exact average (`diloco`).

    The momentum grows with the group, whose mean update is less noisy, and falls with the delay.
    The values are stable for every delay. With a delay of up to H / 2, they stay stable if half of
    the peers' updates are stale, because peers limit their share of the mean to (1 − μ) / η. They
    are close to the best that experiments/worth found for 4 and 16 nodes with a short delay, also
    in 100 rounds of 30 steps, and are an extrapolation elsewhere.

    Args:
      nodes: The number of nodes.
      every: The number of local steps H.
      delay: The number of steps until an exchange takes effect, at most `every`.

    Raises:
      ValueError: If an argument is out of range.

    Examples:
      >>> suggested(4, every=16, delay=3), suggested(16, every=16, delay=16)
      ((1.0, 0.53), (1.0, 0.34))
    """
    SyncSchedule(every, delay)
    if nodes < 1:
        raise ValueError(f"{nodes=} must be at least 1")
    momentum = min(0.68, 1 - 0.65 / nodes**0.25) * (1 - (delay / every) ** 2 / 2)
    return 1.0, round(momentum, 2)


def growth(rate: float, momentum: float, every: int, delay: int = 0) -> float:
    """Returns the factor by which a round multiplies the error in the worst direction.

    Examples:
      >>> growth(1.0, 0.9, every=30) < 1 < growth(1.2, 0.9, every=30, delay=30)
      True
    """
    a = np.exp(-np.geomspace(1e-3 / every, 30, 300))
    whole, late = a**every, a ** (every - delay)
    step = np.empty((len(a), 3, 3))
    step[:, 0] = 1 - rate * (1 + momentum), -rate * momentum**2, rate * (1 + momentum)
    step[:, 1] = 1, momentum, -1
    step[:, 2] = late[:, np.newaxis] * step[:, 0]
    step[:, 2, 2] += whole - late
    return float(np.abs(np.linalg.eigvals(step)).max())


def instability(rate: float, momentum: float, every: int, delay: int = 0) -> str | None:
    """Explains why η and μ are unstable with this delay, or returns None if they are stable.

    Examples:
      >>> instability(0.7, 0.9, every=30, delay=30) is None
      True
    """

    def is_stable(rate: float) -> bool:
        return growth(rate, momentum, every, delay) < 1 + 1e-6

    if is_stable(rate):
        return None
    largest = next(x / 20 for x in range(40, -1, -1) if x / 20 < rate and is_stable(x / 20))
    return (
        f"outer.learning_rate={rate:g} with momentum {momentum:g} is unstable for "
        f"local_steps={every} and {delay=}: errors can grow by a factor of "
        f"{growth(rate, momentum, every, delay):.2f} per round; use a rate below {largest:g}"
    )
