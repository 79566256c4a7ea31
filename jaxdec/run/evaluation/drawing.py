"""Draws the examples of test batches at random, for metrics that couple the examples of a batch.

A batch of consecutive examples would hold a single class if the test set is sorted. The draw is the
same in every run.
"""

from collections.abc import Sequence

import jax
import numpy as np

from jaxdec.data.dataset import Batch, Examples, Subset
from jaxdec.data.normalize import leading_sizes


def in_batches(examples: Examples, rows: int) -> Examples:
    """Returns the examples in an order that puts a random draw into each batch of `rows`."""
    sizes = np.diff([*range(0, len(examples), rows), len(examples)])
    return Subset(examples, np.concatenate(_draw(sizes))) if len(sizes) > 1 else examples


def from_batches(batches: list[Batch]) -> list[Batch]:
    """Returns batches of the same sizes. Those with rows of one shape have exchanged them."""
    alike: dict[object, list[Batch]] = {}
    for i, batch in enumerate(batches):
        leaves, structure = jax.tree.flatten(batch)
        has_rows = len(leading_sizes(batch)) == 1 and all(x.ndim for x in leaves)
        kind = (structure, *((x.shape[1:], x.dtype) for x in leaves)) if has_rows else i
        alike.setdefault(kind, []).append(batch)
    return [batch for group in alike.values() for batch in _exchanged(group)]


def _exchanged(batches: list[Batch]) -> list[Batch]:
    if len(batches) == 1:
        return batches
    joined = jax.tree.map(lambda *x: np.concatenate(x), *batches)
    drawn = _draw([leading_sizes(batch)[0] for batch in batches])
    return [jax.tree.map(lambda x, rows=rows: x[rows], joined) for rows in drawn]


def _draw(sizes: Sequence[int] | np.ndarray) -> list[np.ndarray]:
    """Returns the indices of each batch, in ascending order."""
    # Unlike a `Generator`, this draws the same numbers in all versions of NumPy.
    order = np.random.RandomState(1).permutation(sum(sizes))
    return [np.sort(each) for each in np.split(order, np.cumsum(sizes)[:-1])]


class Joined:
    """The examples of several splits, one after another."""

    def __init__(self, parts: Sequence[Examples]):
        self._parts, self._starts = parts, np.cumsum([0, *map(len, parts)])
        self.groups = np.repeat(np.arange(len(parts)), np.diff(self._starts))

    def __len__(self) -> int:
        return len(self.groups)

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        owners = self.groups[indices]
        taken = [
            self._parts[i].take(indices[owners == i] - self._starts[i], rng)
            for i in np.unique(owners)
        ]
        places = np.argsort(np.argsort(owners, kind="stable"))
        return jax.tree.map(lambda *x: np.concatenate(x)[places], *taken)
