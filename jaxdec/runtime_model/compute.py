"""The distribution of gradient computation times, for `jaxdec plan` and `jaxdec simulate`."""

import dataclasses
from collections.abc import Iterator

import numpy as np

DISTRIBUTIONS = ("lognormal", "normal", "exponential", "empirical")


@dataclasses.dataclass(frozen=True)
class Compute:
    """The distribution of the time to compute a gradient.

    A time is sampled by drawing a standard normal z and transforming it. Let m be `mean`, and let Φ
    be the standard normal CDF. `std` is relative to the mean, so the standard deviation in seconds
    is s = m · std. Depending on `distribution`, the time is:

    - "lognormal": m exp(σz − σ²/2), where exp(σ²) = 1 + std².
    - "normal": max(0, m + s z).
    - "exponential": m − s − s log Φ(−z), a shifted exponential.
    - "empirical": the Φ(z)-quantile of `samples`, shifted and scaled to mean m and standard
      deviation s.

    >>> Compute(mean=2.0).seconds(np.array([-1.0, 0.0, 1.0])).tolist()
    [2.0, 2.0, 2.0]
    >>> measured = Compute(2.0, 0.5, "empirical", samples=(1.0, 3.0))
    >>> measured.seconds(np.array([-1.0, 0.5])).tolist()
    [1.0, 3.0]

    Attributes:
      mean: the mean time in seconds. A profile with a `device` may leave it out.
      std: the standard deviation as a fraction of the mean; 0 gives a constant time.
      distribution: one of `DISTRIBUTIONS`.
      correlation: the correlation of z between any two nodes; with 1, all take the same time.
      samples: measured times in seconds, for "empirical".
      source: where `mean` comes from, in words.
    """

    mean: float = 0.0
    std: float = 0.0
    distribution: str = "lognormal"
    correlation: float = 0.0
    samples: tuple[float, ...] = ()
    source: str = "from the profile"

    def seconds(self, z: np.ndarray) -> np.ndarray:
        """Maps standard normal samples of any shape to times in seconds."""
        m, s = self.mean, self.mean * self.std
        if not s:
            return np.full(z.shape, m)
        match self.distribution:
            case "lognormal":
                variance = np.log1p(self.std**2)
                return m * np.exp(variance**0.5 * z - variance / 2)
            case "normal":
                return np.maximum(m + s * z, 0.0)
        from scipy import special  # Slow to import.

        if self.distribution == "exponential":
            return m - s - s * special.log_ndtr(-z)
        found = np.sort(self.samples)
        found = np.maximum(m + (found - found.mean()) * (s / found.std()), 0.0)
        places = (special.ndtr(z) * len(found)).astype(int)
        return found[np.minimum(places, len(found) - 1)]

    def draw(self, steps: int, nodes: int, draws: int, seed: int = 0) -> Iterator[np.ndarray]:
        """Yields sampled gradient times for each step, with shape [nodes, draws].

        `draws` is the number of independent Monte Carlo runs.
        """
        rng = np.random.default_rng(seed)
        own, shared = (1 - self.correlation) ** 0.5, self.correlation**0.5
        for _ in range(steps):
            z = rng.standard_normal((nodes, draws))
            if shared:
                z = own * z + shared * rng.standard_normal(draws)
            yield self.seconds(z)
