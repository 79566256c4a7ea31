"""Tracks which workers are alive, and the communication graph between them."""

import threading
from collections.abc import Iterable

from jaxdec.topology.pairs import Pairs


class Group:
    """The workers of a run, as one process knows them. A lost worker never returns.

    Args:
      pairs: The bipartite graph of all workers.
    """

    def __init__(self, pairs: Pairs):
        self._whole = self._pairs = pairs
        self._lost: frozenset[int] = frozenset()
        self._lock = threading.Lock()

    @property
    def workers(self) -> tuple[int, ...]:
        """All workers, the lost ones included."""
        return self._whole.workers

    @property
    def lost(self) -> frozenset[int]:
        return self._lost

    @property
    def living(self) -> tuple[int, ...]:
        return tuple(worker for worker in self.workers if worker not in self._lost)

    @property
    def leader(self) -> int:
        """The lowest surviving worker, whose process writes the logs."""
        return self.living[0]

    def asks(self, worker: int) -> tuple[int, ...]:
        """Returns the neighbours that a worker sends requests to. A passive worker has none."""
        return self._pairs.asks.get(worker, ())

    def neighbours(self, worker: int) -> tuple[int, ...]:
        """Returns the neighbours of an active or passive worker."""
        asking = (i for i, others in self._pairs.asks.items() if worker in others)
        return self.asks(worker) or tuple(asking)

    def lose(self, workers: Iterable[int]) -> frozenset[int]:
        """Marks workers as lost, and returns those that were not already marked."""
        with self._lock:
            new = frozenset(workers) - self._lost
            if new:
                self._lost |= new
                self._pairs = self._whole.without(self._lost)
            return new
