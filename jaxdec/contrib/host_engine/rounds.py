"""Looks up which neighbours a node sends to and receives from at each step, and their weights."""

import dataclasses
from typing import NamedTuple

from jaxdec.engines.encoding import Weight
from jaxdec.topology import Topology


class Route(NamedTuple):
    """Describes whom one node receives a model from, and sends its own to, in one transfer.

    A gossip step is split into transfers in which each node receives at most one model. `source` is
    the node to receive from, or None, and `targets` are the nodes to send to. `tag` is the
    transfer's index in the step.

    Each node multiplies the model that it receives by a mixing weight. `weight[1]` is the weight
    that this node uses. `weight[0]` holds the weights that all nodes use, as a tuple indexed by
    node or as one shared number.
    """

    tag: int  # The index of the exchange within its round.
    source: int | None  # None if the node receives nothing.
    targets: tuple[int, ...]
    weight: Weight


@dataclasses.dataclass(frozen=True)
class NeighbourTable:
    """Looks up the neighbours that a node sends to and receives from at a step, and their weights.

    Each weight is reported as a pair. The second entry is the mixing weight that this node gives to
    the received model. The first holds that weight for all nodes, here as one shared number.

    >>> import jaxdec
    >>> rounds = NeighbourTable(jaxdec.topology.one_peer_exponential(4), node=0)
    >>> [(route.source, route.targets, route.weight) for route in rounds.routes(step=1)]
    [(2, (2,), (0.5, 0.5))]
    >>> rounds.weights(1)
    ((0.5, 0.5),)
    """

    topology: Topology
    node: int

    def is_mean(self, step: int) -> bool:
        """Returns whether `step` averages the models of all nodes, rather than of neighbours."""
        return self.topology.is_mean(step)

    def has_receivers(self, step: int) -> bool:
        """Returns whether this node sends its model to a neighbour in a step."""
        return not self.is_mean(step) and any(route.targets for route in self.routes(step))

    def routes(self, step: int) -> list[Route]:
        """Returns one `Route` per transfer of `step`: whom this node receives from and sends to.

        A gossip step is split into transfers in which each node receives from at most one other.
        """
        found = []
        exchanges = self.topology.rounds[step % self.topology.period]
        for tag, (source, weight) in enumerate(exchanges):
            sender = None if source[self.node] == self.node else source[self.node]
            receivers = tuple(i for i, s in enumerate(source) if s == self.node != i)
            own = weight[self.node] if isinstance(weight, tuple) else weight
            found.append(Route(tag, sender, receivers, (weight, own)))
        return found

    def weights(self, step: int) -> tuple[Weight, ...] | None:
        """Returns the mixing weight of each neighbour's model that this node receives at `step`.

        Each entry is a pair: the weights that all nodes use, and the one that this node uses (see
        `Route`). Returns None if that step averages all nodes with an all-reduce.
        """
        if self.is_mean(step):
            return None
        return tuple(route.weight for route in self.routes(step) if route.source is not None)
