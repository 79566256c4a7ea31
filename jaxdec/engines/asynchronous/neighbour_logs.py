"""Keeps the events of each MPI worker with its neighbours, so that they outlive the worker."""

import collections
import threading
from array import array
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from jaxdec.engines.asynchronous.replica import Events

# The positions of some events in their worker's log, and then the columns of `Events`.
Excerpt = Sequence[Any]


class NeighbourLogs:
    """Passes each event of this worker to one neighbour, and keeps those that neighbours pass.

    The events travel ahead of the model that they led to. If a worker is lost, the others therefore
    have all events on which their own models depend, unless a neighbour is lost along with it.

    Args:
      own: The growing log of this process's worker.
    """

    def __init__(self, own: Events):
        self._own, self._passed = own, 0
        self._kept: dict[int, tuple[array, Events]] = collections.defaultdict(
            lambda: (array("q"), Events())
        )
        self._lock = threading.Lock()

    def news(self) -> Excerpt:
        """Returns this worker's events since the previous call."""
        first, self._passed = self._passed, len(self._own)
        columns = self._own.between(first, self._passed).columns
        return [list(range(first, self._passed)), *(each.tolist() for each in columns)]

    def keep(self, worker: int, news: Excerpt) -> None:
        """Stores the `news` of a neighbour."""
        with self._lock:
            positions, events = self._kept[worker]
            positions.extend(news[0])
            events.extend(Events(*news[1:]))

    def of(self, worker: int, first: int) -> Excerpt:
        """Returns the kept events of `worker` from position `first` on."""
        with self._lock:
            positions, events = self._kept[worker]
            wanted = np.array(positions) >= first
            return [np.array(each)[wanted] for each in (positions, *events.columns)]


def joined(excerpts: Iterable[Excerpt], first: int) -> Events | None:
    """Restores a log from position `first` on. Returns None if the excerpts leave a gap."""
    positions, *columns = map(np.concatenate, zip(*excerpts, strict=True))
    order = np.argsort(positions)
    if not np.array_equal(positions[order], first + np.arange(len(order))):
        return None
    return Events(*(each[order].tolist() for each in columns))
