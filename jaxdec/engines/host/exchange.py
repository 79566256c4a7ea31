"""The communication thread of a node, which exchanges buckets while the node computes.

Synchronous training cannot continue without a neighbour, so a process that dies or stops sending
heartbeats ends the run. The same command then resumes it from a checkpoint.
"""

import collections
import concurrent.futures
import itertools
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from typing import Any, TypeVar

import numpy as np

from jaxdec.distributed.transport import FIRST_TAG, MAX_SLEEP, MIN_SLEEP, Transfer
from jaxdec.distributed.world import World
from jaxdec.engines.host.rounds import Rounds

T = TypeVar("T")
IN_FLIGHT = 2  # Concurrent sends. With more, the first bucket would arrive as late as the last.
Arrived = Future[list[np.ndarray]]
# A coroutine that exchanges one bucket. It yields the transfers that it has to wait for.
BucketProtocol = Iterator[list[Transfer]]


class Exchange:
    """A context manager whose thread exchanges buckets with the neighbours of each round.

    Args:
      world: The MPI processes, all of which must enter the context.
      rounds: This node's senders and receivers in each round.
      like: For each bucket, an array with the shape and dtype of its gossip messages.
      steps: The number of steps of the run. No receives are posted for later steps.
    """

    def __init__(self, world: World, rounds: Rounds, like: Sequence[np.ndarray], steps: int):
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

    def __enter__(self) -> "Exchange":
        self.world.meet()  # Heartbeats are expected from here on.
        self._thread: Future[Any] = self._executor.submit(self._run)
        return self

    def __exit__(self, *raised: object) -> None:
        self._ended.set()
        self._executor.shutdown()

    def start(self, step: int, number: int, message: np.ndarray) -> Arrived:
        """Starts exchanging a bucket.

        Start the buckets of a step in order, and each only after its previous step has arrived.

        Args:
          step: The step, which selects the round.
          number: The index of the bucket.
          message: The flat array to send. The caller must not use it afterwards.

        Returns:
          A future of the neighbours' messages, or of the sum over all nodes if the round is a
          global average. The arrays are overwritten two steps later.
        """
        arrived: Arrived = Future()
        protocol = self._sum if self._rounds.is_mean(step) else self._gossip
        self._active.append((protocol(step, number, message, arrived), []))
        self._wake.set()
        return arrived

    def get(self, arrived: "Future[T]") -> T:
        """Waits for a future that `start` returned, and returns its result.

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
            sleep = MIN_SLEEP if self._advance() else min(2 * sleep, MAX_SLEEP)
            self._wake.wait(sleep)
            self._wake.clear()
        self._transport.flush()

    def _advance(self) -> bool:
        """Resumes the buckets whose transfers are complete. Returns whether anything happened."""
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
        """Exchanges a bucket with the neighbours of a round."""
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

    def _sum(self, step: int, number: int, message: np.ndarray, arrived: Arrived) -> BucketProtocol:
        """Sums a bucket over all nodes by a ring all-reduce.

        Each shard is summed once and then copied, so all nodes get bitwise equal sums.
        """
        del step
        n, rank, tag = self.world.size, self.world.rank, self._tag(number)
        shards = np.array_split(message, n)
        for hop in range(2 * (n - 1)):
            self._outgoing.append((shards[(rank - hop) % n], (rank + 1) % n, tag, 0))
            shard, is_sum = shards[(rank - hop - 1) % n], hop < n - 1
            received = np.empty_like(shard) if is_sum else shard
            yield [self._transport.receive(received, (rank - 1) % n, tag)]
            if is_sum:
                shard += received
        arrived.set_result([message])

    def _receive(self, step: int, number: int) -> tuple[list[np.ndarray], list[Transfer]]:
        """Posts the receives of a bucket for one step, and returns their buffers and transfers."""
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

    def _tag(self, number: int, exchange: int = 0) -> int:
        return FIRST_TAG + exchange * len(self._like) + number
