"""The processes that mpirun started: how they connect, agree before training, and end."""

import contextlib
import ctypes
import os
import pickle
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

from jaxdec.distributed import gpus, signals
from jaxdec.distributed.launchers import COORDINATOR, SIZE, free_port, number
from jaxdec.errors import RETRY, ConfigError, HostsError, PeerLostError, exit_code

T = TypeVar("T")
# Of Open MPI over TCP, unless the environment says otherwise. By default a socket takes a message
# whole, and the word that another one is awaited queues behind it: two models cross one after the
# other. Buckets leave at once, without such a word; what is larger goes in pieces, of which few are
# in the kernel's buffer at a time. That buffer is all that the link has while nobody calls MPI.
TCP = {
    "OMPI_MCA_btl_tcp_flags": "send",
    "OMPI_MCA_btl_tcp_eager_limit": "4194304",
    "OMPI_MCA_btl_tcp_sndbuf": "131072",
}
START, FAILED = 5, 6  # tags of messages, before workers begin
CHUNK = 1 << 28  # Bytes per message of a broadcast. MPI counts them in 31 bits.
NAP = 1e-2  # seconds between two looks at what came, at most
PATIENCE = 60.0  # seconds, after which rank 0 names the process that it waits for
GRACE = 1.0  # seconds: who fails, and says so, may have had the answer that this process waits for


class World:
    """The processes that mpirun started, a worker each.

    Until workers begin, nobody can go on without another: where one is gone, all end.

    Attributes:
      comm: of all of them.
      rank: of this one.
      size: how many there are.
      hosts: the host of each process, and its number there.
      survives_failures: whether the others go on when one dies.
      is_whole: none was lost yet.
      lost: The ranks that an asynchronous run went on without. The first of the others then takes
        the place of rank 0.
    """

    def __init__(self, comm: Any, survives_failures: bool):
        self.comm, self.survives_failures, self.is_whole = comm, survives_failures, True
        self.rank, self.size = comm.rank, comm.size
        self.lost: set[int] = set()
        self._control = comm  # For this class's own messages, since `start_run` replaces `comm`.
        hosts = self.gather((socket.gethostname(), os.getpid()))
        self.hosts: list[tuple[str, int]] = self.on_process_0(lambda: hosts, ConfigError)

    @property
    def _living(self) -> list[int]:
        return [rank for rank in range(self.size) if rank not in self.lost]

    def start_run(self) -> None:
        """Renews `comm`, so that a run receives no late messages of the run before it.

        Raises:
          PeerLostError: A process is gone.
        """
        if not self.is_whole:
            raise PeerLostError("an earlier run of this job lost a worker; start the job again")
        self.meet()
        self.comm = self._control.Dup()

    def broadcast(self, f: Callable[[], T]) -> T:
        """Calls `f` on rank 0, and returns its result, which may be large, on all ranks."""
        data = pickle.dumps(f()) if self.rank == self._living[0] else b""
        starts = range(0, self.on_process_0(lambda: len(data), ConfigError), CHUNK)
        chunks = (data[start : start + CHUNK] for start in starts)
        received = (self.on_process_0(lambda: next(chunks), ConfigError) for _ in starts)
        return pickle.loads(b"".join(received))

    def leave(self) -> None:
        """End MPI, which waits for all processes; of those that were lost it might for ever."""
        if self.is_whole:
            from mpi4py import MPI

            MPI.Finalize()

    def on_process_0(self, f: Callable[[], Any], error: type[Exception]) -> Any:
        """Call f on rank 0 alone; all return its result, or raise its `error`.

        Raises:
          PeerLostError: a process is gone.
        """
        first, *others = self._living
        if self.rank == first:
            found = _outcome(f, error)
            for rank in others:
                self._send(rank, found)
        else:
            found = self._hear(first)
        if isinstance(found, error):
            raise found
        return found

    def gather(self, said: T) -> list[T]:
        """Gather a value of every rank on rank 0; the others get an empty list.

        Raises:
          PeerLostError: a process is gone.
        """
        first, *others = self._living
        if self.rank == first:
            return [said, *map(self._hear, others)]
        self._send(first, said)
        return []

    def meet(self) -> None:
        """Wait until all have come here."""
        self.gather(None)
        self.on_process_0(lambda: None, ConfigError)

    def tell(self, code: Any, error: BaseException) -> None:
        """Tell the others that this process fails, as far as they listen."""
        said = code, " ".join(str(error).split())[:300] or type(error).__name__
        others = [rank for rank in self._living if rank != self.rank]
        with contextlib.suppress(Exception):  # they may be gone themselves
            sent = [self._control.isend(said, rank, FAILED) for rank in others]
            end = time.monotonic() + GRACE
            while not all(each.test()[0] for each in sent) and time.monotonic() < end:
                time.sleep(NAP)

    def _send(self, rank: int, content: Any) -> None:
        request = self._until(rank, lambda: self._control.isend(content, rank, START))
        self._until(rank, lambda: request.test()[0] or None)

    def _hear(self, rank: int) -> Any:
        return self._until(rank, lambda: self._control.improbe(rank, START)).recv()

    def _until(self, rank: int, ended: Callable[[], T | None]) -> T:
        """Repeat a call that needs a process until it returns something, or one is lost."""
        from mpi4py import MPI

        nap, failed, since = 1e-4, None, 0.0
        patience = time.monotonic() + PATIENCE
        while True:
            if self.rank == 0 and time.monotonic() > patience:
                patience = float("inf")
                print(
                    f"warning: all wait for worker {rank}, silent for {PATIENCE:g} s: it still "
                    "reads its data, or it hangs; to end the run, interrupt mpirun",
                    file=sys.stderr,
                    flush=True,
                )
            try:
                if (found := ended()) is not None:
                    return found
                status = MPI.Status()
                if failed is None and (note := self._control.improbe(tag=FAILED, status=status)):
                    sender, report = status.Get_source(), note.recv()
                    if sender not in self.lost:
                        failed, since = (sender, *report), time.monotonic()
            except MPI.Exception as error:
                self.is_whole = False
                self._control.Ack_failed()
                ranks = self._control.Get_failed().Translate_ranks(None, self._control.Get_group())
                if ranks and self.lost.issuperset(ranks):  # Known, but new to this communicator.
                    continue
                raise PeerLostError(
                    f"worker {', '.join(map(str, ranks))} died while the run started; start it "
                    "again, with the same command"
                ) from error
            if failed is not None and time.monotonic() - since > GRACE:
                other, code, reason = failed
                kind = ConfigError if code == 2 else PeerLostError
                raise kind(f"worker {other} failed: {reason}")
            time.sleep(nap)
            nap = min(2 * nap, NAP)


def _outcome(f: Callable[[], Any], error: type[Exception]) -> Any:
    try:
        return f()
    except error as raised:
        return raised


@contextlib.contextmanager
def connect(
    environment: Mapping[str, str], devices: int | None = 1, timeout: float = 300.0
) -> Iterator[World | None]:
    """Connect this process with the others of its mpirun; gives None where it runs alone.

    Args:
      environment: of the process.
      devices: The most GPUs that it takes, or None for an equal share of its host's.
      timeout: seconds for all processes to start.

    Raises:
      HostsError: mpi4py is not installed, or variables of mpirun are missing.
      PeerLostError: a process died.
    """
    if SIZE not in environment or (size := number(environment, SIZE)) == 1:
        yield None
        return
    _import_mpi4py(
        "config.engine='async' or 'host' under mpirun needs mpi4py: pip install 'jaxdec[async]'"
    )
    os.environ.update(TCP | os.environ)
    _start_mpi(size, timeout)
    from mpi4py import MPI

    found = World(MPI.COMM_WORLD, environment.get("OMPI_MCA_mpi_ft_enable") == "1")
    try:
        views = found.gather(gpus.view(environment))
        gpus.claim(found.broadcast(lambda: views), found.rank, devices)
        yield found
    except BaseException as left:
        code = exit_code(left)
        if code != RETRY:
            found.tell(code, (left.__context__ or left) if isinstance(left, SystemExit) else left)
        # All ranks leave so; of another code or exception the others hear, who may go on.
        if code in (2, RETRY):
            found.leave()
        raise
    found.leave()


def choose_coordinator(environment: Mapping[str, str], timeout: float) -> str:
    """Returns HOST:PORT for rank 0 to listen at. mpirun's variables do not name that host.

    Raises:
      HostsError: mpi4py is not installed.
    """
    _import_mpi4py(
        f"{COORDINATOR} is not set; pass -x {COORDINATOR}=HOST:PORT of the first host to "
        "mpirun, or run pip install 'jaxdec[async]' to let MPI find it"
    )
    started = _start_mpi(number(environment, SIZE), timeout)
    from mpi4py import MPI

    address = MPI.COMM_WORLD.bcast(f"{socket.gethostname()}:{free_port()}")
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
    """Starts MPI, which waits for all processes. Returns False if the program had started it."""
    from mpi4py import MPI

    if MPI.Is_initialized():
        return False

    def give_up() -> None:
        print(
            f"error: not all of the {size} processes that mpirun started came within {timeout:g} "
            "s; see above which of them ended, or give them more by --connect_timeout",
            file=sys.stderr,
            flush=True,
        )
        os._exit(RETRY)

    timer = threading.Timer(timeout, give_up)
    timer.start()
    # Called by ctypes, it lets other threads go on.
    start = ctypes.CDLL(MPI.__file__).MPI_Init_thread
    # Python's handler could not run during the wait, so the stop signal ends the process.
    with signals.handled(signal.SIGUSR1, signal.SIG_DFL):
        start(None, None, MPI.THREAD_SERIALIZED, ctypes.byref(ctypes.c_int()))
    timer.cancel()
    for comm in (MPI.COMM_WORLD, MPI.COMM_SELF):
        comm.Set_errhandler(MPI.ERRORS_RETURN)
    return True
