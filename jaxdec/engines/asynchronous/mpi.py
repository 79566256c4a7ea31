"""A worker a process, over MPI: the transport of clusters.

One thread at a time calls MPI: the main one, and from `engine.run` on the communicating one. Under
`mpirun --with-ft ulfm` a process that died is noticed at once; one that is silent is given up (see
`messages`), and killed by those on its host, so that it does not come back: MPI matches messages by
their order, and its next model would be taken for the one that it owed. Where nobody else is on its
host it ends by itself as soon as it goes on; until then mpirun waits for it. A new process in its
place would need all of the others to meet, in calls that block them (shrink, spawn, merge).

A model leaves its device into pinned host memory, which MPI sends from, and comes back from where
MPI put it: one copy each way, and on GPUs one more on the way back, by which XLA pins it. An MPI
that reads the memory of GPUs could do without; JAX has no buffer that it might write to. On CPU
devices all this is tested, on others it was not tried.
"""

import functools
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, TypeVar

import jax
import numpy as np
from jax.flatten_util import ravel_pytree

from jaxdec._typing import PyTree
from jaxdec.engines.asynchronous.messages import ASK, MODEL, NAP, REPLY, Messages
from jaxdec.engines.asynchronous.worker import POLL
from jaxdec.errors import PeerLostError

T = TypeVar("T")
CHUNK = 1 << 26  # bytes of a model in a message, at most
LONGEST = 2e-3  # seconds between two looks at what came


class Counts(Iterator[int]):
    """The gradients that each worker has applied, as far as this process knows; a `worker.Counter`.

    Neighbours tell each other. A worker stops once it knows of `total`, so that in the end there
    are some more.
    """

    def __init__(self, worker: int, total: int, first: Sequence[int]):
        self._worker, self._total = worker, total
        self._known = list(first)

    def __next__(self) -> int:
        if self.applied >= self._total:
            raise StopIteration
        return self.applied

    @property
    def known(self) -> tuple[int, ...]:
        return tuple(self._known)

    @property
    def applied(self) -> int:
        return sum(self._known)

    def count_applied(self) -> int:
        """Count a gradient of this worker; returns how many are known then."""
        self._known[self._worker] += 1
        return self.applied

    def merge(self, others: Sequence[int]) -> None:
        """Merge the counts that another process knows."""
        for worker, count in enumerate(others):
            if worker != self._worker:
                self._known[worker] = max(self._known[worker], count)

    def close(self) -> None:
        """End the iteration."""
        self._total = 0


class Header(NamedTuple):
    """What neighbours say before models travel."""

    exchange: int
    cut: int  # the newest that it has made
    counts: tuple[int, ...]  # `Counts.known`
    lost: frozenset[int]
    accepts: bool = True


class Endpoint:
    """A worker's side of the transport; a `worker.Endpoint`.

    The asking worker sends a header, the other one answers with its own, and then both models
    travel at once. Who sees the group otherwise than the asking worker, or is waiting for an answer
    itself, refuses; both learn from the headers.

    Args:
      messages: of the process.
      counts: which headers carry.
      params: like those that will be sent.
    """

    def __init__(self, messages: Messages, counts: Counts, params: PyTree):
        from mpi4py import MPI

        self._mpi, self._messages, self._counts = MPI, messages, counts
        self._group, self._me = messages.group, messages.world.rank
        self._unpack = jax.jit(ravel_pytree(params)[1])
        self._sharding = jax.tree.leaves(params)[0].sharding
        host = self._sharding.with_memory_kind("pinned_host")
        self._pack = jax.jit(lambda tree: ravel_pytree(tree)[0], out_shardings=host)
        self._seconds: deque[float] = deque(maxlen=20)  # of the last exchanges
        self._left: list[Any] = []  # requests with their buffers, of exchanges that failed
        jax.block_until_ready(self._unpack(self._pack(params)))

    def tend(self) -> float:
        """Handle messages that arrived; returns the seconds until the next call."""
        self._messages.poll()
        return LONGEST

    def ask(self, peer: int, exchange: int, params: PyTree, cut: int) -> tuple[PyTree, int] | None:
        """Average with a passive worker; see `worker.Endpoint`."""
        self._messages.send(peer, ASK, self._header(exchange, cut))
        _, reply = self._wait(peer, lambda: self._messages.receive(REPLY, peer), refuses=True)
        self._learn(reply)
        if not reply.accepts:
            return None
        return self._swap(peer, params), reply.cut

    def next_request(self) -> "Request | None":
        """The oldest request to this worker; None: none came for a while."""
        end, nap = time.monotonic() + POLL, NAP
        while time.monotonic() < end:
            self._messages.poll()
            found = self._messages.receive(ASK)
            if found is not None:
                source, header = found
                if header.lost == self._group.lost and not self._group.asks(self._me):
                    self._learn(header)
                    return Request(self, source, header)
                self._refuse(source, header)
            time.sleep(nap)
            nap = min(2 * nap, LONGEST)
        return None

    def give_up(self, peer: int, why: PeerLostError) -> None:
        """Go on without a neighbour."""
        self._messages.lose([peer], str(why))

    def accept(self, peer: int, exchange: int, params: PyTree, cut: int) -> PyTree:
        """Exchange models with the asking worker; returns its model."""
        self._reply(peer, exchange, cut, accepts=True)
        return self._swap(peer, params)

    def _header(self, exchange: int, cut: int, accepts: bool = True) -> Header:
        return Header(exchange, cut, self._counts.known, self._group.lost, accepts)

    def _reply(self, peer: int, exchange: int, cut: int, accepts: bool) -> None:
        self._messages.send(peer, REPLY, self._header(exchange, cut, accepts))

    def _refuse(self, source: int, header: Header) -> None:
        self._learn(header)
        self._reply(source, header.exchange, 0, accepts=False)

    def _learn(self, header: Header) -> None:
        self._counts.merge(header.counts)
        self._messages.lose(header.lost, "a neighbour found it so")

    def _swap(self, peer: int, params: PyTree) -> PyTree:
        """Send a model and receive another one, whole or not at all."""
        began = time.monotonic()
        comm, byte = self._messages.world.comm, self._mpi.BYTE
        ours = np.asarray(self._pack(params))
        theirs = np.empty_like(ours)
        requests: list[Any] = []
        for at in range(0, ours.nbytes, CHUNK):
            for call, buffer in ((comm.Irecv, theirs), (comm.Isend, ours)):
                part = [buffer.view(np.uint8)[at : at + CHUNK], byte]
                begin = functools.partial(call, part, peer, MODEL)
                requests.append(self._messages.guarded(begin))
        try:
            if None in requests:
                raise PeerLostError(f"worker {peer} is gone")
            self._wait(peer, lambda: self._messages.guarded(lambda: _all_ended(requests)))
        except PeerLostError:
            self._left.append((requests, ours, theirs))
            raise
        other = jax.block_until_ready(self._unpack(jax.device_put(theirs, self._sharding)))
        self._seconds.append(time.monotonic() - began)
        self._messages.usual = statistics.median(self._seconds)
        return other

    def _wait(self, peer: int, done: Callable[[], T | None], refuses: bool = False) -> T:
        nap = NAP
        while (found := done()) is None:
            self._messages.poll()
            if refuses and (asked := self._messages.receive(ASK)) is not None:
                self._refuse(*asked)
            if peer in self._group.lost:
                raise PeerLostError(f"worker {peer} is gone")
            time.sleep(nap)
            nap = min(2 * nap, LONGEST)
        return found


class Request:
    """A `worker.Request` over MPI."""

    def __init__(self, endpoint: Endpoint, source: int, header: Header):
        self._endpoint, self._source = endpoint, source
        self.exchange, self.cut = header.exchange, header.cut

    def answer(self, params: PyTree, cut: int) -> PyTree:
        """Send the own model and the newest cut; returns the asking worker's model."""
        return self._endpoint.accept(self._source, self.exchange, params, cut)


def _all_ended(requests: Sequence[Any]) -> bool | None:
    return all(request.Test() for request in requests) or None
