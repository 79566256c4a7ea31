"""Gossip of simulated nodes that looks up the senders for a traced `phase`, instead of branching.

XLA cannot fuse a branch with the optimizer's update, so a branch costs a copy of all models.
"""

import dataclasses
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdec._typing import PyTree
from jaxdec.gossip.gossip import Gossip
from jaxdec.gossip.permute import Link
from jaxdec.topology import Topology


def suits(topology: Topology) -> bool:
    """Returns whether a topology has several rounds, which differ only in senders and weights.

    >>> import jaxdec
    >>> suits(jaxdec.topology.one_peer_exponential(4)), suits(jaxdec.topology.ring(4))
    (True, False)
    """
    sizes = [len(topology.rounds[phase]) for phase in topology.distinct_phases]
    is_special = topology.means or topology.column_stochastic
    return len(sizes) > 1 and len(set(sizes)) == 1 and not is_special


@dataclasses.dataclass(frozen=True)
class LookedUp(Gossip):
    """A `Gossip` for nodes under `vmap`. It runs the same code in all rounds if the graph `suits`.

    Attributes:
      step: The traced number of the current call's round, or None outside such a call.
    """

    step: jax.Array | None = None

    def _at(self, phase: int | jax.Array, every: int = 1) -> Gossip:
        if isinstance(phase, int | np.integer) or not suits(self.topology):
            return self
        return dataclasses.replace(self, step=phase // every)

    def _select_round(
        self, round_: Callable[..., PyTree], phase: int | jax.Array, *operands: PyTree
    ) -> PyTree:
        return super()._select_round(round_, phase if self.step is None else 0, *operands)

    def _exchanges(self, phase: int) -> list[Link]:
        if self.step is None:
            return super()._exchanges(phase)
        graph, me = self.topology, lax.axis_index(self.axis_name)
        distinct, rows = np.unique(list(map(graph.phase, range(graph.period))), return_inverse=True)
        row = jnp.asarray(rows)[self.step % graph.period]
        links = []
        for exchanges in zip(*(graph.rounds[each] for each in distinct), strict=True):
            sources = np.array([each.source for each in exchanges], np.int32)
            weights = np.array([np.broadcast_to(each.weight, graph.n) for each in exchanges])
            values = tuple(np.unique(weights).tolist())
            mine = values[0] if len(values) == 1 else jnp.asarray(weights)[row, me]
            links.append(Link(jnp.asarray(sources)[row, me], values, mine, None))
        return links
