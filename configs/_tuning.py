"""How the papers' sweeps choose a learning rate, in the same way for every method."""

from collections.abc import Callable, Sequence
from typing import Any

RATE = "algorithm.learning_rate"
VALIDATION = {"data.validation_split": 0.1, "seed": 0}
REPORTED_SEEDS = (1, 2, 3)


def doubling(lowest: float, count: int) -> list[float]:
    """Returns a grid of rates, each twice the one before."""
    return [lowest * 2**i for i in range(count)]


def add_tuned(add: Callable[..., None], rates: Sequence[float], *variant: str, **run: Any) -> None:
    """Adds a run on a validation split at each rate, and three other seeds on the test set.

    The sweep trains those seeds only at the rate that wins on the validation split.
    """
    for rate in rates:
        add(*variant, **run, **{RATE: rate}, **VALIDATION)
        for seed in REPORTED_SEEDS:
            add(*variant, **run, **{RATE: rate}, seed=seed)
