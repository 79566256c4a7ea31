"""The transport between workers that are threads of one process: queues."""

import queue
from collections.abc import Sequence

import jax

from jaxdec._typing import PyTree
from jaxdec.engines.asynchronous.shardings import Sharding
from jaxdec.engines.asynchronous.worker import POLL
from jaxdec.errors import PeerLostError


class Request:
    """A `worker.Request`; the asking worker waits for what comes into `answers`."""

    def __init__(self, exchange: int, params: PyTree, cut: int):
        self.exchange, self.cut = exchange, cut
        self._params = params
        self.answers: queue.SimpleQueue[tuple[PyTree, int]] = queue.SimpleQueue()
        self.sharding: Sharding | None = None  # of the worker that answers

    def answer(self, params: PyTree, cut: int) -> PyTree:
        """Send the own model and the newest cut; returns the asking worker's model."""
        self.answers.put((params, cut))
        return jax.device_put(self._params, self.sharding)


class Endpoint:
    """One worker's side of the transport.

    Args:
      worker: its number.
      inboxes: of all workers.
      sharding: of the models that it is sent.
      deadline: seconds to wait for an answer.
    """

    def __init__(
        self,
        worker: int,
        inboxes: Sequence["queue.SimpleQueue[Request]"],
        sharding: Sharding,
        deadline: float,
    ):
        self._worker, self._inboxes, self._sharding = worker, inboxes, sharding
        self._deadline = deadline

    def tend(self) -> float:
        """Return the seconds until the next call; queues need no handling."""
        return POLL

    def ask(self, peer: int, exchange: int, params: PyTree, cut: int = 0) -> tuple[PyTree, int]:
        """Send a model and the newest cut to a passive worker, and get its own.

        Raises:
          PeerLostError: it did not answer in time.
        """
        request = Request(exchange, params, cut)
        self._inboxes[peer].put(request)
        try:
            answer, newest = request.answers.get(timeout=self._deadline)
        except queue.Empty:
            raise PeerLostError(
                f"worker {peer} has not answered worker {self._worker} for {self._deadline:g} s"
            ) from None
        return jax.device_put(answer, self._sharding), newest

    def next_request(self) -> Request | None:
        """The oldest request to this worker; None: none came for a while."""
        try:
            found = self._inboxes[self._worker].get(timeout=POLL)
        except queue.Empty:
            return None
        found.sharding = self._sharding
        return found

    def give_up(self, peer: int, why: PeerLostError) -> None:
        """Raise: in one process a neighbour that does not answer is a bug."""
        raise why


def connect(workers: int, shardings: Sequence[Sharding], deadline: float) -> list[Endpoint]:
    """An endpoint for each worker, which share the shardings in turn."""
    inboxes: list[queue.SimpleQueue[Request]] = [queue.SimpleQueue() for _ in range(workers)]
    return [Endpoint(i, inboxes, shardings[i % len(shardings)], deadline) for i in range(workers)]
