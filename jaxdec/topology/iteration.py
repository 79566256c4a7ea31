"""Iterative stability analysis for graphs that are too large for a dense eigendecomposition."""

import functools
from collections.abc import Callable

import numpy as np

from jaxdec.topology import blocks, spectrum
from jaxdec.topology.core import TOLERANCE, Topology

MANY = 128  # Above this node count, iteration is faster for graphs without rotational symmetry.
STEPS = 10_000  # The iteration limit, after which callers fall back to computing eigenvalues.

Step = Callable[[np.ndarray], np.ndarray]
Period = Callable[[np.ndarray], np.ndarray]


def is_faster(topology: Topology) -> bool:
    """Returns whether the spectral radius is found faster iteratively than from all eigenvalues.

    This holds for large graphs without rotational symmetry that are directed or time-varying.
    """
    if topology.outer is not None:
        return is_faster(topology.outer)
    if topology.n <= MANY or blocks.width(topology) <= MANY:
        return False
    return len(topology.distinct_phases) > 1 or not spectrum.is_symmetric(topology)


def on_disagreement(topology: Topology, step: Step) -> Period:
    """Returns a function that advances the nodes' deviations from the mean at zero gradient.

    One call runs the algorithm through the topology's whole sequence of mixing matrices.

    The function takes and returns arrays of shape [state variables, nodes, vectors]. The state
    variables are the parameters and optimizer buffers, and the last axis is a batch axis.

    Args:
      topology: The communication graph.
      step: Maps a mixing matrix W to the algorithm's block transition matrix. Each block must be a
        polynomial in W of degree at most two. Its coefficients are found by calling `step` three
        times.
    """
    at_zero, at_one, at_minus = step(np.array([0.0, 1.0, -1.0])[:, None, None])
    linear, quadratic = (at_one - at_minus) / 2, (at_one + at_minus) / 2 - at_zero
    coefficients = [at_zero, linear, quadratic] if quadratic.any() else [at_zero, linear]
    joined = np.concatenate(coefficients, axis=1)
    rounds = [_mixing(topology, phase) for phase in range(topology.period)]

    def period(X: np.ndarray) -> np.ndarray:
        for mix in rounds:
            powers = [X]
            for _ in coefficients[1:]:
                powers.append(mix(powers[-1]))
            X = np.einsum("ij,jnc->inc", joined, np.concatenate(powers))
            X -= X.mean(axis=1, keepdims=True)
        return X

    return period


def _mixing(topology: Topology, phase: int) -> Callable[[np.ndarray], np.ndarray]:
    """Returns a function that applies mixing matrix number `phase` to a stack of arrays.

    The arrays must have zero mean over nodes.
    """
    if topology.is_mean(phase):
        return np.zeros_like  # The input has zero mean.
    from scipy import sparse  # Slow to import.

    n = topology.n
    receiver, source, weight = blocks.edges(topology, phase)
    W = sparse.csr_array((weight, (receiver, source)), shape=(n, n))
    return lambda X: np.stack([W @ part for part in X])


def surely_decays(topology: Topology, step: Step) -> bool:
    """Returns True if a randomized test shows that differences between nodes decay to zero.

    False means that they grow, or decay too slowly to tell.

    Let M be the transition matrix of k periods. For a standard normal x, |M x| < 0.01 ‖M‖₂ has
    probability at most 1/125, and below 1e-16 for eight independent vectors. So if 100 |M x| < 1
    for all eight, then ‖M‖₂ < 1, and the spectral radius is at most ‖M‖₂^(1/k).

    `step` maps a mixing matrix to the transition matrix of the algorithm under test.
    """
    period = on_disagreement(topology, step)
    X = _start(topology, step, 8)
    for steps in range(topology.period, STEPS, topology.period):
        X = period(X)
        longest = float(np.sqrt(np.square(X).sum(axis=(0, 1)).max()))
        if 100 * longest < (1 - TOLERANCE) ** steps:
            return True
        if not longest < 1e12:
            return False
    return False


def radius(topology: Topology, step: Step) -> float | None:
    """Estimates the spectral radius per step by Arnoldi's method, or returns None if that fails.

    Power iteration provides the starting vector, because from a random one the method sometimes
    converges to an eigenvalue that is not the largest.

    `step` maps a mixing matrix to the transition matrix of the algorithm under test.
    """
    from scipy.sparse import linalg

    period = on_disagreement(topology, step)
    X = _start(topology, step, 1)
    for _ in range(max(10, 1600 // topology.period)):
        X = period(X)
        length = np.linalg.norm(X)
        if length < 1e-150:  # The nodes have reached the global average.
            return 0.0
        X /= length
    matrix = linalg.LinearOperator(
        (X.size, X.size), lambda x: period(x.reshape(X.shape)).ravel(), dtype=np.float64
    )
    find = functools.partial(linalg.eigs, matrix, 1, v0=X.ravel(), ncv=min(40, X.size))
    try:
        (found,) = find(maxiter=50, tol=1e-10, return_eigenvectors=False)
    except linalg.ArpackError:
        return None
    return float(abs(found) ** (1 / topology.period))


def _start(topology: Topology, step: Step, columns: int) -> np.ndarray:
    """Returns `columns` seeded random starting vectors for power iteration.

    They have zero mean over nodes, and the shape [state variables, nodes, columns]. The state
    variables are the parameters and optimizer buffers of the algorithm whose transition matrix
    `step` computes.
    """
    parts = len(step(np.zeros((1, 1))))
    X = np.random.default_rng(0).standard_normal((parts, topology.n, columns))
    return X - X.mean(axis=1, keepdims=True)
