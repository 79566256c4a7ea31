"""Stability analysis, which iterates on graphs too large for a dense eigendecomposition."""

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from jaxdec.topology import blocks, spectrum
from jaxdec.topology.core import TOLERANCE, Topology

MANY = 128  # Above this node count, iteration is faster for graphs without rotational symmetry.
STEPS = 10_000  # The iteration limit, after which callers fall back to computing eigenvalues.

Step = Callable[[np.ndarray], np.ndarray]
Period = Callable[[np.ndarray], np.ndarray]


def is_faster(topology: Topology) -> bool:
    """Returns whether the spectral radius is found faster iteratively than from all eigenvalues.

    The graph must meet three conditions: it is large, it has no rotational symmetry, and it is
    either directed or time-varying.
    """
    if topology.outer is not None:
        return is_faster(topology.outer)
    if topology.n <= MANY or blocks.width(topology) <= MANY:
        return False
    return len(topology.distinct_phases) > 1 or not spectrum.is_symmetric(topology)


def radii(topology: Topology) -> Callable[[Step], float]:
    """Returns a function that computes `radius` or `exact_radius`, whichever is faster."""
    modes = functools.cache(lambda: spectrum.disagreement(topology))
    iterates = is_faster(topology)

    def of_step(step: Step) -> float:
        found = radius(topology, step) if iterates else None
        return exact_radius(step, modes()) if found is None else found

    return of_step


def exact_radius(step: Step, modes: Sequence[np.ndarray]) -> float:
    """Returns the factor by which an algorithm scales differences between nodes per step.

    This is the spectral radius per step. `step` maps mixing matrices to the algorithm's transition
    matrices.

    `modes` comes from `spectrum.disagreement`, which restricts the mixing matrices to vectors with
    zero mean over nodes, and then block-diagonalizes them. Each array in `modes` holds blocks of
    one size b, and has the shape [blocks, steps, b, b].
    """
    largest = 0.0
    for matrices in modes:
        product = spectrum.product(step(matrices))
        if product.size:
            found = float(np.abs(np.linalg.eigvals(product)).max())
            largest = max(largest, found ** (1 / matrices.shape[1]))
    return largest


def on_disagreement(topology: Topology, step: Step) -> Period:
    """Returns a function that computes how the differences between nodes evolve over one period.

    A period is one pass through the topology's sequence of mixing matrices. The function runs an
    algorithm with zero gradients on each node's deviation from the mean over nodes.

    The function takes and returns arrays of shape [state variables, nodes, vectors]. The state
    variables are the parameters and optimizer buffers, and the last axis is a batch axis.

    Args:
      topology: The communication graph.
      step: Maps a mixing matrix W to the algorithm's block transition matrix. Each block must be a
        polynomial in W of degree at most two. The coefficients are found by evaluating `step` at 0,
        1 and −1.
    """
    return _through([_mixing(topology, phase) for phase in range(topology.period)], step)


def _through(rounds: Sequence[Callable[[np.ndarray], np.ndarray]], step: Step) -> Period:
    at_zero, at_one, at_minus = step(np.array([0.0, 1.0, -1.0])[:, None, None])
    linear, quadratic = (at_one - at_minus) / 2, (at_one + at_minus) / 2 - at_zero
    coefficients = [at_zero, linear, quadratic] if quadratic.any() else [at_zero, linear]
    joined = np.concatenate(coefficients, axis=1)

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
    """Returns a function that multiplies its input by the mixing matrix of step `phase`.

    The input has the shape [state variables, nodes, vectors], and must have zero mean over nodes.
    """
    if topology.is_mean(phase):
        return np.zeros_like  # The input has zero mean.
    from scipy import sparse  # Slow to import.

    n = topology.n
    receiver, source, weight = blocks.edges(topology, phase)
    W = sparse.csr_array((weight, (receiver, source)), shape=(n, n))
    return _times(W)


def _times(W: Any) -> Callable[[np.ndarray], np.ndarray]:
    return lambda X: np.stack([W @ part for part in X])


def late_growth(matrices: Iterable[Any], topology: Topology, step: Step) -> float:
    """Returns the factor by which differences between nodes grow in the last half of some rounds.

    `matrices` are the mixing matrices, with None for a global average. The rounds end early once
    the differences have vanished or exploded.
    """
    X, lengths = _start(topology, step, 1), []
    for W in matrices:
        X = _through([np.zeros_like if W is None else _times(W)], step)(X)
        lengths.append(float(np.linalg.norm(X)))
        if not 1e-8 < lengths[-1] < 1e12:
            break
    return lengths[-1] and lengths[-1] / lengths[len(lengths) // 2]


def surely_decays(topology: Topology, step: Step) -> bool:
    """Returns True if a randomized test shows that differences between nodes decay to zero.

    False means that they grow, or decay too slowly to tell.

    Let M be the matrix that advances these differences by k passes through the topology's mixing
    matrices. The test draws eight independent standard normal vectors x, and succeeds if all have
    |M x| < 0.01. If ‖M‖₂ ≥ 1, one vector does so with probability at most 1/125, and all eight with
    probability below 1e-16. Success therefore indicates that ‖M‖₂ < 1. The spectral radius of one
    pass is at most ‖M‖₂^(1/k), so it is below one too.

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
    """Estimates the factor by which differences between nodes grow or shrink per training step.

    The factor is a spectral radius, found by Arnoldi's method. Returns None if that method fails.
    Power iteration provides the starting vector. From a random vector, Arnoldi's method sometimes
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
    variables are an algorithm's parameters and optimizer buffers. `step` maps a mixing matrix to
    that algorithm's transition matrix, and is used only to count the state variables.
    """
    parts = len(step(np.zeros((1, 1))))
    X = np.random.default_rng(0).standard_normal((parts, topology.n, columns))
    return X - X.mean(axis=1, keepdims=True)
