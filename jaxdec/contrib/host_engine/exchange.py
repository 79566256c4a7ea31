"""A node's communication thread, which sends and receives arrays while the node computes.

A synchronous step cannot finish without its neighbours, so every wait raises `PeerLostError` once a
process has died or stopped sending heartbeats.
"""

import collections
import concurrent.futures
import itertools
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any

import numpy as np

from jaxdec.contrib.host_engine.rounds import NeighbourTable
from jaxdec.distributed.transport import FIRST_TAG, IDLE_SLEEP, MAX_SLEEP, MIN_SLEEP, Transfer
from jaxdec.distributed.world import World, ring_reduce

IN_FLIGHT = 2  # Concurrent sends. With more, the first bucket would arrive as late as the last.
TAGS_PER_LANE = 1 << 15
Arrived = Future[list[np.ndarray]]
# A coroutine that exchanges one bucket. It yields the transfers that it has to wait for.
BucketProtocol = Iterator[list[Transfer]]


class BackgroundExchange:
    """A context manager whose background thread exchanges arrays with a node's neighbours.

    The model is sent in buckets, which are groups of parameters packed into one flat array.

    Args:
      world: The MPI processes, all of which must enter the context.
      rounds: The neighbours that this node receives from and sends to at each step.
      like: For each bucket, an array with the shape and dtype of its gossip messages.
      steps: The number of steps of the run. The thread expects no messages for later steps.
    """

    def __init__(
        self, world: World, rounds: NeighbourTable, like: Sequence[np.ndarray], steps: int
    ):
        self.world, self._transport = world, world.transport
        self._rounds, self._like, self._steps = rounds, like, steps
        self._active: list[tuple[BucketProtocol, list[Transfer]]] = []
        self._outgoing: collections.deque[tuple[np.ndarray, int, int, int]] = collections.deque()
        self._sending: list[Transfer] = []
        # Receives by (step, bucket), posted one step early because a neighbour may be ahead.
        self._posted: dict[tuple[int, int], tuple[list[np.ndarray], list[Transfer]]] = {}
        self._buffers: dict[tuple[int, int, int], np.ndarray] = {}
        self._wake, self._ended = threading.Event(), threading.Event()
        self._executor = concurrent.futures.ThreadPoolExecutor(1)
        self._counts = collections.Counter[int]()  # The collectives of each lane so far.
        self._error: BaseException | None = None
        self._newest: tuple[Arrived, float] = Future(), 0.0  # A collective and its start time.
        self._seconds = 0.0  # The duration of the collective that finished last.

    def __enter__(self) -> "BackgroundExchange":
        self.world.barrier()  # Heartbeats are expected from here on.
        self._thread: Future[Any] = self._executor.submit(self._run)
        return self

    def __exit__(self, *raised: object) -> None:
        self._ended.set()
        self._executor.shutdown()

    def start(self, step: int, number: int, message: np.ndarray) -> Arrived:
        """Starts exchanging one bucket (a group of parameters) with the neighbours.

        Within a step, call this for the buckets in index order. A bucket's transfer from the
        previous step must have finished first.

        Args:
          step: The step, which selects the mixing matrix.
          number: The index of the bucket.
          message: The flat array to send. The caller must not use it afterwards.

        Returns:
          A future of the neighbours' messages, or of the sum over all nodes if this step averages
          all nodes. The received arrays are reused as buffers, and are overwritten two steps later.
        """
        arrived: Arrived = Future()
        if self._rounds.is_mean(step):
            self._add(self._reduce(message, np.add, self._tag(number), arrived))
        else:
            self._add(self._gossip(step, number, message, arrived))
        return arrived

    def permute(
        self, message: np.ndarray, pairs: Sequence[tuple[int, int]], lane: int
    ) -> Callable[[], np.ndarray]:
        """Starts the equivalent of `lax.ppermute`, and returns a function that waits for it.

        `pairs` lists (source, destination) ranks. `lane` identifies an independent sequence of
        collectives, so that several threads can communicate at once. Within a lane, all processes
        must call this method and `all_reduce` in the same order.
        """
        arrived: Arrived = Future()
        rank, tag, buffer = self.world.rank, self._next_tag(lane), np.zeros_like(message)
        self._outgoing.extend((message, j, tag, 0) for i, j in pairs if i == rank)

        def protocol() -> BucketProtocol:
            yield [self._transport.receive(buffer, i, tag) for i, j in pairs if j == rank]
            arrived.set_result([buffer])

        self._add(protocol())
        return self._track(arrived)

    def all_reduce(
        self, message: np.ndarray, combine: np.ufunc, lane: int
    ) -> Callable[[], np.ndarray]:
        """Starts reducing an array over all nodes, and returns a function that waits for it.

        `combine` is the reduction, such as `np.add`. `lane` is a channel number, which lets several
        threads communicate at once. On each channel, all processes must start their collectives in
        the same order.
        """
        arrived: Arrived = Future()
        self._add(self._reduce(message, combine, self._next_tag(lane), arrived))
        return self._track(arrived)

    def give_way(self) -> None:
        """Waits until the newest collective has finished, so that the link is probably idle.

        It does not wait for a collective that has taken twice as long as the previous one. That
        collective's peer may itself be waiting for the caller.
        """
        arrived, began = self._newest
        concurrent.futures.wait([arrived], max(0, began + 2 * self._seconds - time.monotonic()))

    def _track(self, arrived: Arrived) -> Callable[[], np.ndarray]:
        """Times a collective that has just started, and returns a function that waits for it."""
        began = time.monotonic()

        def record(_: Arrived) -> None:
            self._seconds = time.monotonic() - began

        self._newest = arrived, began
        arrived.add_done_callback(record)
        return lambda: self.get(arrived)[0]

    def abort(self, error: BaseException) -> None:
        """Makes every call that waits for communication raise `error`, now and later.

        Any thread may call this.
        """
        self._error = error

    def _add(self, protocol: BucketProtocol) -> None:
        self._active.append((protocol, []))
        self._wake.set()

    def get[T](self, arrived: "Future[T]") -> T:
        """Waits for arrays from other nodes, and returns them.

        `arrived` is the future that the method `start` returned when the transfer began.

        Raises:
          PeerLostError: A process is lost.
        """
        concurrent.futures.wait([arrived, self._thread], return_when="FIRST_COMPLETED")
        return (arrived if arrived.done() else self._thread).result()

    def _run(self) -> None:
        sleep = MIN_SLEEP
        while not self._ended.is_set():
            self._transport.poll()
            self._transport.beat()
            self.world.check()
            if self._error is not None:
                raise self._error
            sleep = MIN_SLEEP if self._advance() else min(2 * sleep, MAX_SLEEP)
            self._wake.wait(sleep if self._active or self._sending else IDLE_SLEEP)
            self._wake.clear()
        self._transport.flush()

    def _advance(self) -> bool:
        """Resumes the gossip and all-reduce operations whose MPI transfers have finished.

        It also starts any queued sends.

        Returns whether any progress was made.
        """
        progressed, is_done = False, self._transport.is_done
        for protocol, awaited in list(self._active):  # `start` may append meanwhile.
            if all(map(is_done, awaited)):
                progressed = True
                try:
                    awaited[:] = next(protocol)
                except StopIteration:
                    self._active.remove((protocol, awaited))
        self._sending = list(itertools.filterfalse(is_done, self._sending))
        while self._outgoing and len(self._sending) < IN_FLIGHT:
            self._sending.append(self._transport.send(*self._outgoing.popleft()))
            progressed = True
        return progressed

    def _gossip(
        self, step: int, number: int, message: np.ndarray, arrived: Arrived
    ) -> BucketProtocol:
        """Sends `message` to this step's neighbours, and collects their messages.

        `arrived` is a `Future`, whose result will be the collected messages. `number` is the index
        of the bucket (group of parameters) that `message` holds. This generator yields the MPI
        transfers that it has to wait for.
        """
        posted = self._posted.pop((step, number), None)
        buffers, transfers = posted or self._receive(step, number)
        if step + 1 < self._steps and not self._rounds.is_mean(step + 1):
            self._posted[step + 1, number] = self._receive(step + 1, number)
        self._outgoing.extend(
            (message, target, self._tag(number, route.tag), self._like[number].nbytes)
            for route in self._rounds.routes(step)
            for target in route.targets
        )
        yield transfers
        arrived.set_result(buffers)

    def _reduce(
        self, message: np.ndarray, combine: np.ufunc, tag: int, arrived: Arrived
    ) -> BucketProtocol:
        """Reduces the array `message` in place over all nodes, by a ring all-reduce with `combine`.

        This generator yields the MPI transfers that it has to wait for, and finally passes the
        result to the future `arrived`.
        """
        n, rank = self.world.size, self.world.rank
        for sent, received in ring_reduce(message, rank, n, combine):
            self._outgoing.append((sent, (rank + 1) % n, tag, 0))
            yield [self._transport.receive(received, (rank - 1) % n, tag)]
        arrived.set_result([message])

    def _receive(self, step: int, number: int) -> tuple[list[np.ndarray], list[Transfer]]:
        """Starts receiving the neighbours' values of the `number`-th group of parameters.

        Returns the receive buffers and the pending MPI transfers.
        """
        buffers: list[np.ndarray] = []
        transfers = []
        for route in self._rounds.routes(step):
            if route.source is not None:
                key, tag = (number, len(buffers), step % 2), self._tag(number, route.tag)
                if key not in self._buffers:
                    self._buffers[key] = np.empty_like(self._like[number])
                buffers.append(self._buffers[key])
                transfers.append(self._transport.receive(buffers[-1], route.source, tag))
        return buffers, transfers

    def _next_tag(self, lane: int) -> int:
        self._counts[lane] += 1
        return (lane + 1) * TAGS_PER_LANE + self._counts[lane] % TAGS_PER_LANE

    def _tag(self, number: int, exchange: int = 0) -> int:
        return FIRST_TAG + exchange * len(self._like) + number
