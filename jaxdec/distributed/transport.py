"""Non-blocking messages between MPI processes, and the detection of failed peers.

The "host" and "async" training engines send all their MPI messages through `Transport`. A message
is either a raw buffer, or a control message made of JSON values and arrays. Nothing is pickled.

Under `mpirun --with-ft ulfm`, MPI reports a dead process at once. A hung process is detected by its
missing heartbeats. Another process on the same host then kills the hung one, so that mpirun can
exit. A hung process that could not be killed exits if it ever wakes up.

A dead or hung process is called lost. It never rejoins a running job, because rejoining would need
MPI calls that block all other processes.
"""

import collections
import contextlib
import json
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import numpy as np

from jaxdec.distributed.heartbeat import Heartbeat
from jaxdec.errors import LeftBehindError

if TYPE_CHECKING:
    from mpi4py import MPI

T = TypeVar("T")
CHUNK_BYTES = 1 << 26  # The largest MPI message. MPI's own limit is 2 GiB.
FIRST_TAG = 2  # Smaller tags are reserved for control messages.
_JSON_TAG, _ARRAY_TAG = range(FIRST_TAG)
MIN_SLEEP, MAX_SLEEP = 1e-4, 1e-3  # Seconds between two polls.
IDLE_SLEEP = 0.02  # The longest sleep if no transfer is in progress.
HEARTBEAT_SECONDS = 0.5
TIMEOUT_SECONDS = 10.0


class Transfer(NamedTuple):
    """A send or receive in progress. See `Transport.is_done`."""

    peer: int
    requests: list["MPI.Request"]  # The chunks that have not completed yet.


def chunks(buffer: np.ndarray, capacity: int) -> list[np.ndarray]:
    """Splits a buffer into chunks of at most `CHUNK_BYTES` bytes, one per MPI message.

    `capacity` is the size of the receiver's buffer. If that is larger, empty chunks are added so
    that both sides use the same number of messages.

    >>> [chunk.nbytes for chunk in chunks(np.zeros(3), capacity=CHUNK_BYTES + 1)]
    [24, 0]
    """
    data = buffer.reshape(-1).view(np.uint8)
    return [data[at : at + CHUNK_BYTES] for at in range(0, max(capacity, 1), CHUNK_BYTES)]


class Transport:
    """Sends and receives for one MPI process. Any thread may call any method.

    Messages make progress only while some thread calls `poll`.

    Args:
      comm: The communicator of all processes.
      survives_failures: Whether MPI keeps running when a process dies.

    Attributes:
      comm: The communicator that `send` and `receive` use. For each training run, `start_run` sets
        it to a new duplicate of the constructor's `comm`.
      hosts: Maps each rank to its hostname and process ID. Empty until the caller fills it in.
      lost: Maps each rank that died or timed out to a description of what happened.
      failed: For each rank that reported an error: the arrival time, exit code and message.
      timeout: Seconds of silence after which the others may consider this process lost.
      on_lost: Called with the rank and the reason when a process is lost.
    """

    def __init__(self, comm: "MPI.Comm", survives_failures: bool):
        from mpi4py import MPI

        self._mpi, self._control, self._survives_failures = MPI, comm, survives_failures
        self.comm, self.rank, self.size = comm, comm.rank, comm.size
        self.hosts: dict[int, tuple[str, int]] = {}
        self.lost: dict[int, str] = {}
        self.failed: dict[int, tuple[float, int, str]] = {}
        self.timeout = TIMEOUT_SECONDS
        self.on_lost: Callable[[int, str], None] = lambda rank, reason: None
        self._lock, self._run = threading.RLock(), 0
        self._sends: list[Transfer] = []
        self._receives: list[Transfer] = []  # Keeps alive the buffers that MPI may still write to.
        self._arriving: dict[int, list[Iterator[bool]]] = collections.defaultdict(list)
        self._inbox: dict[tuple[int, str], list[tuple[int, Any]]] = {}
        self._heard, self._timeouts = [0.0] * self.size, [TIMEOUT_SECONDS] * self.size
        self._heartbeat = Heartbeat(
            HEARTBEAT_SECONDS, lambda: self.post_to_peers("heartbeat", self.timeout)
        )

    @property
    def peers(self) -> list[int]:
        """The ranks of the other processes, except those that have died or timed out."""
        return [rank for rank in range(self.size) if rank != self.rank and rank not in self.lost]

    def start_run(self) -> None:
        """Starts a new training run, which will not receive leftover messages from earlier runs.

        Blocks until all ranks have called it.
        """
        self.comm, self.timeout = self._control.Dup(), TIMEOUT_SECONDS
        self._run += 1

    def send(self, buffer: np.ndarray, peer: int, tag: int, capacity: int = 0) -> Transfer:
        """Starts sending a buffer to the rank `peer`.

        If the receiver's buffer is larger than `buffer`, set `capacity` to the larger size in
        bytes.
        """
        parts = chunks(buffer, capacity or buffer.nbytes)
        return self._start(self.comm.Isend, parts, peer, tag, self._sends)

    def receive(self, buffer: np.ndarray, peer: int, tag: int) -> Transfer:
        """Starts receiving into a contiguous buffer."""
        parts = chunks(buffer, buffer.nbytes)
        return self._start(self.comm.Irecv, parts, peer, tag, self._receives)

    def is_done(self, transfer: Transfer) -> bool:
        """Returns whether a send or receive has completed.

        If the peer dies during the transfer, the result stays False.
        """
        peer, requests = transfer
        with self._lock:
            while requests and peer not in self.lost and self.call(requests[0].Test, peer):
                del requests[0]
            return not requests

    def post(self, peer: int, channel: str, message: Any) -> list[Transfer]:
        """Starts sending a control message. Messages to one peer arrive in order.

        Args:
          peer: The receiving rank, which may be this one.
          channel: The name of the queue from which the receiver reads the message with `take`.
          message: JSON values and arrays. Tuples arrive as lists, and arrays as NumPy arrays.
            The arrays must not be modified until they are sent.

        Returns:
          The pending sends, which can be tested with `is_done`.
        """
        parts: list[np.ndarray] = []

        def describe(value: Any) -> dict[str, Any]:
            array = np.asarray(value, order="C")
            parts.extend(chunks(array, array.nbytes))
            return {"__array__": (array.shape, array.dtype.name)}

        text = json.dumps((self._run, channel, message), default=describe).encode()
        with self._lock:
            return [
                self._start(self._control.Isend, [text], peer, _JSON_TAG, self._sends),
                self._start(self._control.Isend, parts, peer, _ARRAY_TAG, self._sends),
            ]

    def post_to_peers(self, channel: str, message: Any) -> None:
        """Starts sending a control message to all other processes."""
        for peer in self.peers:
            self.post(peer, channel, message)

    def take(self, channel: str, source: int | None = None) -> tuple[int, Any] | None:
        """Pops the oldest control message from the receive queue named `channel`.

        Returns (sender's rank, message), or None if there is no message. If `source` is given, only
        messages from that rank are considered.
        """
        with self._lock:
            messages = self._inbox.get((self._run, channel), [])
            matches = (i for i, (sender, _) in enumerate(messages) if source in (None, sender))
            return next(map(messages.pop, matches), None)

    def poll(self) -> None:
        """Lets MPI progress on pending sends, receives control messages, and detects dead peers.

        Raises:
          LeftBehindError: The other processes have excluded this process from the run.
        """
        status = self._mpi.Status()
        with self._lock:
            self._sends[:] = [each for each in self._sends if not self.is_done(each)]
            self._receives[:] = [each for each in self._receives if each.requests]
            while self.call(lambda: self._control.Iprobe(tag=_JSON_TAG, status=status)):
                source, text = status.source, bytearray(status.count)
                header = self._start(self._control.Irecv, [text], source, _JSON_TAG, self._receives)
                self._arriving[source].append(self._read_message(header, text))
                self._heard[source] = time.monotonic()
            for readers in self._arriving.values():
                while len(readers) > 0 and next(readers[0], True):
                    del readers[0]
            self._drop_dead()

    def wait(self, condition: Callable[[], T | None]) -> T:
        """Polls until `condition` returns a true value, and returns that value."""
        sleep, began = 0.0, time.monotonic()
        while not (result := condition()):
            time.sleep(sleep)
            self.poll()
            sleep = min(max(2 * sleep, MIN_SLEEP), MAX_SLEEP)
            if not (self._sends or self._receives):  # A long wait should not keep a core busy.
                sleep = min(max(sleep, (time.monotonic() - began) / 25), IDLE_SLEEP)
        return result

    def flush(self) -> None:
        """Waits up to one second for this process's pending MPI sends to complete."""
        deadline = time.monotonic() + 1.0
        self.wait(
            lambda: time.monotonic() > deadline or all(x.peer in self.lost for x in self._sends)
        )

    def beat(self) -> None:
        """Sends a heartbeat if one is due, and excludes silent peers from the run.

        A peer counts as silent once its heartbeat is overdue.

        An engine's communication thread calls this throughout training, also while it waits for a
        peer. Processes that are waiting for a hung peer thus keep sending heartbeats, and only the
        hung one is excluded.
        """
        with self._lock:
            for peer in self.peers if self._heartbeat.beat() else ():
                if self._heartbeat.is_overdue(self._heard[peer], self._timeouts[peer]):
                    reason = f"it has been silent for {self._timeouts[peer]:.3g} s"
                    host, pid = self.hosts[peer]
                    if [self.hosts[i][0] for i in (self.rank, *self.peers)].count(host) == 1:
                        reason += f", and mpirun will not exit until process {pid} on {host} does"
                    self.post_to_peers("lost", (peer, reason))  # The peer too, in case it wakes up.
                    self.drop([peer], reason)

    @contextlib.contextmanager
    def keep_alive(self) -> Iterator[None]:
        """Sends heartbeats from an extra thread for the duration of the `with` block.

        Use it around work that may block the communication thread, which normally sends them.
        """
        ended = threading.Event()

        def run() -> None:
            with contextlib.suppress(LeftBehindError):  # The other threads raise it too.
                while not ended.wait(HEARTBEAT_SECONDS / 2):
                    self.poll()
                    self.beat()

        thread = threading.Thread(target=run)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def shrink(self) -> "MPI.Comm":
        """Returns a communicator of the surviving processes, once all of them have called this."""
        return self._control.Shrink()

    def are_lost_dead(self) -> bool:
        """Returns whether MPI has confirmed that every process in `self.lost` is dead.

        `self.lost` also lists processes that only stopped sending heartbeats, and those may still
        be alive. Returns False if `self.lost` is empty.
        """
        return 0 < len(self.lost) <= self._control.Ack_failed()

    def drop(self, ranks: Iterable[int], reason: str) -> None:
        """Excludes each process in `ranks` from the run, and kills it if it is on this host.

        Raises:
          LeftBehindError: `ranks` includes this process.
        """
        with self._lock:
            for rank in sorted(set(ranks) - self.lost.keys()):
                self.lost[rank] = reason
                if rank == self.rank:
                    break
                self.on_lost(rank, reason)
                if self.hosts and self.hosts[rank][0] == self.hosts[self.rank][0]:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(self.hosts[rank][1], signal.SIGKILL)
        if self.rank in self.lost:
            raise LeftBehindError(
                f"worker {self.rank} sent no heartbeat in time, so the other workers dropped it; "
                "it rejoins when the run is resumed from a checkpoint"
            )

    def call(self, function: Callable[[], T], *peers: int) -> T | None:
        """Calls `function`, an MPI operation with the ranks `peers`, and returns its result.

        Returns None if the operation fails because a process has died. Every rank in `peers` is
        then excluded from the run, as is any other rank that MPI reports dead.
        """
        try:
            return function()
        except self._mpi.Exception as error:
            deaths = self._mpi.ERR_PROC_FAILED, self._mpi.ERR_PROC_FAILED_PENDING
            if error.Get_error_class() not in deaths:
                raise
            self._drop_dead(*peers)
            return None

    def _drop_dead(self, *ranks: int) -> None:
        """Excludes from the run the processes in `ranks`, and all others that MPI reports dead."""
        if self._survives_failures and self._control.Ack_failed():
            dead, everyone = self._control.Get_failed(), self._control.Get_group()
            ranks += tuple(dead.Translate_ranks(None, everyone))
            dead.free()
            everyone.free()
        self.drop(ranks, "its process has died")

    def _start(
        self,
        operation: Callable[..., "MPI.Request"],
        parts: Iterable[np.ndarray | bytes | bytearray],
        peer: int,
        tag: int,
        active: list[Transfer],
    ) -> Transfer:
        """Starts the non-blocking send or receive `operation` on each buffer in `parts`.

        The requests form one `Transfer`, which is appended to the list `active` and returned.
        """
        with self._lock:
            requests = self.call(lambda: [operation(part, peer, tag) for part in parts], peer)
            active.append(Transfer(peer, [self._mpi.Request()] if requests is None else requests))
            return active[-1]

    def _read_message(self, header: Transfer, text: bytearray) -> Iterator[bool]:
        """Receives one control message, and handles it or adds it to the inbox.

        A control message is a JSON header followed by zero or more arrays. `header` is the transfer
        that is receiving the JSON into the buffer `text`. This generator yields False until the
        whole message has arrived.
        """
        source, parts = header.peer, []

        def allocate(value: dict[str, Any]) -> Any:
            if "__array__" not in value:
                return value
            array = np.empty(*value["__array__"])
            parts.extend(chunks(array, array.nbytes))
            return array

        yield from iter(lambda: self.is_done(header), True)
        run, channel, message = json.loads(text, object_hook=allocate)
        arrays = self._start(self._control.Irecv, parts, source, _ARRAY_TAG, self._receives)
        yield from iter(lambda: self.is_done(arrays), True)
        match channel:
            case "heartbeat":
                self._timeouts[source] = message
            case "lost":
                self.drop([message[0]], message[1])
            case "failed":
                self.failed[source] = time.monotonic(), *message
            case _:
                self._inbox.setdefault((run, channel), []).append((source, message))
