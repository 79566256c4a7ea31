"""Implements `jaxdec.initialize`, which connects the processes that run a user's script.

They stay connected until the script exits.
"""

import atexit
import contextlib
import os
import pathlib
import signal
import sys
from collections.abc import Iterator
from types import TracebackType

import jax

from jaxdec import errors
from jaxdec.distributed import control_sockets, engine_table, hosts, launchers, signals, startup
from jaxdec.distributed.launchers import Job
from jaxdec.distributed.world import World
from jaxdec.errors import ConfigError, HostsError
from jaxdec.xla import platforms

# Outside `fit`, a script may block for a long time, for example while it loads data.
IDLE_WATCHDOG_SECONDS = 600.0


class _DisconnectAtExit:
    """Disconnects this process from the job's other processes when Python exits.

    After an uncaught exception, the process exits with the code that `errors.exit_code` assigns to
    that exception.
    """

    def __init__(self, engine: str):
        self.engine = engine
        self.world: World | None = None
        self.stack = contextlib.ExitStack()
        self._exit_code: int | None = None
        self._excepthook, sys.excepthook = sys.excepthook, self._on_exception
        atexit.register(self._on_exit)
        os.register_at_fork(after_in_child=self._detach)

    def _detach(self) -> None:
        """Removes the exit and signal hooks that a forked child, such as a data loader, inherits.

        Otherwise, the child could close its parent's connection to the job.
        """
        atexit.unregister(self._on_exit)
        sys.excepthook = self._excepthook
        signal.set_wakeup_fd(-1)

    def _on_exception(
        self, kind: type[BaseException], error: BaseException, traceback: TracebackType | None
    ) -> None:
        if isinstance(error, tuple(errors.EXIT_CODES)):
            errors.print_error(f"error: {error}")
        elif isinstance(error, KeyboardInterrupt) and error.args:
            errors.print_error(f"error: interrupted; {error}")
        else:
            with contextlib.suppress(OSError):
                self._excepthook(kind, error, traceback)
        self._exit_code = errors.exit_code(error)
        self.stack.__exit__(kind, error, traceback)

    def _on_exit(self) -> None:
        if self._exit_code is not None:
            errors.exit_now(self._exit_code)
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        if self.world is not None:
            self.world.report_failure(1, RuntimeError(control_sockets.EXITED_EARLY))
        self.stack.close()


_connection: _DisconnectAtExit | None = None


def initialize(
    engine: str | None = None,
    *,
    coordinator: str | None = None,
    processes: int | None = None,
    process: int | None = None,
    service_port: int | None = None,
    connect_timeout: float = 300.0,
) -> None:
    """Connects the processes of a job, so that their calls of `jaxdec.fit` train one run.

    Call it at the top of a script, before creating a model or any other JAX array. It detects
    `srun`, `mpirun`, `torchrun`, `jaxdec launch`, Kubernetes JobSets and Cloud TPU pods. Under
    MPICH, Intel MPI and PALS it needs a coordinator. It does nothing if the script runs as a single
    process. If the processes are already connected, it only checks that they support `engine`.

    Once the processes are connected, an uncaught jaxdec error ends the script with a one-line
    message. The exit code is the one that `jaxdec train` uses for that error. A cluster scheduler
    can use the code to recognize a preempted run and restart it.

    Args:
      engine: The training backend that `fit` uses by default in this job. None means "spmd", which
        uses JAX collectives. "host" and "async" use MPI, and need `mpirun` or `jaxdec launch`.
      coordinator: "HOST:PORT" of process 0, for processes that are started by hand.
      processes: The number of processes, if the launcher does not provide it.
      process: The index of this process, if the launcher does not provide it.
      service_port: The port of JAX's coordination service on process 0. By default, a free one.
      connect_timeout: Seconds to wait for the other processes.

    Returns:
      None. The processes stay connected until the script exits.

    Raises:
      ConfigError: The engine is unknown, or the job is connected for another engine.
      HostsError: The processes could not be connected.

    Examples:
      >>> import jaxdec
      >>> jaxdec.initialize()
    """
    global _connection
    if engine is not None:
        engine_table.row(engine)
    if _connection is not None or jax.distributed.is_initialized():
        _check_engine(engine or default_engine())
        return
    name = pathlib.PurePath(sys.argv[0]).name
    given = Job(coordinator, processes, process, service_port, token=name)
    is_launched = launchers.is_launched(os.environ) or any((coordinator, processes, process))
    if not (is_launched or platforms.may_be_tpu_pod()):
        return
    platforms.choose()
    # Created first, so that a failure to connect gets its exit code too.
    connection = _DisconnectAtExit(engine or engine_table.DEFAULT)
    connection.stack.enter_context(signals.retry_on_sigterm())
    connection.world = connection.stack.enter_context(
        startup.connect(connection.engine, given, connect_timeout, IDLE_WATCHDOG_SECONDS)
    )
    _connection = connection
    # A spawned data loader imports the script again, and must not join the job.
    os.environ[launchers.PROCESSES] = "1"


def default_engine() -> str:
    """Returns the engine that `fit` uses if its caller names none."""
    return engine_table.DEFAULT if _connection is None else _connection.engine


@contextlib.contextmanager
def training(engine: str, watchdog_seconds: float) -> Iterator[World | None]:
    """A context manager around one call of `fit`. On exit, it waits for the other processes.

    Yields:
      The `World` object that represents the job's MPI processes, or None if the job does not use
      MPI.

    Raises:
      ConfigError: The processes are not connected in the way that `engine` needs.
      HostsError: They are not connected at all.
    """
    _check_engine(engine)
    if (world := _world()) is not None:
        world.start_run()
        with world.watching(watchdog_seconds):
            yield world
        return
    if _connection is None and not jax.distributed.is_initialized():
        _check_unconnected(engine)
    with hosts.monitor_processes(watchdog_seconds):
        yield None
        hosts.barrier()


def is_first_process() -> bool:
    """Tells whether this process should do what a job does only once, such as writing a file.

    Returns:
      True in the process with the lowest index among those that are alive, with every engine.

    Examples:
      >>> import jaxdec
      >>> jaxdec.is_first_process()
      True
    """
    if engine_table.row(default_engine()).uses_hub:  # Launched peers share their machine's disk.
        return os.environ.get(launchers.PROCESS, "0") == "0"
    world = _world()
    return jax.process_index() == 0 if world is None else world.rank == world.members[0]


def _world() -> World | None:
    return None if _connection is None else _connection.world


def _line(engine: str) -> str:
    return (
        f"jaxdec.initialize(engine={engine!r})"
        if engine_table.row(engine).uses_mpi
        else "jaxdec.initialize()"
    )


def _check_engine(engine: str) -> None:
    is_wrong = (
        jax.process_count() > 1 if engine_table.row(engine).uses_mpi else _world() is not None
    )
    if is_wrong:
        startup.ask_launcher_for_mpi(engine)
        raise ConfigError(
            f"engine={engine!r} cannot run in a job that was initialized with "
            f"engine={default_engine()!r}; call {_line(engine)} at the top of the script"
        )


def _check_unconnected(engine: str) -> None:
    """Raises `HostsError` if a job has several processes but did not call `jaxdec.initialize`."""
    remedy = f"call {_line(engine)} at the top of the script"
    if jax.process_count() > 1:
        raise HostsError(f"the {jax.process_count()} hosts of this pod are not connected; {remedy}")
    launchers.check_alone(os.environ, remedy)
