"""Draws the examples of test batches at random, for estimates of metrics that mix rows.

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
    """Returns batches of the same sizes, which have exchanged their rows."""
    joined = jax.tree.map(lambda *x: np.concatenate(x), *batches)
    drawn = _draw([leading_sizes(batch)[0] for batch in batches])
    return [jax.tree.map(lambda x, rows=rows: x[rows], joined) for rows in drawn]


def _draw(sizes: Sequence[int] | np.ndarray) -> list[np.ndarray]:
    """Returns the indices of each batch, in ascending order."""
    # Unlike a `Generator`, this draws the same numbers in all versions of NumPy.
    order = np.random.RandomState(1).permutation(sum(sizes))
    return [np.sort(each) for each in np.split(order, np.cumsum(sizes)[:-1])]
