"""Divides the microbatches of a step among nodes of unequal speed."""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree


@dataclasses.dataclass(frozen=True)
class Shares:
    """The number of microbatches that each node computes in a step.

    The microbatches and their PRNG keys are those of equal shares, numbered node by node. The first
    node takes the first `counts[0]` of them, the second node the next ones, and so on.

    Examples:
      >>> Shares((1, 3)).deal(np.array([[0, 1, 2, 3], [4, 5, 6, 7]]), nodes=[0, 1]).tolist()
      [[[0, 2], [0, 2], [0, 2]], [[1, 3], [4, 6], [5, 7]]]
    """

    counts: tuple[int, ...]

    @property
    def mean(self) -> int:
        """The number of microbatches in an equal share."""
        return sum(self.counts) // len(self.counts)

    @property
    def most(self) -> int:
        """The number of microbatches in the largest share."""
        return max(self.counts)

    @property
    def numbers(self) -> np.ndarray:
        """The microbatches of each node, as [nodes, most]. Its last one is repeated as padding."""
        ends = np.cumsum(self.counts)[:, np.newaxis]
        firsts = ends - np.array(self.counts)[:, np.newaxis]
        return np.minimum(firsts + np.arange(self.most), ends - 1)

    def count(self, axes: Any) -> jax.Array:
        """Returns this node's count, in a function that is mapped over the nodes' `axes`."""
        return jnp.asarray(self.counts)[jax.lax.axis_index(axes)]

    def sources(self, nodes: Sequence[int]) -> tuple[int, ...]:
        """Returns the nodes whose equal shares contain the microbatches of `nodes`."""
        return tuple(np.unique(self.numbers[list(nodes)] // self.mean).tolist())

    def deal(self, batch: PyTree, nodes: Sequence[int]) -> PyTree:
        """Turns the batches of `sources(nodes)` into microbatches [nodes, most, examples, ...]."""
        source, index = np.divmod(self.numbers[list(nodes)], self.mean)
        row = np.searchsorted(self.sources(nodes), source)

        def deal(x: np.ndarray) -> np.ndarray:
            microbatches = x.reshape(len(x), x.shape[1] // self.mean, self.mean, *x.shape[2:])
            return microbatches[row, :, index]

        return jax.tree.map(deal, batch)

    def abstract(self, batch: PyTree) -> PyTree:
        """Returns the shapes of one node's microbatches, given those of an equal share."""
        return jax.tree.map(
            lambda x: x.update(shape=(self.most, x.shape[0] // self.mean, *x.shape[1:])), batch
        )


def fastest_counts(seconds: Sequence[float], microbatches: int) -> np.ndarray:
    """Returns the counts, each at least 1, with which a step ends soonest.

    `seconds` holds each node's time for one microbatch.

    >>> fastest_counts([3.0, 1.3, 1.3, 1.0], microbatches=20).tolist()
    [2, 6, 5, 7]
    """
    counts = np.ones(len(seconds), int)
    for _ in range(microbatches - len(seconds)):
        counts[np.argmin((counts + 1) * seconds)] += 1
    return counts
