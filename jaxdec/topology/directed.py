"""Builds column-stochastic topologies for push-sum, and topologies whose links fail at random."""

import dataclasses
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, overload

import numpy as np

from jaxdec.errors import warn
from jaxdec.topology.array_files import row_labels
from jaxdec.topology.blocks import is_row_stochastic_only
from jaxdec.topology.core import (
    GIVEN_TOLERANCE,
    Topology,
    by_columns,
    check_dense,
    check_neighbours,
    check_random,
)
from jaxdec.topology.functions import ColumnStochastic
from jaxdec.topology.static import at_least


@overload
def column_stochastic(matrices: Sequence[np.ndarray] | np.ndarray) -> Topology: ...
@overload
def column_stochastic(matrices: Callable[[int], Any]) -> Callable[[int], Any]: ...
def column_stochastic(matrices: Any) -> Topology | Callable[[int], Any]:
    """Creates a topology for push-sum and `Gossip.push` from column-stochastic matrices.

    Args:
      matrices: An array [n, n] or [period, n, n], or a function from the step to a matrix or a
        `Topology`. Entry [i, j] is the share that j sends to i.

    Returns:
      The topology. For a function, it is a function that `fit` accepts as its `topology`.

    Raises:
      ValueError: If a matrix is not square and column-stochastic.

    Examples:
      >>> from jaxdec import topology
      >>> topology.column_stochastic([[0.5, 0.25], [0.5, 0.75]]).matrix(0).sum(axis=1).tolist()
      [0.75, 1.25]
    """
    if callable(matrices):
        return ColumnStochastic(matrices)
    stack = np.array(matrices, np.float64, ndmin=3)
    if stack.ndim != 3 or stack.shape[1] != stack.shape[2]:
        raise ValueError(f"matrices of shape {np.shape(matrices)} must be [n, n] or [period, n, n]")
    for phase, matrix in enumerate(stack):
        is_valid = (abs(matrix.sum(axis=0) - 1) <= GIVEN_TOLERANCE) & (matrix.min(axis=0) >= 0)
        if not is_valid.all():
            raise ValueError(
                f"column {is_valid.argmin()} of matrix {phase} is invalid; use weights ≥ 0 that "
                "sum to one"
            )
    name = f"column_stochastic({stack.shape[1]}, period={len(stack)})"
    return by_columns(name, list(stack), row_labels=row_labels(matrices))


def random_directed(n: int, probability: float | None = None, seed: int = 0) -> Topology:
    """Creates a directed ring with additional random links, for push-sum.

    Each node gives equal mixing weights to itself and to the nodes that it sends to, so the columns
    of the mixing matrix sum to one.

    Args:
      n: The number of nodes, at least 2.
      probability: The probability of each additional link. Defaults to 1/n.
      seed: The seed of the random choices.

    Returns:
      The topology.

    Raises:
      ValueError: If an argument is out of range.

    Examples:
      >>> from jaxdec import topology
      >>> topology.random_directed(8).column_stochastic
      True
    """
    at_least("random_directed", n, 2)
    check_dense("random_directed", n)
    at_least("random_directed", seed, 0, "seed")
    probability = 1 / n if probability is None else probability
    if not 0 <= probability <= 1:
        raise ValueError(f"topology random_directed: {probability=} must be in [0, 1]")
    eye = np.eye(n, dtype=bool)
    links = (
        eye | np.roll(eye, 1, axis=0) | (np.random.default_rng(seed).random((n, n)) < probability)
    )
    return by_columns(
        f"random_directed({n}, {probability:.3g}, {seed=})", [links / links.sum(axis=0)]
    )


def drop_links(topology: Topology, probability: float, period: int = 8, seed: int = 0) -> Topology:
    """Removes links at random from each round, to model an unreliable network.

    The mixing weight of a failed link is added to the sender's self-weight. If a mixing matrix is
    symmetric, a link fails in both directions, so the matrix stays doubly stochastic. An asymmetric
    matrix becomes only column-stochastic, and then needs push-sum.

    Args:
      topology: The graph without failures.
      probability: The probability that a link fails in a round, in [0, 1).
      period: The number of steps after which the pattern of failures repeats. It is rounded up to a
        multiple of the original period, which is 3 in the example.
      seed: The seed of the random choices.

    Returns:
      The topology.

    Raises:
      ValueError: If an argument is out of range, or the topology has periodic global averages from
        `with_mean`.

    Examples:
      >>> from jaxdec import topology
      >>> topology.drop_links(topology.one_peer_exponential(8), 0.2).period
      9
    """
    at_least("drop_links", period, 1, "period")
    at_least("drop_links", seed, 0, "seed")
    if not 0 <= probability < 1:
        raise ValueError(f"topology drop_links: {probability=} must be in [0, 1)")
    if topology.mean_every is not None:
        raise ValueError(
            f"{topology.name} has periodic global averages, whose links cannot be dropped; "
            "drop links first, as in with_mean(drop_links(...))"
        )
    check_dense("drop_links", topology.n)
    check_neighbours(topology.name, degree := max(map(len, topology.rounds)))
    check_random("drop_links", period, topology.n * degree)
    if is_row_stochastic_only(topology):
        warn(
            f"the columns of {topology.name} do not sum to one, so drop_links changes its "
            "self-weights until they do; use a doubly stochastic or column-stochastic graph"
        )
    rng = np.random.default_rng(seed)
    is_link = np.zeros((topology.n, topology.n), bool)
    has_worked = is_link.copy()

    def matrices() -> Iterator[np.ndarray]:
        for step in range(math.ceil(period / topology.period) * topology.period):
            matrix = topology.matrix(step)
            is_link[matrix > 0] = True
            fails = rng.random(matrix.shape) < probability
            if np.allclose(matrix, matrix.T):
                fails = np.triu(fails) | np.triu(fails).T
            has_worked[(matrix > 0) & ~fails] = True
            lost = matrix * fails
            yield matrix - lost + np.diag(lost.sum(axis=0))

    name = f"drop_links({topology.name}, {probability:g}, {seed=})"
    made = by_columns(name, matrices(), labels=topology.labels, row_labels=topology.row_labels)
    is_dead = is_link & ~has_worked
    return dataclasses.replace(made, dead_links=int(np.triu(is_dead | is_dead.T, 1).sum()))
