"""Graphs that stay the same at every step."""

import reprlib
from collections.abc import Hashable, Iterable
from numbers import Real
from typing import TYPE_CHECKING

import numpy as np

from jaxdec.errors import warn
from jaxdec.topology import labels
from jaxdec.topology.core import (
    Exchange,
    Topology,
    by_columns,
    check_dense,
    check_nodes,
    check_sparse,
    is_connected,
    metropolis,
    metropolis_round,
    mixing_weights,
    offsets_round,
    rounds_from_matrices,
)

if TYPE_CHECKING:
    import networkx


def at_least(name: str, value: int, least: int, field: str = "n") -> None:
    """Raises ValueError if `value` is less than `least`.

    The message names the topology (`name`) and its argument (`field`).
    """
    if value < least:
        raise ValueError(f"topology {name}: {field}={value} must be at least {least}")
    if field == "n":
        check_nodes(name, value)


def power_of_two(name: str, n: int, remedy: str = "base_k") -> int:
    """Returns log₂ n, or raises ValueError unless n is a power of two and at least 2.

    The message names the requested topology (`name`), and suggests another one (`remedy`).
    """
    if n < 2 or n & (n - 1):
        raise ValueError(
            f"topology {name}: n={n} must be a power of two, at least 2; for any n use {remedy} "
            "as the topology"
        )
    check_nodes(name, n)
    return n.bit_length() - 1


def complete(n: int) -> Topology:
    """Creates the complete graph, on which every step is a global average.

    Args:
      n: The number of nodes.

    Returns:
      A static topology in which every weight is 1/n.

    Raises:
      ValueError: If `n` is less than 1.

    Examples:
      >>> from jaxdec.topology import complete
      >>> complete(3).matrix(0).round(3)[0].tolist()
      [0.333, 0.333, 0.333]
    """
    at_least("complete", n, 1)
    check_dense("complete", n)
    rounds = (offsets_round(n, range(1, n), 1 / n),)
    return Topology(f"complete({n})", n, rounds, means=frozenset({0} if n > 1 else ()))


def isolated(n: int) -> Topology:
    """Creates a graph without edges, as a baseline in which nodes train independently.

    Args:
      n: The number of nodes.

    Returns:
      A static topology whose mixing matrix is the identity.

    Raises:
      ValueError: If `n` is less than 1.

    Examples:
      `rounds` lists the transfers at each step of the repeating schedule. Here the schedule has one
      step, with no transfers:

      >>> from jaxdec.topology import isolated
      >>> isolated(2).rounds
      ((),)
    """
    at_least("isolated", n, 1)
    return Topology(f"isolated({n})", n, ((),))


def ring(n: int) -> Topology:
    """Creates a ring, in which each node averages with its two neighbours.

    Args:
      n: The number of nodes.

    Returns:
      A static, symmetric topology with weights ⅓. Two nodes have a single link, with weight ½.

    Raises:
      ValueError: If `n` is less than 2.

    Examples:
      >>> from jaxdec.topology import ring
      >>> ring(5).matrix(0).round(2)[0].tolist()
      [0.33, 0.33, 0.0, 0.0, 0.33]
    """
    at_least("ring", n, 2)
    offsets = (1, -1) if n > 2 else (1,)
    return Topology(f"ring({n})", n, (offsets_round(n, offsets, 1 / (len(offsets) + 1)),))


def _mesh_2d(name: str, n: int, rows: int | None, wrap: bool) -> Topology:
    at_least(name, n, 4)
    check_dense(name, n)
    if rows is None:
        rows = max(r for r in range(1, int(n**0.5) + 1) if n % r == 0)
    if rows < 2 or n % rows or n // rows < 2:
        raise ValueError(
            f"topology {name}: n={n} nodes cannot be arranged in {rows} rows to form a full grid "
            "of at least 2 × 2; choose n = rows × columns, or use ring"
        )
    columns = n // rows
    edges = []
    for i in range(n):
        row, column = divmod(i, columns)
        for r, c in ((row + 1, column), (row, column + 1)):
            if wrap or (r < rows and c < columns):
                edges.append((i, (r % rows) * columns + c % columns))
    return Topology(f"{name}({rows}x{columns})", n, (metropolis_round(n, edges),))


def grid(n: int, rows: int | None = None) -> Topology:
    """Creates a two-dimensional grid.

    Args:
      n: The number of nodes.
      rows: The number of rows. By default the grid is as square as possible.

    Returns:
      A static, symmetric topology with Metropolis weights.

    Raises:
      ValueError: If the nodes do not fill a grid with at least two rows and two columns.

    Examples:
      >>> from jaxdec.topology import grid
      >>> grid(8).name, grid(8).matrix(0)[0].round(2).tolist()
      ('grid(2x4)', [0.42, 0.25, 0.0, 0.0, 0.33, 0.0, 0.0, 0.0])
    """
    return _mesh_2d("grid", n, rows, wrap=False)


def torus(n: int, rows: int | None = None) -> Topology:
    """Creates a two-dimensional grid whose rows and columns wrap around.

    Args:
      n: The number of nodes.
      rows: The number of rows. By default the grid is as square as possible.

    Returns:
      A static, symmetric topology with Metropolis weights.

    Raises:
      ValueError: If the nodes do not fill a grid with at least two rows and two columns.

    Examples:
      >>> from jaxdec.topology import torus
      >>> torus(9).matrix(0)[0].round(2).tolist()
      [0.2, 0.2, 0.2, 0.2, 0.0, 0.0, 0.2, 0.0, 0.0]
    """
    return _mesh_2d("torus", n, rows, wrap=True)


def star(n: int) -> Topology:
    """Creates a star, in which node 0 is connected to every other node.

    Args:
      n: The number of nodes.

    Returns:
      A static, symmetric topology with Metropolis weights.

    Raises:
      ValueError: If `n` is less than 2.

    Examples:
      >>> from jaxdec.topology import star
      >>> star(4).matrix(0)[1].tolist()
      [0.25, 0.75, 0.0, 0.0]
    """
    at_least("star", n, 2)
    check_dense("star", n)
    return Topology(f"star({n})", n, (metropolis_round(n, ((0, i) for i in range(1, n))),))


def hypercube(n: int) -> Topology:
    """Creates a hypercube, which connects nodes whose indices differ in one bit.

    Args:
      n: The number of nodes.

    Returns:
      A static, symmetric topology with weights 1 / (log₂ n + 1).

    Raises:
      ValueError: If `n` is not a power of two of at least 2.

    Examples:
      >>> from jaxdec.topology import hypercube
      >>> hypercube(4).matrix(0).round(2)[0].tolist()
      [0.33, 0.33, 0.33, 0.0]
    """
    bits = power_of_two("hypercube", n)
    check_dense("hypercube", n)
    edges = ((i, i ^ (1 << bit)) for i in range(n) for bit in range(bits))
    return Topology(f"hypercube({n})", n, (metropolis_round(n, edges),))


def exponential(n: int) -> Topology:
    """Creates a graph in which node i receives from nodes i − 2^k for 0 ≤ k < ⌈log₂ n⌉.

    Node indices are taken modulo n.

    Args:
      n: The number of nodes.

    Returns:
      A static, directed topology with equal weights.

    Raises:
      ValueError: If `n` is less than 2.

    Examples:
      >>> from jaxdec.topology import exponential
      >>> exponential(5).matrix(0)[0].tolist()
      [0.25, 0.25, 0.0, 0.25, 0.25]
    """
    at_least("exponential", n, 2)
    offsets = [1 << k for k in range((n - 1).bit_length())]
    return Topology(f"exponential({n})", n, (offsets_round(n, offsets, 1 / (len(offsets) + 1)),))


def symmetric_exponential(n: int) -> Topology:
    """Creates a graph that connects node i to nodes i ± 2^k for 0 ≤ k < ⌈log₂ n⌉.

    Node indices are taken modulo n.

    Args:
      n: The number of nodes.

    Returns:
      A static, symmetric topology with equal weights.

    Raises:
      ValueError: If `n` is less than 2.

    Examples:
      >>> from jaxdec.topology import symmetric_exponential
      >>> symmetric_exponential(6).matrix(0).round(2)[0].tolist()
      [0.2, 0.2, 0.2, 0.0, 0.2, 0.2]
    """
    at_least("symmetric_exponential", n, 2)
    steps = [1 << k for k in range((n - 1).bit_length())]
    offsets = sorted({o % n for step in steps for o in (step, -step)})
    return Topology(
        f"symmetric_exponential({n})", n, (offsets_round(n, offsets, 1 / (len(offsets) + 1)),)
    )


def erdos_renyi(n: int, probability: float | None = None, seed: int = 0) -> Topology:
    """Creates a connected Erdős–Rényi random graph by rejection sampling.

    Args:
      n: The number of nodes, at least 2.
      probability: The probability of each edge. The default, min(1, 2 ln n / n), is twice the
        connectivity threshold.
      seed: The random seed.

    Returns:
      A static, symmetric topology with Metropolis weights.

    Raises:
      ValueError: If an argument is out of range, or none of 1000 samples is connected.

    Examples:
      >>> from jaxdec.topology import erdos_renyi
      >>> bool(erdos_renyi(8, 0.4, seed=1).matrix(0).sum() == 8)
      True
    """
    at_least("erdos_renyi", n, 2)
    check_dense("erdos_renyi", n)
    if probability is None:
        probability = min(1.0, 2 * np.log(n) / n)
    if not 0 < probability <= 1:
        raise ValueError(f"topology erdos_renyi: probability={probability} must be in (0, 1]")
    at_least("erdos_renyi", seed, 0, "seed")
    rng = np.random.default_rng(seed)
    for _ in range(1000):
        upper = np.triu(rng.random((n, n)) < probability, 1)
        check_sparse(adjacency := upper | upper.T)
        if is_connected(adjacency):
            rounds = (metropolis_round(n, np.argwhere(upper).tolist()),)
            return Topology(f"erdos_renyi({n}, {probability:.3g}, seed={seed})", n, rounds)
    raise ValueError(
        f"topology erdos_renyi: no connected graph in 1000 samples with n={n}, "
        f"probability={probability}; use a larger probability"
    )


def complete_bipartite(n: int) -> Topology:
    """Creates a graph that connects every even node to every odd node, for asynchronous training.

    Args:
      n: The number of nodes.

    Returns:
      A static, bipartite topology with Metropolis weights.

    Raises:
      ValueError: If `n` is less than 2.

    Examples:
      >>> from jaxdec.topology import complete_bipartite
      >>> complete_bipartite(4).matrix(0)[0].round(2).tolist()
      [0.33, 0.33, 0.0, 0.33]
    """
    at_least("complete_bipartite", n, 2)
    check_dense("complete_bipartite", n)
    # In each exchange, the even and the odd nodes each receive from a fixed number of places ahead.
    # An odd number of nodes is padded with one that sends nothing.
    size, nodes = n + n % 2, np.arange(n)
    check_sparse(np.not_equal.outer(nodes % 2, nodes % 2))
    of_even = [*range(3, n - n % 2, 2), 1, *[n] * (n % 2)]
    exchanges = []
    for hops in zip(of_even, range(1, size, 2), strict=True):
        source = (nodes + np.array(hops)[nodes % 2]) % size
        source = np.where(source == n, nodes, source)
        exchanges.append(Exchange(tuple(source.tolist()), 1 / (1 + size // 2)))
    return Topology(f"complete_bipartite({n})", n, (tuple(exchanges),))


def odd_hops(n: int) -> Topology:
    """Creates a ring with shortcuts at distances 3, 5, 9, …, 1 + 2^i, for asynchronous training.

    The graph is from the AD-PSGD paper (arXiv 1710.06952). Shortcuts go both ways around the ring.
    With 16 nodes, for example, the distance 9 connects node 0 to nodes 9 and 16 − 9 = 7.

    Args:
      n: The number of nodes.

    Returns:
      A static, bipartite topology with equal weights.

    Raises:
      ValueError: If `n` is odd or less than 2.

    Examples:
      >>> import numpy as np
      >>> from jaxdec.topology import odd_hops
      >>> np.flatnonzero(odd_hops(16).matrix(0)[0]).tolist()
      [0, 1, 3, 5, 7, 9, 11, 13, 15]
    """
    at_least("odd_hops", n, 2)
    if n % 2:
        raise ValueError(f"topology odd_hops: n={n} must be even; for odd n use complete_bipartite")
    hops = [1, *(1 + 2**i for i in range(1, n.bit_length()) if 1 + 2**i < n)]
    offsets = sorted({hop % n for hop in hops} | {-hop % n for hop in hops})
    return Topology(f"odd_hops({n})", n, (offsets_round(n, offsets, 1 / (len(offsets) + 1)),))


def from_networkx(
    graph: "networkx.Graph", nodelist: Iterable[Hashable] | None = None, *, weighted: bool = False
) -> Topology:
    """Creates a topology from a NetworkX graph.

    An undirected graph gets Metropolis weights. In a directed graph, each node divides a weight of
    one equally among itself and its successors. Unless it then also receives a weight of one, the
    topology is only column-stochastic, and needs push-sum.

    Args:
      graph: A connected graph, or a strongly connected directed one. Self-loops are ignored.
      nodelist: The graph's labels in the order of nodes 0, 1, .... The default is the order of
        `graph.nodes`, with a warning if the labels are whole numbers, or strings of them, that
        differ from their positions.
      weighted: Whether an edge counts in proportion to its attribute "weight". The heaviest edge
        then counts as one edge, both in its own mixing weight and in the degrees.

    Returns:
      A static topology. It keeps labels that are strings, numbers or tuples of them.

    Raises:
      ValueError: If the graph is too large or not connected, `nodelist` does not match it, or a
        weight is not positive.

    Examples:
      >>> import networkx
      >>> from jaxdec.topology import from_networkx
      >>> from_networkx(networkx.path_graph(3)).matrix(0).round(2)[0].tolist()
      [0.67, 0.33, 0.0]
    """
    n = len(graph)
    at_least("from_networkx", n, 1)
    check_dense("from_networkx", n)
    order = list(graph.nodes if nodelist is None else nodelist)
    if len(order) != n or set(order) != set(graph.nodes):
        raise ValueError(
            f"from_networkx: nodelist={reprlib.repr(order)} must list each of the graph's "
            f"{n} nodes once; use sorted(graph), for example"
        )
    numbers = list(map(labels.whole_number, order))
    moved = [i for i, number in enumerate(numbers) if number != i]
    if nodelist is None and moved and None not in numbers:
        warn(
            f"from_networkx: the node labelled {order[moved[0]]} becomes node {moved[0]}, its "
            "position in graph.nodes; pass nodelist=sorted(graph, key=float) to order by label"
        )
    _check_connected(graph)
    links = _links(graph, order, weighted)
    name, names = f"from_networkx({n})", labels.plain(order)
    if not graph.is_directed():
        return Topology(name, n, rounds_from_matrices([metropolis(links)]), labels=names)
    return by_columns(name, [mixing_weights(links, directed=True).toarray()], labels=names)


class DisconnectedError(ValueError):
    """Some nodes of a graph cannot reach others."""


def _check_connected(graph: "networkx.Graph") -> None:
    import networkx

    kind = "strongly_connected" if graph.is_directed() else "connected"
    largest = max(getattr(networkx, f"{kind}_components")(graph), key=len)
    if outside := [label for label in graph if label not in largest]:
        raise DisconnectedError(
            f"the graph of {len(graph)} nodes is not {kind.replace('_', ' ')}, "
            f"because {reprlib.repr(outside)} are outside its largest component; add edges, or "
            f"use graph.subgraph(max(networkx.{kind}_components(graph), key=len))"
        )


def _links(graph: "networkx.Graph", order: list[Hashable], weighted: bool) -> np.ndarray:
    """Returns the [receiver, sender] adjacency matrix, whose largest entry is one."""
    import networkx
    import scipy.sparse

    for a, b, weight in graph.edges(data="weight", default=1) if weighted else ():
        if a != b and not (isinstance(weight, Real) and 0 < float(weight) < np.inf):
            raise ValueError(
                f"the edge from {a!r} to {b!r} has the weight {weight!r}; use "
                "positive numbers, or set weighted=False"
            )
    attribute = "weight" if weighted else None
    links = networkx.to_scipy_sparse_array(graph, order, float, attribute).T
    links = scipy.sparse.triu(links, 1) + scipy.sparse.tril(links, -1)
    check_sparse(links != 0)
    return (links / (links.max() or 1) if weighted else links != 0).toarray()
