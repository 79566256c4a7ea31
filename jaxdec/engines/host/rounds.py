"""The senders, receivers and mixing weights of one node in each round of a topology."""

import dataclasses
from typing import NamedTuple

from jaxdec.engines.encoding import Weight
from jaxdec.topology import Topology


class Route(NamedTuple):
    """The node to receive from and the nodes to send to, in one transfer of a gossip round."""

    tag: int  # The index of the exchange within its round.
    source: int | None  # None if the node receives nothing.
    targets: tuple[int, ...]
    weight: Weight


@dataclasses.dataclass(frozen=True)
class Rounds:
    """Looks up a node's senders, receivers and mixing weights in each gossip round of a topology.

    >>> import jaxdec
    >>> rounds = Rounds(jaxdec.topology.one_peer_exponential(4), node=0)
    >>> [(route.source, route.targets, route.weight) for route in rounds.routes(step=1)]
    [(2, (2,), (0.5, 0.5))]
    >>> rounds.weights(1)
    ((0.5, 0.5),)
    """

    topology: Topology
    node: int

    def is_mean(self, step: int) -> bool:
        """Returns whether a step's round is a global average."""
        return self.topology.is_mean(step)

    def has_receivers(self, step: int) -> bool:
        """Returns whether this node sends its model to a neighbour in a step."""
        return not self.is_mean(step) and any(route.targets for route in self.routes(step))

    def routes(self, step: int) -> list[Route]:
        """Returns this node's sender, receivers and weight for each transfer in a step's gossip."""
        found = []
        exchanges = self.topology.rounds[step % self.topology.period]
        for tag, (source, weight) in enumerate(exchanges):
            sender = None if source[self.node] == self.node else source[self.node]
            receivers = tuple(i for i, s in enumerate(source) if s == self.node != i)
            own = weight[self.node] if isinstance(weight, tuple) else weight
            found.append(Route(tag, sender, receivers, (weight, own)))
        return found

    def weights(self, step: int) -> tuple[Weight, ...] | None:
        """Returns the weights of the models received in a step, or None for a global average."""
        if self.is_mean(step):
            return None
        return tuple(route.weight for route in self.routes(step) if route.source is not None)
