"""Gossip whose graph, and the importance of whose nodes, are arguments of the compiled step."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import ArrayLike

from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError
from jaxdec.gossip import selection, wire
from jaxdec.gossip.gossip import Gossip
from jaxdec.gossip.permute import PermuteLink, difference, psum, sender
from jaxdec.topology import Topology, blocks, changing
from jaxdec.topology.blocks import Edges

# Up to this many neighbours, a node reads one after the other, in a single pass over its model.
# Beyond it, the edges are summed by a scatter, whose cost does not depend on the largest degree.
UNROLLED = 8


class EdgeArrays(NamedTuple):
    """The messages of one round, sorted by receiver and padded with edges of weight 0."""

    first: ArrayLike  # [nodes + 1]: the index of each node's first edge, and the number of edges.
    receiver: ArrayLike  # [capacity]
    source: ArrayLike  # [capacity]
    weight: ArrayLike  # [capacity]

    @classmethod
    def padded(cls, edges: Edges, n: int, capacity: int) -> "EdgeArrays":
        """Returns the arrays for `edges` between `n` nodes, with room for `capacity` edges."""
        padding = 0, capacity - len(edges.source)
        ends = (np.pad(x, padding, constant_values=n - 1).astype(np.int32) for x in edges[:2])
        first = np.searchsorted(edges.receiver, np.arange(n + 1)).astype(np.int32)
        return cls(
            first,
            next(ends),
            next(ends),
            np.pad(edges.weight, padding).astype(jnp.result_type(float)),
        )


def balance_by_mass(topology: Topology) -> Topology:
    """Returns the graph on which nodes with masses gossip in place of `topology`.

    Changing the weight of a link in only one direction would unbalance a doubly stochastic matrix.
    In one that is only column-stochastic, the sender keeps that weight.
    """
    return topology if topology.column_stochastic else changing.undirected(topology)


@dataclasses.dataclass(frozen=True)
class DynamicGraphGossip(Gossip):
    """The gossip of one step, on a graph and with masses of the nodes that are traced arrays.

    With masses m, node i gives its neighbour j the weight W[i, j] min(1, m_j / m_i), and a global
    average is weighted by m. If W is symmetric, both preserve the mean over nodes weighted by m.
    A node of mass 0 is absent: nobody reads its value.

    Attributes:
      graph: The edges, which replace those of `topology` except in a global average. They are
        only for simulated nodes. None uses the permutations of `topology`.
      degree: An upper bound of the number of edges that a node receives on.
      least: A lower bound of the weights, which sets the rounding of lossy messages.
      mass: The mass of each node, or None if all are equal.
      phase: The number of the round that `graph` belongs to. It replaces a traced phase, unless
        it is None.
      rounds: For each round of `topology`, the first one that runs the same code. None means that
        rounds share their code only if they have the same mixing matrix.
      periodic: For each period above 1, the edges for calls with that period as `every`.
      choose: Given this operator and a call's `phase` and `every`, it returns the operator for the
        round that the call asks for. None gives every call the step's own round.
      known: The topology to which the other fields belong. A copy of this operator with another
        `topology` runs as `on(topology)` does.
    """

    graph: EdgeArrays | None = None
    degree: int = 0
    least: float = 1.0
    mass: jax.Array | None = None
    phase: int | jax.Array | None = 0
    rounds: tuple[int, ...] | None = None
    periodic: Mapping[int, EdgeArrays] = dataclasses.field(default_factory=dict)
    choose: Callable[["DynamicGraphGossip", int | jax.Array, int], "DynamicGraphGossip"] | None = (
        None
    )
    known: Topology | None = None

    def _on(self, topology: Topology) -> "DynamicGraphGossip":
        topology = topology if self.mass is None else balance_by_mass(topology)
        return self._copy_as(
            DynamicGraphGossip, topology=topology, known=topology, mass=self.mass, phase=None
        )

    def _surplus(self, phase: int) -> jax.Array:
        is_given = self.graph is not None and not self.topology.is_mean(phase)
        edges: Any = self.graph if is_given else blocks.messages(self.topology, phase)
        receiver, source = jnp.asarray(edges.receiver), jnp.asarray(edges.source)
        weight = edges.weight * self._share(receiver, source)
        sums = jnp.zeros(self.topology.n).at[receiver].add(weight).at[source].add(-weight)
        return sums[lax.axis_index(self.axis_name)]

    def gathered(self, message: jax.Array) -> jax.Array:
        if self.mass is not None:
            raise ConfigError(
                "participation and weight_nodes cannot be combined with an optimizer that gathers "
                "the messages of all nodes, such as sparseloco; leave them out"
            )
        return super().gathered(message)

    def _select_round(
        self, round_: Callable[..., PyTree], phase: int | jax.Array, *operands: PyTree
    ) -> PyTree:
        if self.phase is not None and not isinstance(phase, int | np.integer):
            phase = self.phase
        if isinstance(phase, int | np.integer) or self.rounds is None:
            return super()._select_round(round_, phase, *operands)
        return selection.switch(self, round_, self.rounds, phase, *operands)

    def _at(self, phase: int | jax.Array, every: int = 1) -> Gossip:
        if self.known is not None and self.topology != self.known:
            return dataclasses.replace(self, topology=self.known).on(self.topology)
        own = self
        if every > 1 and self.phase is not None:
            graph = self.periodic.get(every)
            own = dataclasses.replace(self, graph=graph, phase=self.phase // every)
        return own if self.choose is None or phase is self.phase else self.choose(own, phase, every)

    def _exchanges(self, phase: int) -> list[PermuteLink]:
        me, is_mean = lax.axis_index(self.axis_name), self.topology.is_mean(phase)
        if self.graph is None or is_mean:
            links = super()._exchanges(phase)
        else:
            first, _, source, weight = map(jnp.asarray, self.graph)
            slots = first[me] + jnp.arange(self.degree)
            is_used = slots < first[me + 1]
            senders = jnp.where(is_used, source[slots], me)
            weights = jnp.where(is_used, weight[slots], 0)
            links = [
                PermuteLink(j, self.least, w, None) for j, w in zip(senders, weights, strict=True)
            ]
        if (mass := self.mass) is None:
            return links

        def weighed(link: PermuteLink) -> PermuteLink:
            j = sender(link, self.axis_name)
            share = mass[j] / mass.mean() if is_mean else self._share(me, j)
            return link._replace(mine=link.mine * share)

        return list(map(weighed, links))

    def _share(self, receiver: ArrayLike, source: ArrayLike) -> jax.Array:
        """Returns the fraction of its weight that an edge keeps."""
        if self.mass is None:
            return jnp.ones(())
        ours, theirs = self.mass[receiver], self.mass[source]
        return jnp.minimum(ours, theirs) / jnp.where(ours > 0, ours, 1)

    def _mean(self, x: jax.Array) -> jax.Array:
        if self.mass is None:
            return super()._mean(x)
        shares = (self.mass / self.mass.sum()).astype(x.dtype)
        if self.graph is None:
            return psum(shares[lax.axis_index(self.axis_name)] * x, self.axis_name)
        # For simulated nodes, a matrix product is faster than a sum of products.
        return jnp.tensordot(shares, lax.all_gather(x, self.axis_name), 1, precision="highest")

    def links(self, phase: int) -> list[PermuteLink] | None:
        is_scattered = self.graph is not None and self.degree > UNROLLED
        return [] if is_scattered and not self.topology.is_mean(phase) else super().links(phase)

    def _combine(
        self,
        x: jax.Array,
        form: wire.Format,
        links: list[PermuteLink],
        key: jax.Array | None,
        lossy: bool,
    ) -> tuple[jax.Array, jax.Array]:
        if links or self.graph is None:
            return super()._combine(x, form, links, key, lossy)
        _, receiver, source, weight = map(jnp.asarray, self.graph)
        message, decode = form.encode(x, key)
        own = decode(message)
        everyone = lax.all_gather(own, self.axis_name)

        def term(i: jax.Array, j: jax.Array, weight: jax.Array) -> jax.Array:
            weight = (weight * self._share(i, j)).astype(own.dtype)
            return difference(everyone[i], [(everyone[j], weight, self.least)], is_lossy=lossy)

        terms = jax.vmap(term)(receiver, source, weight)
        sums = jax.ops.segment_sum(terms, receiver, len(everyone), indices_are_sorted=True)
        return own, sums[lax.axis_index(self.axis_name)]
