"""Non-blocking messages between MPI processes, and the detection of failed peers.

The "host" and "async" training engines send all their MPI messages through `Transport`. A message
is either a raw buffer, or a control message made of built-in data and arrays. Nothing is pickled.

Under `mpirun --with-ft ulfm`, MPI reports a dead process at once. A hung process is detected by its
missing heartbeats. Another process on the same host then kills the hung one, so that mpirun can
exit. A hung process that could not be killed exits if it ever wakes up.

A silent process on another host may instead be cut off by a network outage, and both sides of an
outage see the same silence. They wait for the network to return. If it does not, at most one side
of an asynchronous run goes on, and all other processes raise `PeerTimeoutError`.

A process that is dead, hung or cut off is called lost. It never rejoins a running job, because
rejoining would need MPI calls that block all other processes.
"""

import collections
import contextlib
import math
import os
import signal
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from jaxdec.distributed import messages
from jaxdec.distributed.heartbeat import Heartbeat
from jaxdec.errors import LeftBehindError, PeerTimeoutError, print_warning

if TYPE_CHECKING:
    from mpi4py import MPI

CHUNK_BYTES = 1 << 26  # The largest MPI message. MPI's own limit is 2 GiB.
FIRST_TAG = 2  # Smaller tags are reserved for control messages.
_JSON_TAG, _ARRAY_TAG = range(FIRST_TAG)
MIN_SLEEP, MAX_SLEEP = 1e-4, 1e-3  # Seconds between two polls.
IDLE_SLEEP = 0.02  # The longest sleep if no transfer is in progress.
HEARTBEAT_SECONDS = 0.5
TIMEOUT_SECONDS = 10.0
_MAX_TCP_RETRY_SECONDS = 120.0
# A process may make only one MPI call at a time, whichever communicator it uses.
_LOCK = threading.RLock()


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


def longest_silence(outage: float) -> float:
    """Returns how long a peer can stay silent because of a network outage of `outage` seconds.

    TCP doubles the time between its retries, so a connection recovers later than the network does.

    >>> [longest_silence(seconds) for seconds in (5.0, 60.0, 600.0)]
    [12.0, 122.0, 722.0]
    """
    return outage + min(outage, _MAX_TCP_RETRY_SECONDS) + 4 * HEARTBEAT_SECONDS


def is_majority(side: Collection[int], ranks: Collection[int]) -> bool:
    """Returns whether `side` has more than half of `ranks`, or half of them and the lowest.

    >>> [is_majority(side, range(4)) for side in ([1, 2, 3], [0, 3], [1, 2], [0])]
    [True, True, False, False]
    """
    return 2 * len(side) + (min(ranks) in side) > len(ranks)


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
      timeout: Seconds without a heartbeat after which the others consider this process silent.
      silent: The peers that are silent, but not lost yet.
      unreachable: The lost processes that may be running on the other side of a network outage.
      outage: The error message, if a network outage has ended the run for this process.
      is_asynchronous: Whether asynchronous workers are training. A majority of them then goes on
        after a long outage.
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
        self.silent: set[int] = set()
        self.unreachable: set[int] = set()
        self.outage: str | None = None
        self.is_asynchronous = False
        self.on_lost: Callable[[int, str], None] = lambda rank, reason: None
        self._lock, self._run = _LOCK, 0
        self._watchdog, self._polled, self._woke = math.inf, 0.0, -math.inf
        self._checked = {False: -math.inf, True: -math.inf}  # By `remote_only`, see `beat`.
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
        with self._lock:
            self.comm, self.timeout = self._control.Dup(), TIMEOUT_SECONDS
            self._run += 1

    def watch(self, seconds: float) -> None:
        """Expects heartbeats from now on, and tolerates hangs and outages of up to `seconds`."""
        with self._lock:
            self._watchdog, self._polled = seconds, time.monotonic()
            self._heard = [self._polled] * self.size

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
          message: Built-in data and arrays. Named tuples arrive as plain ones, and arrays as NumPy
            arrays. The arrays must not be modified until they are sent.

        Returns:
          The pending sends, which can be tested with `is_done`.
        """
        text, arrays = messages.encode([self._run, channel, message])
        parts = [part for x in arrays for part in chunks(x, x.nbytes)]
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
            queue = self._inbox.get((self._run, channel), [])
            matches = (i for i, (sender, _) in enumerate(queue) if source in (None, sender))
            return next(map(queue.pop, matches), None)

    def poll(self) -> None:
        """Lets MPI progress on pending sends, receives control messages, and detects dead peers.

        Raises:
          LeftBehindError: The other processes have excluded this process from the run.
          PeerTimeoutError: A network outage has ended the run for this process.
        """
        status = self._mpi.Status()
        with self._lock:
            before, self._polled = self._polled, time.monotonic()
            if self._is_long(self._polled - before):
                self._woke = self._polled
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

    def wait[T](self, condition: Callable[[], T | None]) -> T:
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

    def pulse(self) -> None:
        """Receives messages and sends a heartbeat if one is due. Errors are left to other calls."""
        with self._lock, contextlib.suppress(LeftBehindError, PeerTimeoutError):
            self.poll()
            self._heartbeat.beat()

    def beat(self, *, remote_only: bool = False) -> None:
        """Sends a heartbeat if one is due, and gives up on peers that have been silent too long.

        An engine's communication thread calls this throughout training, also while it waits for a
        peer. Processes that are waiting for a hung peer thus keep sending heartbeats, and only the
        hung one is excluded. With `remote_only`, processes on this host may stay silent.
        """
        with self._lock:
            self._heartbeat.beat()
            if time.monotonic() < self._checked[remote_only] + HEARTBEAT_SECONDS or not self.hosts:
                return
            self._checked[remote_only] = time.monotonic()
            self._find_silent()
            for peer in sorted(x for x in self.silent if not (remote_only and self.is_local(x))):
                limit = self._limit(peer)
                if peer not in self.lost and self._heartbeat.is_overdue(self._heard[peer], limit):
                    reason = f"it has been silent for {limit:.3g} s"
                    if not self.is_local(peer):
                        self._go_on_without([peer])
                        host, pid = self.hosts[peer]
                        reason += f" (process {pid} on {host})"
                    self.post_to_peers("lost", (peer, reason))  # The peer too, in case it wakes up.
                    self.drop([peer], reason)

    def is_local(self, rank: int) -> bool:
        """Returns whether a process runs on this host."""
        return bool(self.hosts) and self.hosts[rank][0] == self.hosts[self.rank][0]

    def _limit(self, peer: int) -> float:
        """Returns the seconds of silence after which this process gives up on `peer`."""
        if not self.is_local(peer):
            return longest_silence(self._watchdog)
        return max(self._timeouts[peer], self._watchdog)

    def _is_long(self, silence: float) -> bool:
        """Returns whether other hosts may have given up on this process after `silence` seconds."""
        return silence > (self._watchdog + longest_silence(self._watchdog)) / 2

    def _find_silent(self) -> None:
        """Updates `silent`. One process on each side of an outage announces that it waits."""
        if math.isinf(self._watchdog) and not self.is_asynchronous:
            self.silent = set()  # The peers need not send heartbeats.
            return
        before, is_overdue = self.silent, self._heartbeat.is_overdue
        self.silent = {
            peer
            for peer in self.peers
            if is_overdue(self._heard[peer], min(self._timeouts[peer], self._watchdog))
        }
        if self.rank < min(set(self.peers) - self.silent, default=self.size):
            for peer in sorted(self.silent - before):
                if not self.is_local(peer):
                    print_warning(
                        f"worker {self.rank} cannot reach worker {peer} on "
                        f"{self.hosts[peer][0]}, and waits for up to {self._limit(peer):g} s"
                    )

    def _go_on_without(self, ranks: Collection[int]) -> None:
        """Decides whether this process may go on although `ranks` may still be training.

        Raises:
          PeerTimeoutError: It may not.
        """
        ranks_before = {self.rank, *self.peers}
        side = ranks_before - self.silent - set(ranks)
        if self.is_asynchronous and is_majority(side, ranks_before) and not self._has_just_woken():
            self.unreachable.update(ranks)
            return
        names = ", ".join(f"{i} on {self.hosts[i][0]}" for i in sorted(ranks_before - side))
        message = (
            f"worker {self.rank} could not reach worker {names} for more than "
            f"watchdog_seconds={self._watchdog:g}; "
        )
        if self.is_asynchronous:
            message += "it stops without saving, because only a majority of the workers may go on; "
        message += "check the network, and run the same command to resume"
        self.outage = self.lost[self.rank] = message
        if not self.is_asynchronous:
            self.post_to_peers("outage", message)
        raise PeerTimeoutError(message)

    def _has_just_woken(self) -> bool:
        """Returns whether this process was suspended for long, so that its news is out of date."""
        return time.monotonic() - self._woke < TIMEOUT_SECONDS

    @contextlib.contextmanager
    def keep_alive(self, pulse: Callable[[], None]) -> Iterator[None]:
        """Sends heartbeats from an extra thread for the duration of the `with` block.

        Use it around work that may block the communication thread, which normally sends them.
        The thread calls `pulse` every `IDLE_SLEEP` seconds.
        """
        ended = threading.Event()

        def run() -> None:
            while not ended.wait(IDLE_SLEEP):
                # The next call of `poll` raises these again, in a thread that can end the run.
                with contextlib.suppress(LeftBehindError, PeerTimeoutError):
                    pulse()

        thread = threading.Thread(target=run)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def shrink(self) -> "MPI.Comm":
        """Returns a communicator of the surviving processes, once all of them have called this."""
        arrived: set[int] = set()

        def have_all_arrived() -> bool:
            self.beat(remote_only=True)
            arrived.update(x for x in set(self.peers) - arrived if self.take("shrink", x))
            return arrived.issuperset(self.peers)

        # MPI's own call has no timeout, so it must not wait for a peer that cannot be reached.
        self.post_to_peers("shrink", None)
        self.wait(have_all_arrived)
        with self._lock:
            return self._control.Shrink()

    def are_lost_dead(self) -> bool:
        """Returns whether MPI has confirmed that every process in `self.lost` is dead.

        `self.lost` also lists processes that only stopped sending heartbeats, and those may still
        be alive. Returns False if `self.lost` is empty.
        """
        with self._lock:
            return 0 < len(self.lost) <= self._control.Ack_failed()

    def drop(self, ranks: Iterable[int], reason: str) -> None:
        """Excludes each process in `ranks` from the run, and kills it if it is on this host.

        Raises:
          LeftBehindError: `ranks` includes this process.
          PeerTimeoutError: A network outage has ended the run for this process.
        """
        with self._lock:
            for rank in sorted(set(ranks) - self.lost.keys(), key=lambda rank: rank != self.rank):
                if self.rank in self.lost:
                    break
                self.lost[rank] = reason
                if rank != self.rank:
                    self.on_lost(rank, reason)
                if rank != self.rank and self.is_local(rank):
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(self.hosts[rank][1], signal.SIGKILL)
        self.check()

    def check(self) -> None:
        """Raises `PeerTimeoutError` or `LeftBehindError` if this process may not go on."""
        if self.outage is not None:
            raise PeerTimeoutError(self.outage)
        if self.rank in self.lost:
            raise LeftBehindError(
                f"worker {self.rank} sent no heartbeat in time, so the other workers dropped it; "
                "it rejoins when the run is resumed from a checkpoint"
            )

    def call[T](self, function: Callable[[], T], *peers: int) -> T | None:
        """Calls `function`, an MPI operation with the ranks `peers`, and returns its result.

        Returns None if the operation fails because a process has died. Every rank in `peers` is
        then excluded from the run, as is any other rank that MPI reports dead.
        """
        with self._lock:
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
        if (
            (dead_now := set(ranks) - self.lost.keys())
            and self.hosts
            and self.rank not in self.lost
        ):
            # After a long silence, they may have exited because they went on without this process
            # and finished. MPI also reports a process as dead if its TCP connection times out.
            now, is_stale = time.monotonic(), self._has_just_woken()
            cut_off = {
                peer
                for peer in self.peers
                if not self.is_local(peer) and (is_stale or self._is_long(now - self._heard[peer]))
            }
            if suspected := cut_off & dead_now if self.is_asynchronous else cut_off:
                self.silent |= cut_off
                self._go_on_without(suspected)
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
        yield from iter(lambda: self.is_done(header), True)
        source, ((run, channel, message), arrays) = header.peer, messages.decode(text)
        parts = [part for x in arrays for part in chunks(x, x.nbytes)]
        filling = self._start(self._control.Irecv, parts, source, _ARRAY_TAG, self._receives)
        yield from iter(lambda: self.is_done(filling), True)
        match channel:
            case "heartbeat":
                self._timeouts[source] = message
            case "lost":
                rank, reason = message
                if rank in self.peers:  # It may be cut off from the sender only.
                    self.post(rank, "lost", message)
                    if not self.is_local(rank):
                        self.unreachable.add(rank)
                self.drop([rank], reason)
            case "outage":
                self.outage = self.lost[self.rank] = message
            case "failed":
                code, reason = message
                self.failed[source] = time.monotonic(), code, reason
            case _:
                self._inbox.setdefault((run, channel), []).append((source, message))
