"""Statistics of a simulated run: throughput, staleness, and the mean mixing matrix."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from jaxdec.engines.simulator.ad_psgd import Applied


class Throughput:
    """Accumulates throughput and staleness statistics over applied gradients.

    Args:
      workers: the number of workers.
    """

    def __init__(self, workers: int):
        self._counts = np.zeros(workers, int)
        self._staleness = np.zeros((2, 2), int)  # [sum, max] × [staleness, own staleness]
        self.seconds = 0.0  # the virtual time of the latest gradient

    @property
    def gradients(self) -> int:
        """The total number of gradients that the workers have applied so far."""
        return int(self._counts.sum())

    def add(self, *gradients: Applied) -> None:
        workers, seconds, *staleness, _ = zip(*gradients, strict=True)
        np.add.at(self._counts, list(workers), 1)
        self.seconds = max(self.seconds, *seconds)
        self._staleness[0] += list(map(sum, staleness))
        self._staleness[1] = np.maximum(self._staleness[1], list(map(max, staleness)))

    def steps(self, events: Iterable[Applied]) -> Iterator[list[Applied]]:
        """Adds the gradients of a simulation, and yields those of each step.

        One step is n gradients, regardless of which workers computed them.
        """
        step = []
        for applied in events:
            step.append(applied)
            if len(step) == len(self._counts):
                self.add(*step)
                yield step
                step = []

    @property
    def shares(self) -> list[float]:
        """Each worker's fraction of the gradients so far."""
        return (self._counts / self.gradients).tolist()

    def summary(self, exchanges: int | None = None) -> dict[str, Any]:
        """Returns the elapsed virtual time, the gradients per second, and the staleness so far.

        `exchanges` is the number of pairwise averages, if the method makes such.
        """
        means = (self._staleness[0] / self.gradients).tolist()
        most = self._staleness[1].tolist()
        found = {
            "virtual_seconds": self.seconds,
            "gradients_per_virtual_second": self.gradients / self.seconds,
            "gradients_per_virtual_second_workers": (self._counts / self.seconds).tolist(),
            "gradient_share_workers": self.shares,
            "staleness_mean": means[0],
            "staleness_max": most[0],
        }
        if exchanges is None:
            return found
        return found | {
            "averages_per_step": 2 * exchanges / self.gradients,
            "own_staleness_mean": means[1],
            "own_staleness_max": most[1],
        }


def mixing(meetings: np.ndarray) -> np.ndarray:
    """Returns the mean mixing matrix over exchanges in which two workers average their models.

    An exchange between i and j has the matrix I − ½(e_i − e_j)(e_i − e_j)ᵀ, where e_i is the i-th
    unit vector.

    Args:
      meetings: the count or probability of exchanges between i and j; symmetric, [n, n].

    Returns:
      A float64 matrix [n, n], which is the identity if there were no exchanges.

    >>> mixing(np.array([[0, 3], [3, 0]]))
    array([[0.5, 0.5],
           [0.5, 0.5]])
    """
    shares = meetings / max(meetings.sum() / 2, np.finfo(float).tiny)
    laplacian = np.diag(shares.sum(axis=1)) - shares
    return np.eye(len(meetings)) - laplacian / 2


def gap(matrix: np.ndarray) -> float:
    """Returns the spectral gap of a symmetric mixing matrix: 1 − its second largest eigenvalue.

    >>> gap(np.eye(4))
    0.0
    """
    return float(1 - np.linalg.eigvalsh(matrix)[-2])


def odds(asks: Mapping[int, tuple[int, ...]], workers: int) -> np.ndarray:
    """Returns, for each pair of workers, the probability that the next exchange is between them.

    In an exchange, two workers average their models. `asks` maps each worker that starts exchanges
    to its neighbours, from which it picks one uniformly at random. All workers in `asks` are
    assumed to be equally fast.

    The result P is a symmetric matrix. Let L be the Laplacian of the graph with edge weights P. The
    spectral gap of the mean mixing matrix, `mixing(P)`, is half the second smallest eigenvalue of
    L.

    >>> odds({0: (1, 2)}, 3).tolist()
    [[0.0, 0.5, 0.5], [0.5, 0.0, 0.0], [0.5, 0.0, 0.0]]
    """
    found = np.zeros((workers, workers))
    for i, others in asks.items():
        for j in others:
            found[i, j] += 1 / (len(asks) * len(others))
    return found + found.T
