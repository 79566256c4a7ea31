"""Starts MPI, and provides collectives between the processes of mpirun."""

import contextlib
import ctypes
import math
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from jaxdec.distributed import gpus, job_file, messages, signals
from jaxdec.distributed.launchers import COORDINATOR, SIZE, free_port, number
from jaxdec.distributed.transport import HEARTBEAT_SECONDS, TIMEOUT_SECONDS, Transport
from jaxdec.errors import (
    RETRY,
    ConfigError,
    HostsError,
    LeaderFailedError,
    LeftBehindError,
    PeerLostError,
    PeerTimeoutError,
    exit_code,
    exit_now,
    is_transient,
    print_error,
    print_warning,
    setting,
)

if TYPE_CHECKING:
    from mpi4py import MPI

# Defaults for Open MPI over TCP. With its own, a socket buffers a whole message, and the handshake
# for the opposite direction queues behind it, so two models cross one after the other. With these,
# buckets need no handshake, and larger messages are sent in fragments through a small send buffer.
TCP = {
    "OMPI_MCA_btl_tcp_flags": "send",
    "OMPI_MCA_btl_tcp_eager_limit": "4194304",
    "OMPI_MCA_btl_tcp_sndbuf": "131072",
}
WARNING_SECONDS = 60.0  # After this wait, rank 0 prints which process it is waiting for.
GRACE = 1.0  # Seconds before a peer's error is raised. This process may be about to raise its own.
PIECES = 16  # The messages per hop of an all-reduce that gives way to other traffic.
# A large sum is sent in messages of this share of its size, to keep the message buffers small.
_MESSAGE_SHARE, _MIN_MESSAGE_BYTES = 1 / 32, 2**20


def ring_reduce(
    array: np.ndarray, position: int, size: int, combine: np.ufunc = np.add
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Reduces a flat array in place over a ring of `size` members, of which this is `position`.

    For each hop, it yields the array to send to the next member, and a buffer that the caller must
    fill from the previous one. All members end with bitwise equal results.
    """
    shards = np.array_split(array, size)
    for hop in range(2 * (size - 1)):
        # The first pass around the ring reduces each shard, and the second copies it to all.
        shard, is_reduced = shards[(position - hop - 1) % size], hop < size - 1
        received = np.empty_like(shard) if is_reduced else shard
        yield shards[(position - hop) % size], received
        if is_reduced:
            combine(shard, received, out=shard)


class World:
    """The processes that mpirun started, one per node, and the collectives between them.

    Collectives carry built-in data and arrays. Unlike MPI's collectives, they raise `PeerLostError`
    if a participating process is lost. While a collective waits, other threads can still send and
    receive messages.

    Attributes:
      transport: Sends and receives this process's MPI messages.
      rank: The index of this process.
      size: The number of processes that were started.
      members: The ranks that take part in collectives. The first one is the root of gathers and
        broadcasts. After an asynchronous run has lost workers, these are the survivors.
      hosts: The hostname and process ID of each rank.
      survives_failures: Whether the other processes keep running when one dies.
    """

    def __init__(self, comm: "MPI.Comm", survives_failures: bool):
        self.survives_failures = survives_failures
        # If set, `sum_in_place` sends small pieces, and calls this to wait before each of them.
        self.give_way: Callable[[], None] | None = None
        self._former: list[Transport] = []  # MPI may still write to their buffers.
        self._watchdog, self._linger = math.inf, 0.0
        self._has_lost_hosts = False  # Agreed on at the end of a run.
        self._join(comm)

    def _join(self, comm: "MPI.Comm") -> None:
        self.transport = Transport(comm, self.survives_failures)
        self.transport.watch(self._watchdog)
        self.rank, self.size = comm.rank, comm.size
        self.members: Sequence[int] = range(self.size)
        self._channel, self._failed = "world", self.transport.failed
        self.hosts = self.all_gather((socket.gethostname(), os.getpid()))
        self.transport.hosts = dict(enumerate(self.hosts))

    @contextlib.contextmanager
    def watching(self, seconds: float) -> Iterator["World"]:
        """Exchanges heartbeats during the `with` block, so that no wait for a host lasts forever.

        All processes must enter it. They tolerate hangs and network outages up to the largest of
        their values of `seconds`.
        """
        ended = threading.Event()

        def run() -> None:
            while not ended.wait(HEARTBEAT_SECONDS / 2):
                # An asynchronous worker has its own thread for this.
                if not self.transport.is_asynchronous:
                    self.transport.pulse()

        self._watchdog = self.reduce(max(2 * HEARTBEAT_SECONDS, seconds), max)
        self._linger = min(self._watchdog, TIMEOUT_SECONDS)
        self.transport.watch(self._watchdog)
        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        try:
            yield self
            self._has_lost_hosts = self.any_process(bool(self.transport.unreachable))
        finally:
            ended.set()
            thread.join()
            self._watchdog = math.inf
            self.transport.watch(math.inf)

    def shrink(self) -> bool:
        """Removes dead processes from the communicator, and renumbers the survivors from 0.

        The survivors agree on who has died through MPI's fault tolerance extension, ULFM.

        Returns:
          Whether any process was removed. All survivors get the same answer.
        """
        size = self.size
        while (comm := self.transport.shrink()).size < self.size:
            self._former.append(self.transport)
            with contextlib.suppress(PeerLostError):  # The next pass removes that one too.
                self._join(comm)
        self.transport.call(comm.Free)
        return self.size < size

    def can_shrink(self) -> bool:
        """Returns whether MPI confirms, within a short wait, that all lost processes are dead.

        Only then is it safe to remove them with `shrink`, which would wait forever for a process
        that is alive but unresponsive.
        """
        deadline = time.monotonic() + TIMEOUT_SECONDS
        self.transport.wait(lambda: self.transport.are_lost_dead() or time.monotonic() > deadline)
        return self.transport.are_lost_dead()

    @contextlib.contextmanager
    def among(self, members: Sequence[int], name: str) -> Iterator[None]:
        """Restricts collectives to the ranks in `members` for the duration of the `with` block.

        All members pass the same `name`, and each new block needs a new name. Messages are labelled
        with the name, so a block never receives messages left over from an interrupted block.

        Inside the block, a collective fails only if a member dies or times out, and not if a member
        merely reports an error.
        """
        before = self.members, self._channel, self._failed
        self.members, self._channel, self._failed = members, name, {}
        try:
            yield
        finally:
            self.members, self._channel, self._failed = before

    def start_run(self) -> None:
        """Waits until all processes are ready to start a new training run.

        Messages left over from earlier training runs will not be delivered in the new one.
        """
        if self.transport.lost:
            raise PeerLostError(
                "an earlier run of this job lost a worker, and MPI cannot replace that process; "
                "start the job again"
            )
        self.barrier()
        self.transport.start_run()

    def gather[T](self, value: T) -> list[T]:
        """Gathers `value` from all participating ranks into a list on the lowest of them.

        The other ranks get an empty list.
        """
        leader, *others = self.members
        if self.rank == leader:
            return [value, *map(self.receive, others)]
        self.send([leader], value)
        return []

    def on_process_0[T](self, f: Callable[[], T], error: type[Exception]) -> T:
        """Calls `f` on the lowest participating rank only, and returns its result on all ranks.

        If `f` raises an exception of type `error`, all ranks raise it. Any other exception appears
        as a `LeaderFailedError` on the other ranks.
        """
        leader, *others = self.members
        if self.rank != leader:
            outcome = self.receive(leader)
            if "error" in outcome:
                raise (error if outcome["expected"] else LeaderFailedError)(outcome["error"])
            return outcome["value"]
        try:
            value = f()
        except Exception as raised:
            self.send(others, {"error": str(raised), "expected": isinstance(raised, error)})
            raise
        self.send(others, {"value": value})
        return value

    def broadcast[T](self, f: Callable[[], T]) -> T:
        """Calls `f` on the lowest participating rank only, and returns its result on all ranks."""
        return self.on_process_0(f, ConfigError)

    def reduce[T](self, value: Any, combine: Callable[[list[Any]], T]) -> T:
        """Gathers every rank's `value`, and returns `combine(values)` on all participating ranks.

        `combine` runs only on the lowest participating rank.
        """
        values = self.gather(value)
        return self.broadcast(lambda: combine(values))

    def all_gather[T](self, value: T) -> list[T]:
        """Returns a list with the `value` of every participating process, on each of them."""
        # Relaying through one process would put n times as many bytes on its link.
        self.send([rank for rank in self.members if rank != self.rank], value)
        return [value if rank == self.rank else self.receive(rank) for rank in self.members]

    def sum_in_place(self, arrays: Sequence[np.ndarray]) -> None:
        """Replaces contiguous arrays by their sums over all processes, with a ring all-reduce."""
        total = sum(x.nbytes for x in arrays)
        message = max(_MIN_MESSAGE_BYTES, _MESSAGE_SHARE * total)
        parts = max(1, math.ceil(total / (message * len(self.members))))
        for part in zip(*(np.array_split(x.reshape(-1), parts) for x in arrays), strict=True):
            self._ring_sum(part)

    def average_in_place(self, sums: Sequence[np.ndarray], count: int) -> None:
        """Adds up arrays over all processes, and divides those of floats by `count`."""
        self.sum_in_place(sums)
        for x in sums:
            if np.issubdtype(x.dtype, np.inexact):
                x /= count

    def _ring_sum(self, arrays: Sequence[np.ndarray]) -> None:
        n, position = len(self.members), self.members.index(self.rank)
        for hop in zip(*(ring_reduce(x, position, n) for x in arrays), strict=True):
            (sent, buffers), pieces = zip(*hop, strict=True), []
            for piece in np.array_split(messages.pack(sent), PIECES if self.give_way else 1):
                if self.give_way is not None:
                    self.give_way()
                self.send([self.members[(position + 1) % n]], piece)
                pieces.append(self.receive(self.members[position - 1]))
            received = messages.unpack(np.concatenate(pieces), buffers)
            for buffer, x in zip(buffers, received, strict=True):
                buffer[:] = x

    def any_process(self, flag: bool) -> bool:
        """Returns whether the flag is set on any participating process."""
        return self.reduce(flag, any)

    def barrier(self) -> None:
        """Waits until all participating processes have called this method."""
        self.reduce(None, len)

    def send(self, ranks: Sequence[int], value: Any) -> None:
        """Sends a value to the given ranks, and waits until the sends have completed."""
        self.check()  # A peer must not take this for the reply in a collective that was abandoned.
        sends = [each for rank in ranks for each in self.transport.post(rank, self._channel, value)]
        self._wait(lambda: all(map(self.transport.is_done, sends)))

    def receive(self, rank: int) -> Any:
        """Waits for the next value from the process `rank`, and returns it."""
        return self._wait(lambda: self.transport.take(self._channel, rank), rank)[1]

    def check(self) -> None:
        """Raises `PeerLostError` if a participating process has died or reported a failure.

        If that process failed with a `ConfigError`, this raises `ConfigError` instead.
        """
        for rank, (since, code, reason) in list(self._failed.items()):
            is_final = time.monotonic() - since > GRACE or rank in self.transport.lost
            if rank in self.members and is_final:
                kind = ConfigError if code == 2 else PeerLostError
                raise kind(f"worker {rank} failed: {reason}")
        lost = list(self.transport.lost.items())
        self.transport.check()
        for rank, reason in lost:
            if rank in self.members:
                raise PeerLostError(
                    f"worker {rank} is lost ({reason}) and the run cannot continue without it; "
                    "run the same command to resume from the latest checkpoint"
                )

    def report_failure(self, code: int, error: BaseException) -> None:
        """Tells the other processes that this one has failed with `error` and exit code `code`."""
        reason = " ".join(str(error).split())[:300] or type(error).__name__
        with contextlib.suppress(LeftBehindError, PeerTimeoutError):
            self.transport.post_to_peers("failed", (code, reason))
            self.transport.flush()

    def leave(self, code: int) -> None:
        """Finalizes MPI before an exit with `code`, unless a process has died or timed out.

        Finalizing waits for all processes, so it could hang if one is lost. If one dies only now,
        as while its script exports the model, the others fail: mpirun would report a success.
        """
        from mpi4py import MPI

        went_on_without = len(self.members) < self.size or self._former or self._has_lost_hosts
        if went_on_without or (code and self.transport.lost):
            return
        try:
            with self.among(self.members, "exit"):
                self.barrier()
        except (LeftBehindError, PeerLostError, PeerTimeoutError) as error:
            if code == 0:
                print_error(f"error: {error}")
                exit_now(1)
        else:
            MPI.Finalize()

    def announce_exit(self, code: int) -> None:
        """After a network outage, tells the job script that it need not wait for mpirun any longer.

        mpirun waits for an unreachable host until TCP gives up, which takes about 15 minutes.
        """
        if self.transport.outage is not None:
            time.sleep(self._linger)  # The first exit makes mpirun kill processes that still save.
        elif code == 0 and self._has_lost_hosts:  # The others' scripts may still be working.
            with contextlib.suppress(PeerLostError), self.among(self.members, "exit"):
                self.barrier()
        elif code == 0 or not self.transport.unreachable:
            return
        job_file.announce_exit(code)

    def _wait[T](self, condition: Callable[[], T | None], sender: int | None = None) -> T:
        """Polls until `condition` returns a true value, and raises if a process fails meanwhile.

        `sender` is the awaited rank, which is named in a warning if the wait is long.
        """
        warn_at = time.monotonic() + WARNING_SECONDS

        def checked() -> T | None:
            nonlocal warn_at
            if not (result := condition()):
                if math.isfinite(self._watchdog):
                    self.transport.beat(remote_only=True)
                self.check()
            if self.rank == 0 and sender is not None and time.monotonic() > warn_at:
                warn_at = math.inf
                print_warning(
                    f"waiting for worker {sender} for {WARNING_SECONDS:g} s; it is still "
                    "busy, for example reading data, or it hangs. Interrupt mpirun to stop the run"
                )
            return result

        return self.transport.wait(checked)


@contextlib.contextmanager
def connect(
    environment: Mapping[str, str], devices: int | None = 1, timeout: float = 300.0
) -> Iterator[World | None]:
    """Connects the processes of mpirun for the duration of the block.

    Args:
      environment: The environment variables of this process.
      devices: The maximum number of GPUs for this process. With None, the processes on a host
        divide its GPUs equally.
      timeout: Seconds to wait for all processes to start.

    Yields:
      The connected processes, or None if this is the only one.

    Raises:
      HostsError: mpi4py is not installed, or an environment variable set by mpirun is invalid.
      PeerLostError: A process died.
    """
    if SIZE not in environment or (size := number(environment, SIZE)) == 1:
        yield None
        return
    _import_mpi4py(
        f"{setting('engine')}='async' or 'host' under mpirun needs mpi4py: pip install "
        "'jaxdec[async]'"
    )
    os.environ.update(TCP | os.environ)
    if environment.get("OMPI_COMM_WORLD_LOCAL_SIZE") == str(size):
        os.environ.setdefault("OMPI_MCA_btl", "self,sm")  # TCP would listen on all interfaces.
    _start_mpi(size, timeout)
    from mpi4py import MPI

    world = World(MPI.COMM_WORLD, environment.get("OMPI_MCA_mpi_ft_enable") == "1")
    try:
        own = gpus.view(environment)
        gpus.claim([gpus.View(*view) for view in world.all_gather(own)], world.rank, devices)
        used = world.all_gather(gpus.claimed_gpus(own))
        gpus.share_memory([gpus.View(*view) for view in used], world.rank)
        yield world
    except BaseException as error:
        code = exit_code(error)
        cause = (error.__context__ or error) if isinstance(error, SystemExit) else error
        if code != RETRY or is_transient(cause):
            world.report_failure(code, cause)
        world.announce_exit(code)
        # Finalizing waits for all ranks, and only these exit codes are shared by all of them.
        if code in (2, RETRY) and not is_transient(cause):
            world.leave(code)
        raise
    world.announce_exit(0)
    world.leave(0)


def choose_coordinator(environment: Mapping[str, str], timeout: float) -> str:
    """Returns a HOST:PORT on rank 0's host, to use as the job's coordinator address.

    Rank 0 broadcasts the address over MPI, because mpirun's environment variables do not tell the
    other ranks where rank 0 runs.

    Raises:
      HostsError: mpi4py is not installed.
    """
    _import_mpi4py(
        f"{COORDINATOR} is not set; pass -x {COORDINATOR}=HOST:PORT of the first host to "
        "mpirun, or run pip install 'jaxdec[async]' to let MPI find it"
    )
    started = _start_mpi(number(environment, SIZE), timeout)
    from mpi4py import MPI

    world = World(MPI.COMM_WORLD.Dup(), survives_failures=False)
    address = world.broadcast(lambda: f"{socket.gethostname()}:{free_port()}")
    if started:
        MPI.Finalize()
    return address


def _import_mpi4py(message: str) -> None:
    """Imports mpi4py without starting MPI, or raises `HostsError(message)`."""
    try:
        import mpi4py
    except ImportError as error:
        raise HostsError(message) from error
    mpi4py.rc(initialize=False, finalize=False)


def _start_mpi(size: int, timeout: float) -> bool:
    """Initializes MPI, which waits for all processes. Returns False if it was already running."""
    from mpi4py import MPI

    if MPI.Is_initialized():
        return False

    def give_up() -> None:
        print_error(
            f"error: not all {size} processes of mpirun connected within {timeout:g} s; check the "
            "output above for one that exited, or increase --connect_timeout"
        )
        os._exit(RETRY)

    timer = threading.Timer(timeout, give_up)
    timer.start()
    # Unlike mpi4py, ctypes releases the GIL during this call, so that the timer can fire.
    start = ctypes.CDLL(MPI.__file__).MPI_Init_thread
    # Python's handler could not run during the wait, so the stop signal ends the process.
    with signals.with_handler(signal.SIGUSR1, signal.SIG_DFL):
        start(None, None, MPI.THREAD_SERIALIZED, ctypes.byref(ctypes.c_int()))
    timer.cancel()
    for comm in (MPI.COMM_WORLD, MPI.COMM_SELF):
        comm.Set_errhandler(MPI.ERRORS_RETURN)
    return True
