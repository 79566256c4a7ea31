"""A time-varying graph that averages any number of nodes exactly, in finitely many rounds.

This is the base-(k+1) graph of Takezawa et al., in which a node has at most k neighbours per round.
"""

from collections.abc import Sequence

import numpy as np

from jaxdec.topology.core import Topology, check_dense, check_neighbours, undirected_round
from jaxdec.topology.static import at_least

Edges = dict[tuple[int, int], float]  # Maps each undirected edge to its mixing weight.


def base_k(n: int, k: int = 1) -> Topology:
    """Creates a time-varying graph that reaches the global average in one period, for any `n`.

    This is the base-(k+1) graph of Takezawa et al. (arXiv 2305.11420, algorithms 1 to 3). Two
    schedules are built, and the one with fewer rounds is used:

    1. Split the nodes into blocks whose sizes are powers of k + 1, as given by the digits of n in
       base k + 1. Average within and between the blocks.
    2. Let p be the largest divisor of n with no prime factor above k + 1. Split the nodes into p
       equal groups, and run schedule 1 within each group. Then arrange the groups in a grid, and
       average along one grid axis per round.

    Args:
      n: The number of nodes, at least 2.
      k: The maximum number of neighbours per round, from 1 to n − 1.

    Returns:
      A time-varying, symmetric topology.

    Raises:
      ValueError: If `n` or `k` is out of range.

    Examples:
      >>> import numpy as np
      >>> from jaxdec.topology import base_k
      >>> topology = base_k(5, k=1)
      >>> topology.period, bool(np.allclose(topology.period_matrix(), 1 / 5))
      (5, True)
    """
    at_least("base_k", n, 2)
    if not 1 <= k < n:
        raise ValueError(f"topology base_k: k={k} must be in [1, n - 1] = [1, {n - 1}]")
    check_dense("base_k", n)
    check_neighbours("base_k", k)
    nodes = list(range(n))
    rounds = _simple(nodes, k)
    smooth = int(np.prod(_factors(n, k + 1)))
    if 1 < smooth < n:
        size = n // smooth
        groups = [nodes[g * size : (g + 1) * size] for g in range(smooth)]
        across = [[group[i] for group in groups] for i in range(size)]
        grouped = _in_parallel([_simple(group, k) for group in groups])
        grouped += _in_parallel([_hyper_hypercube(members, k) for members in across])
        rounds = min(rounds, grouped, key=len)
    exchanges = tuple(undirected_round(n, edges) for edges in rounds)
    return Topology(f"base_k({n}, k={k})", n, exchanges)


def _factors(n: int, largest: int) -> list[int]:
    """Returns the prime factors of `n` up to `largest`, with multiplicity."""
    factors = []
    for prime in range(2, largest + 1):
        while n % prime == 0:
            factors.append(prime)
            n //= prime
    return factors


def _hyper_hypercube(nodes: Sequence[int], k: int) -> list[Edges]:
    """Returns a sequence of gossip steps after which all `nodes` hold their exact mean.

    The nodes are arranged in a multi-dimensional grid, and each step averages along one grid axis.
    A node has at most `k` neighbours per step.

    The number of nodes must have no prime factor above k + 1.
    """
    rounds: list[Edges] = []
    factors = _factors(len(nodes), k + 1)
    merged: list[int] = []
    for factor in sorted(factors):  # Merging small factors saves rounds.
        if merged and merged[-1] * factor <= k + 1:
            merged[-1] *= factor
        else:
            merged.append(factor)
    stride = 1
    for size in merged:
        edges: Edges = {}
        for i, node in enumerate(nodes):
            digit = i // stride % size
            for other in range(digit + 1, size):
                edges[node, nodes[i + (other - digit) * stride]] = 1 / size
        rounds.append(edges)
        stride *= size
    return rounds


def _simple(nodes: Sequence[int], k: int) -> list[Edges]:
    """Returns gossip rounds that average `nodes` exactly, with at most `k` neighbours per round.

    This is the "simple base-(k+1) graph" of Takezawa et al. (arXiv 2305.11420).

    The node count, written in base k + 1, determines how the nodes are grouped. A nonzero digit d
    with place value b gives a group of d blocks, each with b nodes. For example, 7 is 21 in base 3,
    so 7 nodes form a group of two 3-node blocks and a group of one node.

    1. Every group averages internally.
    2. The groups take turns, largest first. Every node in the smaller groups exchanges with one
       node in each block of the current group. The mixing weights make each block's mean equal to
       the global mean. The mean over all nodes in the smaller groups then equals it too.
    3. Every block averages internally.
    """
    parts: list[tuple[list[int], int]] = []
    start, left = 0, len(nodes)
    while left:
        block = 1
        while block * (k + 1) <= left:
            block *= k + 1
        count = left // block * block
        parts.append((list(nodes[start : start + count]), block))
        start, left = start + count, left - count
    first = _in_parallel([_hyper_hypercube(part, k) for part, _ in parts])
    if len(parts) == 1:
        return first
    finishing: list[list[Edges]] = []
    remaining = len(nodes)
    for level, (part, block) in enumerate(parts[:-1]):
        rest = [node for later, _ in parts[level + 1 :] for node in later]
        blocks = [part[b : b + block] for b in range(0, len(part), block)]
        between_parts: Edges = {
            (members[i], node): block / remaining
            for members in blocks
            for i, node in enumerate(rest)
        }
        idle: list[Edges] = [{} for _ in range(level)]
        alone = _in_parallel([_hyper_hypercube(members, k) for members in blocks])
        finishing.append([*idle, between_parts, *alone])
        remaining = len(rest)
    return first + _in_parallel(finishing)


def _in_parallel(schedules: Sequence[list[Edges]]) -> list[Edges]:
    """Merges several sequences of gossip steps into one sequence that runs them simultaneously.

    Step t of the result combines step t of every sequence. The sequences must share no edges.
    """
    length = max(map(len, schedules))
    return [
        {edge: w for rounds in schedules if r < len(rounds) for edge, w in rounds[r].items()}
        for r in range(length)
    ]
