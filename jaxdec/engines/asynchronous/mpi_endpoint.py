"""Pairwise model exchanges between workers that are MPI processes.

Models are sent from host memory and received into it. GPU-aware MPI cannot avoid the copies to and
from the device, because JAX has no buffer that MPI may write to.
"""

import math
import statistics
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdec._arrays import aligned_empty
from jaxdec._typing import PyTree
from jaxdec.distributed.transport import FIRST_TAG, MAX_SLEEP
from jaxdec.distributed.world import World
from jaxdec.engines.asynchronous import pinned
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.neighbour_logs import Excerpt, NeighbourLogs
from jaxdec.engines.asynchronous.worker import POLL
from jaxdec.errors import PeerLostError

ASK, REPLY = "ask", "reply"  # The channels of the headers.
TIMEOUT_EXCHANGES = 10.0  # A process counts as silent after this many typical exchanges,
MIN_TIMEOUT, MAX_TIMEOUT = 3.0, 60.0  # but within these limits, in seconds.
BUSY_EXCHANGES = 3.0  # A worker is busy once it has waited for its device for this many exchanges,
MIN_BUSY = 0.2  # and for at least this many seconds.


def heartbeat_timeout(usual: float) -> float:
    """Returns the seconds without a heartbeat after which a process counts as silent.

    `usual` is the typical number of seconds that the process needs to swap models with a neighbour.
    The timeout is 10 times `usual`, clipped to between 3 and 60 seconds.

    A heartbeat may queue behind a model on the network, so larger models need longer timeouts.

    >>> [heartbeat_timeout(seconds) for seconds in (0.002, 0.8, 30.0)]
    [3.0, 8.0, 60.0]
    """
    return min(max(TIMEOUT_EXCHANGES * usual, MIN_TIMEOUT), MAX_TIMEOUT)


class Counts(Iterator[int]):
    """Tracks how many gradients each worker has applied, as far as this process knows.

    Neighbours share their counts whenever they average their models. A worker stops once the counts
    that it knows add up to `total`, the number of gradients to train for. A worker learns of the
    others' progress with a delay, so a run applies slightly more than `total` gradients. The class
    implements the `worker.Counter` protocol.
    """

    def __init__(self, worker: int, total: int, first: Sequence[int]):
        self._worker, self._total = worker, total
        self._known, self._limit = list(first), math.inf
        self._lock = threading.Condition()

    def __next__(self) -> int:
        with self._lock:
            while self.applied >= self._limit and self._total:
                self._lock.wait()
            if self.applied >= self._total:
                raise StopIteration
            return self.applied

    def allow(self, limit: float) -> None:
        """Lets the worker start gradients until it knows that `limit` of them have been applied."""
        with self._lock:
            self._limit = limit
            self._lock.notify_all()

    @property
    def known(self) -> tuple[int, ...]:
        return tuple(self._known)

    @property
    def applied(self) -> int:
        return sum(self._known)

    def count_applied(self) -> int:
        """Records that this worker applied a gradient, and returns the total over all workers."""
        self._known[self._worker] += 1
        return self.applied

    def merge(self, others: Iterable[tuple[int, int]]) -> None:
        """Updates this process's record of how many gradients each other worker has applied.

        `others` holds pairs of a worker and its count. The higher of the two counts is kept.
        """
        with self._lock:
            for worker, count in others:
                if worker != self._worker:
                    self._known[worker] = max(self._known[worker], count)

    def close(self) -> None:
        """Sets the number of gradients to train for to 0, so that the worker starts no more."""
        with self._lock:
            self._total = 0
            self._lock.notify_all()


class ExchangeHeader(NamedTuple):
    """The control message that two workers send each other before they exchange models."""

    exchange: int
    cut: int  # The number of the sender's latest global snapshot.
    counts: Sequence[int]  # The sender's `Counts.known`.
    lost: Sequence[int]  # The workers that the sender knows to be lost.
    accepts: bool = True
    news: Excerpt | None = None  # The sender's latest events, if its model follows.


class MpiEndpoint:
    """Exchanges a worker's model with its neighbours over MPI. Implements `worker.Endpoint`.

    The initiating worker sends a small header, its neighbour replies with another, and then both
    send their models at the same time. A worker declines a request if it is waiting for a reply
    itself or for its device, or if the two disagree on which workers are lost (dead or
    unresponsive). Both workers update `counts` and `group` from the header that they receive, even
    if the request is declined.

    Args:
      world: The MPI processes.
      group: The workers. The endpoint removes those that are lost.
      counts: How many gradients each worker has applied. Every header carries these numbers.
      params: An example of the parameters as they are sent, after any compression. Only the shapes
        and dtypes are used. If it is in pinned memory, so are the models that arrive.
      warn: Called with a warning text when a worker is lost.
      reuses_buffers: Whether each exchange overwrites the arrays that the previous one returned.
      logs: Supplies and keeps the events that the headers carry, if the run records a trace.
    """

    def __init__(
        self,
        world: World,
        group: Group,
        counts: Counts,
        params: PyTree,
        warn: Callable[[str], None],
        *,
        reuses_buffers: bool = False,
        logs: NeighbourLogs | None = None,
    ):
        self._transport, self._group, self._counts = world.transport, group, counts
        self._logs = logs

        def on_lost(worker: int, reason: str) -> None:
            group.lose([worker])
            warn(f"worker {worker} is lost: {reason}; {len(group.living)} workers remain")

        self._transport.on_lost = on_lost
        self._like = jax.eval_shape(lambda tree: tree, params)
        self._seconds: deque[float] = deque(maxlen=20)  # Durations of the latest exchanges.
        self._reuses_buffers = reuses_buffers
        self._pinned = pinned.sharding_of(jax.tree.leaves(params)[0])
        self._buffers = self._new_buffers() if reuses_buffers else []
        self._busy_after = MIN_BUSY
        self._tended: float | None = None  # When the communication thread last polled.

    def tend(self) -> float:
        """Processes MPI messages and heartbeats. Returns the seconds until the next call is due."""
        self._tended = time.monotonic()
        self._transport.poll()
        self._transport.beat()
        return 2 * MAX_SLEEP

    def keep_alive(self, limit: float) -> None:
        """Acts for the communication thread while that waits for the device.

        Another thread must call this regularly. It sends heartbeats, and declines requests so that
        the neighbours can turn to other workers. After `limit` seconds the device is taken to hang.
        The heartbeats then stop, and the others go on without this worker.
        """
        absent = 0.0 if self._tended is None else time.monotonic() - self._tended
        if MIN_BUSY < absent < limit:
            self._transport.poll()
            self._transport.beat()
            if absent > self._busy_after:
                self._take_request(is_free=False)

    def ask(self, peer: int, exchange: int, params: PyTree, cut: int) -> tuple[PyTree, int] | None:
        """Sends `params` to the neighbour `peer`, and returns the peer's parameters and `cut`.

        Returns None if the peer declines. `exchange` is the ID of this exchange.

        `cut` is the number of this worker's latest copy for `worker.Cuts`.
        """

        def take_reply() -> tuple[int, Any] | None:
            self._take_request(is_free=False)
            return self._transport.take(REPLY, peer)

        self._send_header(peer, ASK, exchange, cut)
        reply = self._read_header(*self._wait(take_reply, peer))
        return (self._swap(peer, params), reply.cut) if reply.accepts else None

    def next_request(self) -> "MpiRequest | None":
        """Returns the oldest pending request from a neighbour to exchange models.

        Returns None if no request arrives within `POLL` seconds.
        """
        deadline = time.monotonic() + POLL
        request = self._wait(lambda: self._take_request() or time.monotonic() > deadline)
        return request if isinstance(request, MpiRequest) else None

    def give_up(self, peer: int, why: PeerLostError) -> None:
        """Marks the unresponsive neighbour `peer` as lost, with the error `why` as the reason."""
        self._transport.drop([peer], str(why))

    def accept(self, peer: int, exchange: int, params: PyTree, cut: int) -> PyTree:
        """Accepts `peer`'s request to average: sends `params`, and returns `peer`'s parameters.

        `exchange` is the ID of the request.

        `cut` is the number of this worker's latest copy for `worker.Cuts`.
        """
        self._send_header(peer, REPLY, exchange, cut)
        return self._swap(peer, params)

    def _take_request(self, is_free: bool = True) -> "MpiRequest | None":
        """Returns a neighbour's pending request to exchange models, or None if there is none.

        A request that this worker cannot serve, for example because it is busy (`is_free` is
        false), is declined, and the result is None too.
        """
        if (arrived := self._transport.take(ASK)) is not None:
            source, header = arrived[0], self._read_header(*arrived)
            is_passive = not self._group.asks(self._transport.rank)
            if is_free and is_passive and set(header.lost) == self._group.lost:
                return MpiRequest(self, source, header)
            self._send_header(source, REPLY, header.exchange, 0, accepts=False)
        return None

    def _send_header(
        self, peer: int, channel: str, exchange: int, cut: int, accepts: bool = True
    ) -> None:
        news = self._logs.news() if self._logs and accepts else None
        lost = list(self._group.lost)
        header = ExchangeHeader(exchange, cut, self._counts.known, lost, accepts, news)
        self._transport.post(peer, channel, header)

    def _read_header(self, source: int, fields: list[Any]) -> ExchangeHeader:
        """Parses the `ExchangeHeader` that the neighbour `source` sent before a model exchange.

        The header says how many gradients each worker has applied, and which workers have failed.
        This process updates its own records of both.
        """
        header = ExchangeHeader(*fields)
        self._counts.merge(enumerate(header.counts))
        if self._logs and header.news:
            self._logs.keep(source, header.news)
        self._transport.drop(header.lost, "a neighbour reported it")
        return header

    def _swap(self, peer: int, params: PyTree) -> PyTree:
        """Sends a model to a peer, and returns the peer's model once all of it has arrived."""
        began, transport = time.monotonic(), self._transport
        theirs = self._buffers or self._new_buffers()
        self._buffers = []  # If the exchange fails, MPI may still write to them.
        ours = jax.device_get(jax.tree.leaves(params))
        transfers = [transport.receive(x, peer, FIRST_TAG) for x in theirs]
        transfers += [transport.send(np.asarray(x), peer, FIRST_TAG) for x in ours]
        self._wait(lambda: all(map(transport.is_done, transfers)), peer)
        if self._reuses_buffers:
            self._buffers = theirs
        self._seconds.append(time.monotonic() - began)
        usual = statistics.median(self._seconds)
        transport.timeout = heartbeat_timeout(usual)
        self._busy_after = BUSY_EXCHANGES * usual
        return jax.tree.unflatten(jax.tree.structure(self._like), theirs)

    def _new_buffers(self) -> list[np.ndarray]:
        likes = jax.tree.leaves(self._like)
        if self._pinned is None:
            return [aligned_empty(x.shape, x.dtype) for x in likes]
        return [pinned.empty(x.shape, x.dtype, self._pinned) for x in likes]

    def _wait[T](self, condition: Callable[[], T | None], peer: int | None = None) -> T:
        """Waits until `condition()` returns a true value, and sends heartbeats meanwhile.

        Returns that value. Raises `PeerLostError` if the worker `peer` dies or times out first.
        """

        def checked() -> T | None:
            self._tended = time.monotonic()
            self._transport.beat()
            if peer in self._group.lost:
                raise PeerLostError(f"worker {peer} was lost during an exchange")
            return condition()

        return self._transport.wait(checked)


class MpiRequest:
    """A `worker.ExchangeRequest` that was received over MPI."""

    def __init__(self, endpoint: MpiEndpoint, source: int, header: ExchangeHeader):
        self._endpoint, self._source = endpoint, source
        self.exchange, self.cut = header.exchange, header.cut

    def answer(self, params: PyTree, cut: int) -> PyTree:
        """Sends `params` to the requesting neighbour, and returns that neighbour's parameters.

        `cut` is the number of this worker's latest copy for `worker.Cuts`.
        """
        return self._endpoint.accept(self._source, self.exchange, params, cut)
