"""Tracks which workers are alive, and the communication graph between them."""

import threading
from collections.abc import Iterable

from jaxdec.topology.pairs import Pairs


class Group:
    """One process's view of which workers are alive, and which of them are neighbours.

    A worker that has died or stopped responding is marked as lost for the rest of the run.

    Args:
      pairs: The bipartite graph whose edges connect the workers that may average their models.
    """

    def __init__(self, pairs: Pairs):
        self._whole = self._pairs = pairs
        self._lost: frozenset[int] = frozenset()
        self._lock = threading.Lock()

    @property
    def workers(self) -> tuple[int, ...]:
        """The indices of all workers, including those that have died or stopped responding."""
        return self._whole.workers

    @property
    def lost(self) -> frozenset[int]:
        return self._lost

    @property
    def living(self) -> tuple[int, ...]:
        return tuple(worker for worker in self.workers if worker not in self._lost)

    @property
    def leader(self) -> int:
        """The lowest index of any surviving worker. That worker's process writes the logs."""
        return self.living[0]

    def asks(self, worker: int) -> tuple[int, ...]:
        """Returns the neighbours with which `worker` may initiate a model exchange.

        The result is empty for a passive worker, which only answers the requests of others.
        """
        return self._pairs.asks.get(worker, ())

    def neighbours(self, worker: int) -> tuple[int, ...]:
        """Returns the indices of all workers with which `worker` can average its model.

        This includes both the neighbours that it sends requests to and those that it answers.
        """
        asking = (i for i, others in self._pairs.asks.items() if worker in others)
        return self.asks(worker) or tuple(asking)

    def lose(self, workers: Iterable[int]) -> frozenset[int]:
        """Marks workers as dead or unresponsive, and returns those that were not already marked."""
        with self._lock:
            new = frozenset(workers) - self._lost
            if new:
                self._lost |= new
                self._pairs = self._whole.without(self._lost)
            return new
