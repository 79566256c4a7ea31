"""Block-diagonalizes the mixing matrices of graphs with rotational symmetry.

Suppose that a graph of n nodes is unchanged when all node indices are shifted by b, modulo n. Its
mixing matrices are then block-circulant. A Fourier transform reduces each matrix to n/b blocks of
shape [b, b]. Together, the blocks have the same eigenvalues and singular values as the full [n, n]
matrix, which is never built. For a ring, b is 1.
"""

import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from jaxdec.topology.core import GIVEN_TOLERANCE, Topology

_EQUAL = 1e-14  # Weights that differ by less than this rounding error count as equal.


class Edges(NamedTuple):
    """A mixing matrix in sparse coordinate format: W[receiver, source] = weight."""

    receiver: np.ndarray
    source: np.ndarray
    weight: np.ndarray  # Nonzero float64 values.


def edges(topology: Topology, phase: int) -> Edges:
    """Returns the nonzero entries of the mixing matrix of step `phase`, sorted by row.

    The diagonal is included.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.topology.blocks import edges
      >>> edges(jaxdec.topology.one_peer_ring(2), 0).weight
      array([0.5, 0.5, 0.5, 0.5])
    """
    n, nodes = topology.n, np.arange(topology.n)
    flat_indices, weights, given = [nodes * (n + 1)], [], np.zeros(n)
    for source_, weight_ in topology.rounds[phase]:
        source = np.asarray(source_)
        weight = np.where(source == nodes, 0.0, np.asarray(weight_, np.float64))
        given += np.bincount(source, weight, n) if topology.column_stochastic else weight
        flat_indices.append(nodes * n + source)
        weights.append(weight)
    return _sorted_edges(np.concatenate(flat_indices), np.concatenate([1.0 - given, *weights]), n)


def messages(topology: Topology, phase: int) -> Edges:
    """Returns one edge per message of a round, by receiver and then in the order of exchanges."""
    exchanges, n = topology.rounds[phase % topology.period], topology.n
    source = np.array([each.source for each in exchanges], int).reshape(-1, n).T
    weight = np.array([np.broadcast_to(each.weight, n) for each in exchanges]).reshape(-1, n).T
    receiver, slot = np.nonzero(source != np.arange(n)[:, None])
    return Edges(receiver, source[receiver, slot], weight[receiver, slot])


def column_error(topology: Topology) -> float:
    """Returns how far a column's sum is from one at most, for a topology whose rows sum to one."""
    rounds = (edges(topology, t) for t in topology.distinct_phases if not topology.is_mean(t))
    sums = (np.bincount(each.source, each.weight, topology.n) for each in rounds)
    return max((float(np.abs(each - 1).max()) for each in sums), default=0.0)


def is_row_stochastic_only(topology: Topology) -> bool:
    """Returns whether the rows of the mixing matrices sum to one, but some column does not."""
    return not topology.column_stochastic and column_error(topology) > GIVEN_TOLERANCE


@functools.lru_cache(maxsize=16)  # Each check of a graph asks several times.
def width(topology: Topology) -> int:
    """Returns the smallest positive cyclic shift of node indices that changes no mixing matrix.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.topology.blocks import width
      >>> [width(jaxdec.topology.by_name(name, 8)) for name in ("ring", "one_peer_ring", "star")]
      [1, 2, 8]
    """
    n = topology.n
    phases = [phase for phase in topology.distinct_phases if not topology.is_mean(phase)]
    rounds = [edges(topology, phase) for phase in phases]

    def is_same(shift: int) -> bool:
        moved = (
            _sorted_edges(
                (each.receiver + shift) % n * n + (each.source + shift) % n, each.weight, n
            )
            for each in rounds
        )
        return all(are_equal(one, other, _EQUAL) for one, other in zip(rounds, moved, strict=True))

    return _smallest_divisor(n, is_same)


def are_equal(one: Edges, other: Edges, tolerance: float) -> bool:
    """Returns whether two sparse mixing matrices have the same edges and weights.

    The weights may differ by up to `tolerance`.
    """
    return (
        np.array_equal(one.receiver, other.receiver)
        and np.array_equal(one.source, other.source)
        and bool(np.abs(one.weight - other.weight).max() <= tolerance)
    )


def blocks(topology: Topology, width: int) -> np.ndarray:
    """Block-diagonalizes each mixing matrix of a topology by a Fourier transform over the nodes.

    `width` is a cyclic shift of the node indices that leaves the graph unchanged. The result has
    the shape [n/b, period, b, b], for n nodes that cycle through `period` mixing matrices. The
    block size b divides `width`.

    Block 0 belongs to frequency zero. In the coordinates of that block, a vector of ones means that
    all nodes hold the same value.
    """
    n = topology.n
    rows = np.zeros((1, topology.period, width, n))
    for phase in range(topology.period):
        if topology.is_mean(phase):
            rows[0, phase] = 1 / n
            continue
        each = edges(topology, phase)
        first = each.receiver < width
        rows[0, phase, each.receiver[first], each.source[first]] = each.weight[first]
    while True:
        rows = _fourier_blocks(rows)
        width = rows.shape[-1]
        smaller = _smallest_divisor(width, functools.partial(_is_circulant, rows))
        if smaller == width:
            return rows
        rows = rows[..., :smaller, :]  # The blocks are block-circulant too, as for a hypercube.


def _sorted_edges(flat_indices: np.ndarray, weights: np.ndarray, n: int) -> Edges:
    """Builds sorted `Edges` from flat indices (receiver · n + source), summing duplicates."""
    found, where = np.unique(flat_indices, return_inverse=True)
    summed = np.bincount(where, weights)
    receiver, source = np.divmod(found[np.abs(summed) > _EQUAL], n)
    return Edges(receiver, source, summed[np.abs(summed) > _EQUAL])


def _smallest_divisor(n: int, is_same: Callable[[int], bool]) -> int:
    """Returns the smallest divisor of `n` that satisfies `is_same`.

    This assumes that if `is_same(k)` is true, then `is_same` is true for all multiples of k.
    """
    least, rest, factor = n, n, 2
    while rest > 1:
        if factor > math.isqrt(rest):
            factor = rest
        if rest % factor:
            factor += 1
            continue
        rest //= factor
        if is_same(least // factor):
            least //= factor
    return least


def _fourier_blocks(rows: np.ndarray) -> np.ndarray:
    """Block-diagonalizes block-circulant matrices by a Fourier transform, and returns the blocks.

    `rows` holds the first b rows of each matrix, where b is the block size.
    """
    count, period, width, n = rows.shape
    if width == n:
        return rows
    split = rows.reshape(count, period, width, n // width, width)
    found = np.moveaxis(np.fft.fft(split, axis=3), 3, 0)
    return found.reshape(-1, period, width, width)


def _is_circulant(matrices: np.ndarray, shift: int) -> bool:
    """Returns whether rolling rows and columns by `shift` leaves all matrices unchanged."""
    moved = np.roll(matrices, (shift, shift), (-2, -1))
    return bool(np.abs(moved - matrices).max() <= _EQUAL * matrices.shape[-1])
