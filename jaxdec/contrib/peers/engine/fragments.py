"""Divides a model's entries into the fragments that peers exchange, one in each round."""

import math
from typing import NamedTuple

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.contrib.peers.protocol.dense import BLOCK
from jaxdec.contrib.peers.protocol.pacing import MAX_FRAGMENTS

TOLERANCE = 0.05  # A fragment may exceed the mean size by this share,
MIN_CUT = 2**16  # or by this many entries, before one of its arrays is cut.


class ArraySpan(NamedTuple):
    """The entries from `start` to `stop` of a model's flattened array number `array`."""

    array: int
    start: int
    stop: int

    @property
    def size(self) -> int:
        return self.stop - self.start


def divide(params: PyTree, count: int, cuts: bool) -> list[list[ArraySpan]]:
    """Returns the spans of each fragment, in the order of the arrays.

    Fragments begin as the whole arrays that other engines exchange. The largest one sets the delay,
    so with `cuts` it passes the ends of its arrays to the smallest.

    >>> divide([np.empty(3 * 2**20), np.empty(2**20)], 2, cuts=True)[1]
    [ArraySpan(array=0, start=2097152, stop=3145728), ArraySpan(array=1, start=0, stop=1048576)]
    """
    sizes = [math.prod(np.shape(x)) for x in jax.tree.leaves(params)]
    fragments = [list[ArraySpan]() for _ in range(count)]
    for array, owner in SyncSchedule(count, 0, count).assign(params).items():
        fragments[owner].append(ArraySpan(array, 0, sizes[array]))
    mean = sum(sizes) // count
    while cuts and _size(max(fragments, key=_size)) - mean > max(TOLERANCE * mean, MIN_CUT):
        giver = max(fragments, key=_size)
        taker = min(fragments, key=_size)
        span = max(giver, key=lambda span: span.size)
        moved = min(_size(giver) - mean, mean - _size(taker), span.size)
        cut = (span.stop - moved) // BLOCK * BLOCK
        giver.remove(span)
        giver += [span._replace(stop=cut)] * (cut > span.start)
        taker.append(span._replace(start=cut))
    return [sorted(spans) for spans in fragments]


def largest_share(params: PyTree, count: int, cuts: bool) -> float:
    """Returns the share of the entries that the largest of `count` fragments holds."""
    sizes = [*map(_size, divide(params, count, cuts))]
    return max(sizes) / max(sum(sizes), 1)


def shares(params: PyTree, cuts: bool, given: int = 1) -> list[float]:
    """Returns `largest_share` for 1, 2, ... fragments: all that "auto" tries, or those given."""
    most = min(max(MAX_FRAGMENTS, given), len(jax.tree.leaves(params)))
    return [largest_share(params, count, cuts) for count in range(1, most + 1)]


def _size(spans: list[ArraySpan]) -> int:
    return sum(span.size for span in spans)
