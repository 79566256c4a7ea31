"""Statistics of a simulated run: throughput, staleness, and the mean mixing matrix."""

import functools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from jaxdec._lazy import lazy_imports
from jaxdec.engines.simulator.ad_psgd import Applied

with lazy_imports():
    from scipy import sparse

_DENSE = 512  # Up to this many workers, computing all eigenvalues is fast.


class GradientStatistics:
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


def mean_mixing_matrix(pair_counts: Mapping[tuple[int, int], float], n: int) -> "sparse.csr_array":
    """Returns the mean mixing matrix over exchanges in which two workers average their models.

    An exchange between i and j has the matrix I − ½(e_i − e_j)(e_i − e_j)ᵀ, where e_i is the i-th
    unit vector. Without exchanges, the result is the identity.

    Args:
      pair_counts: the count or probability of exchanges between each pair of workers.
      n: the number of workers.

    >>> mean_mixing_matrix({(0, 1): 3}, 2).toarray().tolist()
    [[0.5, 0.5], [0.5, 0.5]]
    """
    counts, pairs = (
        np.array([*pair_counts.values()], float),
        np.array([*pair_counts], int).reshape(-1, 2),
    )
    shares = sparse.csr_array((counts / counts.sum(), tuple(pairs.T)), shape=(n, n))
    return sparse.csr_array(sparse.identity(n) - sparse.csgraph.laplacian(shares + shares.T) / 2)


def gap(matrix: "sparse.csr_array") -> float:
    """Returns the spectral gap of a symmetric mixing matrix: 1 − its second largest eigenvalue.

    >>> gap(mean_mixing_matrix({}, 4))
    0.0
    """
    n = matrix.shape[0]
    if n <= _DENSE:
        return float(1 - np.linalg.eigvalsh(matrix.toarray())[-2])
    if sparse.csgraph.connected_components(matrix)[0] > 1:
        return 0.0
    laplacian, start = sparse.csc_array(sparse.identity(n) - matrix), np.cos(np.arange(n) ** 2)
    # This moves the mean's eigenvalue from 0 to the top. Lanczos would be slow to find two.
    top = 2 * laplacian.diagonal().max()
    shifted = sparse.linalg.LinearOperator((n, n), lambda x: laplacian @ x + top * x.mean())
    eigsh = functools.partial(sparse.linalg.eigsh, v0=start, tol=1e-7, return_eigenvectors=False)
    try:
        return float(eigsh(shifted, 1, which="SA", ncv=64, maxiter=30)[0])
    except sparse.linalg.ArpackNoConvergence:  # Graphs that mix this slowly are quick to factorize.
        return float(eigsh(laplacian, 2, sigma=-(n**-4.0)).max())


def odds(asks: Mapping[int, tuple[int, ...]]) -> dict[tuple[int, int], float]:
    """Returns, for each pair of workers, the probability that the next exchange is between them.

    `asks` maps each worker that starts exchanges to its neighbours, from which it picks one
    uniformly at random. All workers in `asks` are assumed to be equally fast.

    >>> odds({0: (1, 2)})
    {(0, 1): 0.5, (0, 2): 0.5}
    """
    return {(i, j): 1 / (len(asks) * len(others)) for i, others in asks.items() for j in others}
