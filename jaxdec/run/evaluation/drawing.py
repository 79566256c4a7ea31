"""Draws the examples of test batches at random, for estimates of metrics that mix rows.

A batch of consecutive examples would hold a single class if the test set is sorted. The draw is the
same in every run.
"""

import numpy as np

from jaxdec.data.dataset import Examples, Subset


def in_batches(examples: Examples, rows: int) -> Examples:
    """Returns the examples in an order that puts a random draw into each batch of `rows`."""
    # Unlike a `Generator`, this draws the same numbers in all versions of NumPy.
    order = np.random.RandomState(1).permutation(len(examples))
    batches = [np.sort(each) for each in np.split(order, range(rows, len(order), rows))]
    return Subset(examples, np.concatenate(batches)) if len(batches) > 1 else examples
