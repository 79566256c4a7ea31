"""Pairwise model exchanges between workers that are threads of one process."""

import queue
from collections.abc import Sequence

import jax

from jaxdec._typing import PyTree
from jaxdec.engines.asynchronous.shardings import Sharding
from jaxdec.engines.asynchronous.worker import POLL
from jaxdec.errors import PeerLostError


class ThreadRequest:
    """A request to exchange models, whose sender waits for the reply on the queue `answers`."""

    def __init__(self, exchange: int, params: PyTree, cut: int):
        self.exchange, self.cut = exchange, cut
        self._params = params
        self.answers: queue.SimpleQueue[tuple[PyTree, int]] = queue.SimpleQueue()
        self.sharding: Sharding | None = None  # Set by the worker that answers.

    def answer(self, params: PyTree, cut: int) -> PyTree:
        """Sends `params` to the requesting neighbour, and returns that neighbour's parameters.

        `cut` is the number of this worker's latest copy for `worker.Cuts`.
        """
        self.answers.put((params, cut))
        return jax.device_put(self._params, self.sharding)


class ThreadEndpoint:
    """Exchanges models with other worker threads through queues. Implements `worker.Endpoint`.

    Args:
      worker: The index of this worker.
      inboxes: The request queue of every worker.
      sharding: Where to place the models that this worker receives.
      deadline: Seconds to wait for an answer.
    """

    def __init__(
        self,
        worker: int,
        inboxes: Sequence["queue.SimpleQueue[ThreadRequest]"],
        sharding: Sharding,
        deadline: float,
    ):
        self._worker, self._inboxes, self._sharding = worker, inboxes, sharding
        self._deadline = deadline

    def tend(self) -> float:
        """Returns how many seconds the worker may wait before it calls this method again.

        The MPI endpoint also processes incoming messages here. Threads do not need that.
        """
        return POLL

    def ask(self, peer: int, exchange: int, params: PyTree, cut: int = 0) -> tuple[PyTree, int]:
        """Sends `params` and `cut` to the neighbour `peer`, and returns the neighbour's pair.

        `exchange` is the ID of this exchange.

        `cut` is the number of this worker's latest copy for `worker.Cuts`.

        Raises:
          PeerLostError: `peer` did not answer in time.
        """
        request = ThreadRequest(exchange, params, cut)
        self._inboxes[peer].put(request)
        try:
            answer, newest = request.answers.get(timeout=self._deadline)
        except queue.Empty:
            raise PeerLostError(
                f"worker {peer} has not answered worker {self._worker} for {self._deadline:g} s"
            ) from None
        return jax.device_put(answer, self._sharding), newest

    def next_request(self) -> ThreadRequest | None:
        """Returns the oldest pending request from a neighbour to exchange models.

        Returns None if no request arrives within `POLL` seconds.
        """
        try:
            found = self._inboxes[self._worker].get(timeout=POLL)
        except queue.Empty:
            return None
        found.sharding = self._sharding
        return found

    def give_up(self, peer: int, why: PeerLostError) -> None:
        """Raises `why`, the error that reports that worker `peer` did not answer in time.

        Training does not continue without `peer`, because a thread only stops answering if there is
        a bug.
        """
        raise why


def connect(workers: int, shardings: Sequence[Sharding], deadline: float) -> list[ThreadEndpoint]:
    """Returns one `ThreadEndpoint` per worker thread, through which it swaps models.

    `workers` is the number of workers. `shardings` say where received models are placed, and are
    assigned to the workers round-robin. `deadline` is the reply timeout in seconds.
    """
    inboxes: list[queue.SimpleQueue[ThreadRequest]] = [queue.SimpleQueue() for _ in range(workers)]
    return [
        ThreadEndpoint(i, inboxes, shardings[i % len(shardings)], deadline) for i in range(workers)
    ]
