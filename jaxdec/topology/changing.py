"""Graphs as lists of edges, and graphs that a function returns for each round of gossip."""

from __future__ import annotations

import dataclasses
import hashlib
import sys
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import numpy as np

from jaxdec._lazy import lazy_imports
from jaxdec.errors import ConfigError, setting
from jaxdec.topology import array_files, blocks, functions, labels, spectrum
from jaxdec.topology.blocks import Edges
from jaxdec.topology.core import (
    GIVEN_TOLERANCE,
    Exchange,
    Round,
    Topology,
    exchanges_of,
    mixing_weights,
)
from jaxdec.topology.redraw import Redrawn

with lazy_imports():
    import networkx as nx
    import scipy.sparse


def undirected(topology: Topology) -> Topology:
    """Returns the topology whose mixing matrices are (W + Wᵀ)/2, with one message per link.

    >>> from jaxdec.topology import one_peer_exponential
    >>> undirected(one_peer_exponential(4)).matrix(0)[0].tolist()
    [0.5, 0.25, 0.0, 0.25]
    """
    nodes = np.arange(topology.n)

    def both_ways(phase: int) -> Iterator[Exchange]:
        """Yields a round's exchanges, and their reverses for the links that had none."""
        W = as_matrix(topology, phase)
        for exchange in topology.rounds[phase]:
            source = np.array(exchange.source)
            half = np.broadcast_to(exchange.weight, nodes.shape) / 2
            there, back = W[nodes, source], W[source, nodes]
            weight = half * (1 + back / np.where(there > 0, there, 1))
            yield Exchange(exchange.source, tuple(weight.tolist()))
            one_way = np.flatnonzero((source != nodes) & (back == 0))
            reverse, weight = nodes.copy(), np.zeros(nodes.shape)
            reverse[source[one_way]], weight[source[one_way]] = one_way, half[one_way]
            yield Exchange(tuple(reverse.tolist()), tuple(weight.tolist()))

    changed = {
        phase: tuple(both_ways(phase))
        for phase in topology.distinct_phases
        if not (topology.is_mean(phase) or spectrum.is_symmetric(topology, phase))
    }
    if not changed:
        return topology
    rounds = [changed.get(topology.phase(t), each) for t, each in enumerate(topology.rounds)]
    name = f"undirected({topology.name})"
    return dataclasses.replace(topology, name=name, rounds=tuple(rounds), outer=None, local=1)


def check_can_be_undirected(matrix: scipy.sparse.csr_array, name: str) -> None:
    """Raises ConfigError if (W + Wᵀ)/2 needs a negative self-weight, as it may for a hub."""
    given = (matrix.sum(axis=0) + matrix.sum(axis=1)) / 2 - matrix.diagonal()
    if given.max() > 1 + GIVEN_TOLERANCE:
        raise ConfigError(
            f"participation and weight_nodes replace W by (W + Wᵀ)/2, but {name} is not doubly "
            f"stochastic, so node {given.argmax()} would give its neighbours a total weight of "
            f"{given.max():.3g}; make every column sum to one, or pass a NetworkX graph"
        )


def is_networkx(graph: Any) -> bool:
    """Returns whether `graph` is a NetworkX graph, without the slow import of that package."""
    return "networkx" in sys.modules and isinstance(graph, nx.Graph)


def as_matrix(graph: Any, step: int) -> scipy.sparse.csr_array:
    """Converts what a topology function returned for `step` to a sparse mixing matrix."""
    try:
        if is_networkx(graph):
            return _weights(graph)
        if isinstance(graph, Topology):
            receiver, source, weight = blocks.edges(graph, step % graph.period)
            return scipy.sparse.csr_array((weight, (receiver, source)), shape=(graph.n, graph.n))
        given = graph if scipy.sparse.issparse(graph) else np.asarray(graph, np.float64)
        return scipy.sparse.csr_array(given, dtype=np.float64, copy=True)
    except (TypeError, ValueError, nx.NetworkXError) as error:
        raise ConfigError(
            f"topology({step}) returned a {type(graph).__name__} that cannot be used ({error}); "
            "return a dense or sparse mixing matrix, a NetworkX graph or a Topology"
        ) from error


def _weights(graph: nx.Graph) -> scipy.sparse.csr_array:
    """Returns the mixing matrix of `from_networkx`, for a graph that need not be connected.

    Nodes are ordered by label, because their order of insertion may differ between steps.
    """
    links = nx.to_scipy_sparse_array(graph, sorted(graph), weight=None).T
    links = scipy.sparse.triu(links, 1) + scipy.sparse.tril(links, -1)
    return mixing_weights(links != 0, directed=graph.is_directed())


def labels_of(graph: Any) -> tuple[Hashable, ...] | None:
    """Returns the names of the nodes of `as_matrix(graph)`, if they have any."""
    if is_networkx(graph):
        return labels.plain(sorted(graph))
    return graph.labels if isinstance(graph, Topology) else None


def in_order_of(names: Sequence[Hashable], function: Callable[[int], Any]) -> Callable[[int], Any]:
    """Returns a topology function that puts labelled nodes into the order of `names`."""

    def ordered(step: int) -> Any:
        if functions.is_mean(graph := function(step), step):  # It is the same in any order.
            return graph
        matrix = as_matrix(graph, step)
        if (own := labels_of(graph)) is None or own == names or len(own) != len(names):
            return matrix
        if None not in (order := labels.positions(own, names)):
            return matrix[order][:, order]
        if labels.are_positions(own):
            return matrix
        raise ConfigError(
            f"topology({step}) has no node {names[order.index(None)]!r}, unlike topology(0); give "
            "all graphs the same labels, or return a mixing matrix to take the nodes by position"
        )

    pushes = isinstance(function, functions.ColumnStochastic)
    return functions.ColumnStochastic(ordered) if pushes else ordered


class Changing:
    """The graphs that a function returns for the rounds of a run. Each is checked when it is read.

    Args:
      function: Maps the number of a round to a graph. See `as_matrix`.
      n: The number of nodes.
      count: The number of rounds.
      sums: Which of "row" and "column" must sum to one.
      symmetric: Whether to replace each mixing matrix W by (W + Wᵀ)/2.
    """

    def __init__(
        self,
        function: Callable[[int], Any],
        n: int,
        count: int,
        sums: tuple[str, ...],
        symmetric: bool,
    ):
        self.function, self._sums, self._symmetric = function, sums, symmetric
        self.n, self.count = n, count
        self._digests: dict[int, bytes] = {}
        self._first: Any = None
        for _ in range(2):  # The second reading shows whether the function has state.
            self.edges(0)

    def matrix(self, step: int) -> scipy.sparse.csr_array:
        """Returns the mixing matrix of a round."""
        graph = self.function(step)
        self._first = self._first if step else graph
        array_files.row_labels([self._first, graph])  # It refuses another order.
        matrix, named = as_matrix(graph, step), f"topology({step})"
        if matrix.shape != (self.n, self.n):
            raise ConfigError(
                f"{named} has the shape {matrix.shape}, but {setting('nodes')}={self.n}; return a "
                "matrix with one row and one column per node"
            )
        if len(invalid := matrix.data[~(matrix.data >= -GIVEN_TOLERANCE)]):
            raise ConfigError(f"{named} has the weight {invalid[0]}; use weights from 0 to 1")
        for line in self._sums:
            sums = matrix.sum(axis=int(line == "row"))
            if not abs(sums[worst := np.abs(sums - 1).argmax()] - 1) <= GIVEN_TOLERANCE:
                raise ConfigError(
                    f"{line} {worst} of {named} sums to {sums[worst]:.7g}; make every "
                    f"{' and '.join(self._sums)} sum to one, or return a NetworkX graph"
                    + "; for push-sum, return W / W.sum(0) in topology.column_stochastic(function)"
                    * ("row" in self._sums)
                )
        if not self._symmetric:
            return matrix
        check_can_be_undirected(matrix, named)
        return (matrix + matrix.T) / 2

    def edges(self, step: int) -> Edges:
        """Returns one edge per message of a round, sorted by receiver."""
        matrix = self.matrix(step)
        matrix.sum_duplicates()
        entries = matrix.tocoo()
        sent = (entries.row != entries.col) & (entries.data > 0)
        edges = Edges(entries.row[sent], entries.col[sent], entries.data[sent])
        digest = hashlib.sha256(np.array(edges, np.float32).tobytes()).digest()
        if self._digests.setdefault(step, digest) != digest:
            raise ConfigError(
                f"topology({step}) returned two different graphs; make it depend only on the step, "
                "for example with numpy.random.default_rng(step)"
            )
        return edges

    def means(self, count: int) -> list[bool]:
        """Returns which of the first `count` graphs are global averages, such as `complete`."""
        function = self.function
        inner = function.function if isinstance(function, functions.ColumnStochastic) else function
        if isinstance(inner, Redrawn):  # It returns only matrices, and drawing them takes time.
            return [False] * count
        return [functions.is_mean(function(step), step) for step in range(count)]

    def digest(self) -> str:
        """Returns a hash of all graphs."""
        for step in set(range(self.count)) - self._digests.keys():
            self.edges(step)
        return hashlib.sha256(
            b"".join(map(self._digests.__getitem__, range(self.count)))
        ).hexdigest()

    def tabulated(self, count: int) -> Topology:
        """Returns the first `count` graphs as a topology with the shortest possible period."""
        means = self.means(count)
        rounds: dict[bytes, tuple[int, Round]] = {}
        for step in range(count):
            receiver, source, weight = self.edges(step)
            if self._digests[step] not in rounds:
                matrix = np.zeros((self.n, self.n))
                matrix[receiver, source] = weight
                matrix /= max(1, matrix.sum(axis=int("row" in self._sums)).max())  # Rounding.
                rounds[self._digests[step]] = step, exchanges_of(matrix)
        first = np.array([rounds[self._digests[step]][0] for step in range(count)])
        first[means] = -1
        period = next(p for p in range(1, count + 1) if (first[p:] == first[:-p]).all())
        cycle = tuple(rounds[self._digests[step]][1] for step in range(period))
        return Topology(
            functions.NAME,
            self.n,
            cycle,
            means=frozenset(step for step in range(period) if means[step]),
            column_stochastic="row" not in self._sums,
        )
