"""Bipartite graphs for asynchronous averaging.

Workers on one side of the graph only request averages, and workers on the other side only answer.
This rules out deadlock.
"""

import dataclasses
import functools
from collections.abc import Iterable
from typing import TYPE_CHECKING

from jaxdec.topology import blocks
from jaxdec.topology.core import Topology

if TYPE_CHECKING:  # NetworkX is slow to import, and only asynchronous runs need it.
    import networkx


@dataclasses.dataclass(frozen=True)
class Pairs:
    """A connected bipartite graph that tells which workers may average their models together.

    "Active" workers on one side request an average, and "passive" workers on the other side answer.

    Attributes:
      asks: For each active worker, the sorted passive workers to which it may send requests.
    """

    asks: dict[int, tuple[int, ...]]

    @property
    def workers(self) -> tuple[int, ...]:
        """The sorted IDs of all workers."""
        passive = {j for others in self.asks.values() for j in others}
        return tuple(sorted(passive | set(self.asks)))

    def without(self, dead: Iterable[int]) -> "Pairs":
        """Removes dead workers and reconnects the graph deterministically.

        A worker's role is active (it requests averages) or passive (it answers). Edges and roles
        are kept where possible. If all survivors have the same role, they become active and passive
        alternately, in order of ID.

        The first active worker and the first passive worker, by ID, are then linked. Any part of
        the graph that is still disconnected gets an edge to one of these two. A single survivor has
        no neighbours.

        Examples:
          >>> from jaxdec.topology.pairs import Pairs
          >>> Pairs({0: (1, 3), 2: (1, 3)}).without([1])
          Pairs(asks={0: (3,), 2: (3,)})
        """
        import networkx

        gone = set(dead)
        rest = [worker for worker in self.workers if worker not in gone]
        active = {worker for worker in rest if worker in self.asks}
        if not active or len(active) == len(rest):
            active = set(rest[::2])
        graph = networkx.Graph()
        graph.add_nodes_from(rest)
        graph.add_edges_from(
            (i, j)
            for i, others in self.asks.items()
            for j in others
            if {i, j} <= set(rest) and (i in active) != (j in active)
        )
        passive = [worker for worker in rest if worker not in active]
        if passive:
            _join(graph, sorted(active), passive)
        return Pairs({i: tuple(sorted(graph[i])) for i in sorted(active)})


def _join(graph: "networkx.Graph", active: list[int], passive: list[int]) -> None:
    import networkx

    graph.add_edge(active[0], passive[0])
    for part in list(networkx.connected_components(graph)):
        if active[0] in part:
            continue
        answering = sorted(part.intersection(passive))
        if answering:
            graph.add_edge(active[0], answering[0])
        else:
            graph.add_edge(min(part), passive[0])


@functools.lru_cache(maxsize=4)  # A run asks several times.
def pairs(topology: Topology) -> Pairs:
    """Splits a topology's nodes into two sides for asynchronous pairwise averaging.

    An "active" node asks a "passive" neighbour to average their two models. Node 0 is active. The
    result is a bipartite graph with every edge that the topology uses at any step. Its attribute
    `asks` maps each active node to that node's passive neighbours.

    Raises:
      ValueError: If the graph has only one node, is not connected, or is not bipartite.

    Examples:
      >>> import jaxdec
      >>> from jaxdec.topology.pairs import pairs
      >>> pairs(jaxdec.topology.ring(4)).asks
      {0: (1, 3), 2: (1, 3)}
    """
    import networkx

    graph = networkx.empty_graph(topology.n)
    for phase in topology.distinct_phases:
        receivers, sources, _ = blocks.edges(topology, phase)
        graph.add_edges_from(zip(receivers.tolist(), sources.tolist(), strict=True))
    graph.remove_edges_from(networkx.selfloop_edges(graph))
    if topology.n < 2:
        raise ValueError("asynchronous averaging needs at least two workers; set nodes=2 or more")
    if not networkx.is_connected(graph):
        raise ValueError(
            f"{topology.name} is not connected; use a connected graph such as complete_bipartite"
        )
    if not networkx.is_bipartite(graph):
        # Every cycle basis of a non-bipartite graph contains an odd cycle.
        odd = next(cycle for cycle in networkx.cycle_basis(graph) if len(cycle) % 2)
        cycle = " – ".join(map(str, odd))
        raise ValueError(
            f"{topology.name} has an odd cycle ({cycle}), and asynchronous averaging would "
            "deadlock; use complete_bipartite, odd_hops or, with an even number of workers, ring"
        )
    color = networkx.bipartite.color(graph)
    return Pairs({i: tuple(sorted(graph[i])) for i in graph if color[i] == color[0]})
