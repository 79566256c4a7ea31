"""The configurations that are measured on the emulated cluster."""

import dataclasses
from typing import Any

import numpy as np
from ml_collections import ConfigDict
from scipy import special

from configs import default
from jaxdec.runtime_model.compute import Compute

WARM, STEPS = 4, 12  # Warm-up steps and timed steps.
CALIBRATED_ON = (4, 8)  # hosts
ADAM = {"algorithm.name": "decentralized_adamw"}
METHODS: dict[str, dict[str, Any]] = {
    "all-reduce": {"algorithm.name": "allreduce", "algorithm.optimizer": "adamw"},
    "complete": ADAM | {"topology.name": "complete"},
    "ring": ADAM | {"topology.name": "ring"},
    "one-peer exponential": ADAM | {"topology.name": "one_peer_exponential"},
    "alternating exponential ring": ADAM | {"topology.name": "alternating_exponential_ring"},
}
OTHERS: dict[str, dict[str, Any]] = {
    "one-peer ring": ADAM | {"topology.name": "one_peer_ring"},
    "pairs": ADAM | {"topology.name": "one_peer_exponential", "topology.symmetric": True},
    "symmetric exponential": ADAM | {"topology.name": "symmetric_exponential"},
}


@dataclasses.dataclass(frozen=True)
class Cell:
    """The configuration of one measurement.

    Attributes:
      part: The section of the study.
      hosts: The number of emulated hosts, with one node each.
      method: A key of `METHODS` or `OTHERS`.
      rate: Each host's outgoing bandwidth in Mbit/s.
      seconds: The mean duration of a gradient, which is emulated by sleeping.
      spread: The coefficient of variation of that duration, which is lognormal.
      width: The width of the model's layers.
      layers: The number of layers.
      inside: The bandwidth between hosts 2i and 2i + 1 in Mbit/s, if it differs from `rate`.
      overlaps: Whether communication overlaps with the gradient computation.
      turn: The index of a repeated measurement.
    """

    part: str
    hosts: int
    method: str
    rate: int
    seconds: float = 0.25
    spread: float = 0.05
    width: int = 512
    layers: int = 5
    inside: int | None = None
    overlaps: bool = True
    turn: int = 0

    def config(self) -> ConfigDict:
        """Returns the run's config, with a batch whose compute time is negligible."""
        config = default.get_config()
        config.nodes, config.batch_size, config.engine = self.hosts, 8 * self.hosts, "host"
        config.steps = WARM + STEPS
        config.model.hidden = (self.width,) * self.layers
        config.update_from_flattened_dict((METHODS | OTHERS)[self.method])
        return config

    @property
    def compute(self) -> Compute:
        """The gradient times, which are `STEPS` quantiles of a lognormal distribution."""
        places = (np.arange(STEPS) + 0.5) / STEPS
        samples = Compute(self.seconds, self.spread).seconds(special.ndtri(places))
        std = float(samples.std() / samples.mean())
        return Compute(float(samples.mean()), std, "empirical", samples=tuple(samples.tolist()))

    def draws(self, host: int) -> np.ndarray:
        """Returns a host's gradient time for each step, which is the same for all methods.

        The timed steps are a permutation of the quantiles, so no host is slower on average.
        """
        order = np.random.default_rng([host, 17]).permutation(STEPS)
        return np.array(self.compute.samples)[np.concatenate([order[-WARM:], order])]


def matrix() -> list[Cell]:
    """Returns the main grid of host counts, bandwidths, timing variations and methods."""
    return [
        Cell("matrix", hosts, method, rate, spread=spread)
        for hosts in (4, 8)
        for rate in (75, 150, 600)
        for spread in (0.05, 0.4)
        for method in METHODS
    ]


def held_out() -> list[Cell]:
    """Returns three repeats with a model, host count and bandwidths not used for calibration."""
    methods = ["all-reduce", "complete", "ring", "one-peer exponential", "one-peer ring"]
    return [
        Cell("held out", 6, method, rate, seconds=0.3, spread=0.15, width=640, layers=4, turn=turn)
        for rate in (110, 400)
        for turn in range(3)
        for method in methods
    ]


# Each entry is (overlap, bandwidth within pairs of hosts, variation of gradient times).
FACTORS = {
    "none": (False, None, 0.0),
    "overlap": (True, None, 0.0),
    "fast local links": (False, 2000, 0.0),
    "varying gradient times": (False, None, 0.4),
    "all three": (True, 2000, 0.4),
}


def ablation() -> dict[str, tuple[Cell, Cell]]:
    """Returns an all-reduce cell and a pairwise gossip cell for each entry of `FACTORS`."""
    return {
        name: (
            Cell("ablation", 4, "all-reduce", 150, spread=spread, inside=inside),
            Cell("ablation", 4, "pairs", 150, spread=spread, inside=inside, overlaps=overlaps),
        )
        for name, (overlaps, inside, spread) in FACTORS.items()
    }


def crossovers() -> dict[str, tuple[Cell, Cell]]:
    """Returns pairs of an all-reduce cell and a gossip cell that sends more bytes."""
    on_four = Cell("crossover", 4, "all-reduce", 60, seconds=0.1)
    on_six = held_out()[0]
    return {
        "ring": (on_four, dataclasses.replace(on_four, method="ring")),
        "symmetric exponential": (
            on_six,
            dataclasses.replace(on_six, part="crossover", method="symmetric exponential"),
        ),
    }


def every() -> list[Cell]:
    """Returns all distinct cells."""
    pairs = [*ablation().values(), *crossovers().values()]
    found = [*matrix(), *held_out(), *(cell for pair in pairs for cell in pair)]
    return list(dict.fromkeys(found))
