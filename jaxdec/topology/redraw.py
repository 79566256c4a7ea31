"""Draws a random graph, and the links that fail, anew for each round of gossip."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import numpy as np

from jaxdec._lazy import lazy_imports
from jaxdec.topology import blocks, spectrum
from jaxdec.topology.core import Topology

with lazy_imports():
    import scipy.sparse

# Some draws of a small directed graph are balanced by chance, so this many are looked at.
_SAMPLES = 16


def derived_seed(*numbers: int) -> int:
    """Returns a seed for a random stream that is independent of those of the `numbers`."""
    return int(np.random.SeedSequence(numbers).generate_state(1)[0])


@dataclasses.dataclass(frozen=True)
class Redrawn:
    """A function from the number of a round to its sparse mixing matrix.

    Attributes:
      graph: The topology without failures, or a function from a seed to one.
      seed: The seed of all rounds.
      drop_probability: The probability that a link fails, as in `drop_links`.
      lazy: Whether to replace each mixing matrix W by (I + W)/2.
    """

    graph: Topology | Callable[[int], Topology]
    seed: int
    drop_probability: float = 0.0
    lazy: bool = False

    def __call__(self, step: int) -> scipy.sparse.csr_array:
        graph = self._drawn(step)
        receiver, source, weight = blocks.messages(graph, step)
        if self.drop_probability:
            ends = np.stack([receiver, source])
            if spectrum.is_symmetric(graph, step % graph.period):  # Both directions fail together.
                ends.sort(axis=0)
            links, link_of_edge = np.unique(ends[0] * graph.n + ends[1], return_inverse=True)
            rng = np.random.default_rng([self.seed, step, 1])
            weight = weight * (rng.random(len(links)) >= self.drop_probability)[link_of_edge]
        weight = weight / 2 if self.lazy else weight
        sent = scipy.sparse.csr_array((weight, (receiver, source)), shape=(graph.n, graph.n))
        by_sender = graph.column_stochastic or self.drop_probability
        return sent + scipy.sparse.diags_array(1 - sent.sum(axis=0 if by_sender else 1))

    @property
    def column_stochastic(self) -> bool:
        """Whether only the columns of the matrices sum to one."""
        for step in range(_SAMPLES if callable(self.graph) else 1):
            graph = self._drawn(step)
            are_symmetric = (spectrum.is_symmetric(graph, t) for t in graph.distinct_phases)
            if graph.column_stochastic or (self.drop_probability and not all(are_symmetric)):
                return True
        return False

    def _drawn(self, step: int) -> Topology:
        return self.graph(derived_seed(self.seed, step)) if callable(self.graph) else self.graph
