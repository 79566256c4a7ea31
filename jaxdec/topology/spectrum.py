"""Computes eigenvalues and norms of mixing matrices, using symmetry to handle large graphs."""

import functools

import numpy as np

from jaxdec.topology import blocks
from jaxdec.topology.core import TOLERANCE, Topology

# The largest block size (see `blocks.width`) for which norms use dense matrices.
DENSE = 1024
LARGEST = 4096  # The largest block size for computing eigenvalues. Larger ones would take hours.


def norm(topology: Topology) -> float:
    """Returns how far one period of gossip is from a global average, in the spectral norm.

    This is ‖W_{p−1} … W_0 − 11ᵀ/n‖₂, where W_0, …, W_{p−1} are the mixing matrices of the n nodes.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.topology.spectrum import norm
      >>> round(norm(jaxdec.topology.ring(6400)), 9)
      0.999999679
    """
    if topology.outer is not None:  # The replicas within a host are equal after every round.
        return norm(topology.outer)
    width = blocks.width(topology)
    # Blocks that hold half of the nodes or more save little.
    if width > (DENSE if 2 * width < topology.n else DENSE // 8):
        return _lanczos_norm(topology)
    found = product(blocks.blocks(topology, width))
    found[0] -= 1 / found.shape[-1]  # Subtract the global average.
    return float(np.linalg.norm(found, 2, axis=(-2, -1)).max())


def disagreement(topology: Topology) -> list[np.ndarray]:
    """Returns the mixing matrices restricted to vectors with zero mean over nodes.

    The matrices are block-diagonalized. The result is a list of arrays, each of which stacks
    diagonal blocks of one size b. An array has the shape [blocks, period, b, b], where `period` is
    the number of steps after which the matrices repeat.

    Raises:
      ValueError: If the graph is too large and has no rotational symmetry.
    """
    if topology.outer is not None:
        # Differences within a host vanish in one round, so their eigenvalue is zero.
        inside = np.zeros((min(topology.local - 1, 1), 1, 1, 1))
        return [*disagreement(topology.outer), inside]
    width = blocks.width(topology)
    if width > LARGEST:
        raise ValueError(
            f"{topology.name} has {topology.n} nodes, but a graph without rotational symmetry "
            f"can only be analysed up to {LARGEST}; use fewer nodes, or ring, torus or "
            "one_peer_exponential"
        )
    matrices = blocks.blocks(topology, width)
    if len(topology.distinct_phases) == 1 and is_symmetric(topology):
        # Drop the eigenvalue 1, which belongs to the mean.
        eigenvalues = np.sort(np.linalg.eigvalsh(matrices[:, 0]), axis=None)[:-1]
        return [eigenvalues[:, None, None, None]]
    basis = _disagreement_basis(matrices.shape[-1])
    return [basis.T @ matrices[:1] @ basis, matrices[1:]]


def product(matrices: np.ndarray) -> np.ndarray:
    """Multiplies a sequence of block-diagonal matrices, block by block.

    `matrices` has the shape [blocks, steps, b, b] for block size b, and the result has the shape
    [blocks, b, b]. Each step's matrix multiplies the earlier ones from the left.
    """
    phases = np.moveaxis(matrices, 1, 0)
    return functools.reduce(lambda product, matrix: matrix @ product, phases[1:], phases[0].copy())


def _disagreement_basis(n: int) -> np.ndarray:
    """Returns an orthonormal basis [n, n − 1] of the vectors whose entries sum to zero."""
    normal = np.full(n, n**-0.5)  # A Householder reflection maps the first axis onto this line.
    normal[0] += 1
    return (np.eye(n) - np.outer(normal, normal) / normal[0])[:, 1:]


def is_symmetric(topology: Topology, phase: int = 0) -> bool:
    """Returns whether the mixing matrix of step `phase` is symmetric."""
    each = blocks.edges(topology, phase)
    back = np.argsort(each.source * topology.n + each.receiver)
    transposed = blocks.Edges(each.source[back], each.receiver[back], each.weight[back])
    return blocks.are_equal(each, transposed, TOLERANCE)


def _lanczos_norm(topology: Topology) -> float:
    """Returns the spectral-norm distance between one period of gossip and a global average.

    It uses the Lanczos method, and falls back to dense matrices if that does not converge.
    """
    from scipy import sparse  # Slow to import.
    from scipy.sparse import linalg

    n, rounds = topology.n, []
    for phase in range(topology.period):
        receiver, source, weight = blocks.edges(topology, phase)
        rounds.append(sparse.csr_array((weight, (receiver, source)), shape=(n, n)))

    def squared(x: np.ndarray) -> np.ndarray:
        x = functools.reduce(lambda x, W: W @ x, rounds, x) - x.mean()
        return functools.reduce(lambda x, W: W.T @ x, reversed(rounds), x) - x.mean()

    start = np.random.default_rng(0).standard_normal(n)
    left = float(np.linalg.norm(squared(start)) / np.linalg.norm(start))
    if left < 1e-24:  # Lanczos cannot start on the zero matrix that a global average leaves.
        return left**0.5
    matrix = linalg.LinearOperator((n, n), squared, dtype=np.float64)
    try:
        (found,) = linalg.eigsh(matrix, 1, ncv=64, maxiter=50, v0=start, return_eigenvectors=False)
    except linalg.ArpackNoConvergence:
        return float(np.linalg.norm(topology.period_matrix() - 1 / n, 2))
    return float(max(found, 0.0) ** 0.5)
