"""Runs a job as subprocesses on this machine, and stops them all if one fails."""

import functools
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import IO

from jaxdec.contrib.peers import protocol
from jaxdec.contrib.peers.protocol import options
from jaxdec.distributed import launchers
from jaxdec.errors import RETRY, ConfigError, print_error

# After a process fails, the others have this many seconds to report it and exit by themselves.
PATIENCE = 4.0
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
# mpirun with ULFM takes a death by a signal for a success. So a shell around each process records a
# real success in the file $0. It passes a death on, so that the other processes can survive it.
_RECORD_SUCCESS = """trap : USR1 TERM; "$@"; code=$?
if [ $code = 0 ]; then echo >>"$0"; elif [ $code -gt 128 ]; then kill -KILL $$; fi; exit $code"""


class Launcher:
    """Starts the processes of a job, and prefixes each line of output with the process index.

    Args:
      command: The program that each process runs.
      processes: The number of processes.
      devices: CPU devices per process, which replace any accelerators. None leaves the choice of
        devices to the environment.
      grace: Seconds from SIGTERM to SIGKILL for processes that outlive a failed one.
      variables: Further environment variables.
      index_variable: A further variable that receives each process's index.
      survives_kills: Whether the others go on if a process is killed with SIGKILL.
    """

    def __init__(
        self,
        command: Sequence[str],
        processes: int,
        devices: int | None,
        grace: float = 30.0,
        variables: Mapping[str, str] | None = None,
        index_variable: str = launchers.PROCESS,
        survives_kills: bool = False,
    ):
        self._grace, self._survives_kills = grace, survives_kills
        self._lock = threading.Lock()
        self._stops = 0
        _on_stop_signals(self.stop)  # First, so that no child is ever left behind.
        address = f"127.0.0.1:{launchers.free_port()}"
        environment = _environment(processes, devices) | dict(variables or {})
        environment |= {launchers.COORDINATOR: address, launchers.TOKEN: secrets.token_hex(16)}
        self._children = [
            subprocess.Popen(
                self.command_for(command, launchers.Job(address, processes, i)),
                env=environment | {launchers.PROCESS: str(i), index_variable: str(i)},
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                errors="replace",
                start_new_session=True,  # Ctrl-C reaches the children through this process only.
            )
            for i in range(processes)
        ]
        self._readers = [
            threading.Thread(target=self._copy, args=(i, source, target))
            for i, child in enumerate(self._children)
            for source, target in ((child.stdout, sys.stdout), (child.stderr, sys.stderr))
        ]
        for reader in self._readers:
            reader.start()

    def command_for(self, command: Sequence[str], job: launchers.Job) -> Sequence[str]:
        """Returns the command line for one process. Subclasses can override this to add flags.

        By default `command` is unchanged, because each process reads its index from the
        environment.
        """
        del job
        return command

    def stop(self) -> None:
        """Requests that all processes stop.

        This only records the request. The polling loop in `wait` then sends them SIGTERM.
        """
        self._stops += 1

    def signal(self, number: int) -> None:
        """Sends a signal to the processes that are still running."""
        for child in self._children:
            child.send_signal(number)

    def wait(self) -> int:
        """Waits for all processes, and returns the exit code of the first that failed, or 0."""
        first, terminate_at, kill_at, forwarded = 0, None, None, 0
        while True:
            codes, now = [child.poll() for child in self._children], time.monotonic()
            if self._survives_kills and set(codes) != {-signal.SIGKILL}:
                codes = [0 if code == -signal.SIGKILL else code for code in codes]
            if not first and any(codes):
                first, terminate_at = next(filter(None, codes)), now + PATIENCE
            if None not in codes:
                break
            if forwarded < self._stops:
                forwarded += 1
                self.signal(signal.SIGTERM)
            if terminate_at is not None and now > terminate_at:
                terminate_at, kill_at = None, now + self._grace
                self.signal(signal.SIGTERM)
            elif kill_at is not None and now > kill_at:
                self.signal(signal.SIGKILL)
            time.sleep(0.05)
        for reader in self._readers:
            reader.join()
        # A process that was stopped before it had a handler can be retried too.
        return RETRY if first == -signal.SIGTERM else _exit_code(first)

    def _copy(self, process: int, source: IO[str], target: IO[str]) -> None:
        for line in source:
            with self._lock:
                target.write(f"[{process}] {line}")
                target.flush()


def run_peers(command: Sequence[str], processes: int, devices: int | None) -> int:
    """Runs `command` as peers that start together, and returns the job's exit code.

    They meet at the hub that the environment names, or else at a temporary one on loopback.
    """
    protocol.check_installed()
    from jaxdec.contrib.peers.protocol import hub

    variables = {options.MIN_PEERS: os.environ.get(options.MIN_PEERS) or str(processes)}
    launcher = functools.partial(Launcher, command, processes, devices, survives_kills=True)
    if os.environ.get(options.HUB):  # Peers on other machines may hold the first node indices.
        return launcher(variables=variables).wait()
    with hub.temporary() as path:
        print(f"started a hub; to add a peer, set {options.HUB}={path}", flush=True)
        variables[options.HUB] = str(path)
        return launcher(variables=variables, index_variable=options.NODE).wait()


def run_under_mpirun(command: Sequence[str], processes: int, devices: int | None) -> int:
    """Runs `command` as MPI processes on this machine, and returns the job's exit code.

    Raises:
      ConfigError: Open MPI is not installed.
    """
    folders = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
    if (mpirun := shutil.which("mpirun", path=folders)) is None:
        raise ConfigError(
            "engine='host' and engine='async' need mpirun; run pip install 'jaxdec[async]'"
        )
    options = ["--with-ft", "ulfm", "--bind-to", "none", "--oversubscribe", "--tag-output"]
    if os.geteuid() == 0:  # As is usual in containers.
        options.append("--allow-run-as-root")
    options += ["--host", f"localhost:{processes}", "-n", str(processes)]
    with tempfile.NamedTemporaryFile() as successes:
        recorded = ["sh", "-c", _RECORD_SUCCESS, successes.name, *command]
        code = _run_mpirun([mpirun, *options, *recorded], _environment(processes, devices))
        if code or successes.read():
            return code
    print_error(
        "error: all processes were killed; run the same command to resume from the latest "
        "checkpoint"
    )
    return 1


def _run_mpirun(command: Sequence[str], environment: dict[str, str]) -> int:
    stopped = threading.Event()
    _on_stop_signals(stopped.set)  # First, so that mpirun is never left behind.
    child = subprocess.Popen(
        command,
        # Tagged output would print each frame of a progress bar on a new line.
        env=environment | {"TTY_COMPATIBLE": "0"},
        stdin=subprocess.DEVNULL,
        start_new_session=True,
    )

    def stop() -> None:
        stopped.set()
        child.send_signal(signal.SIGUSR1)  # See `signals.retry_on_sigterm`.

    _on_stop_signals(stop)
    if stopped.is_set():
        stop()
    code = _exit_code(child.wait())
    # Processes that were still starting die of the signal.
    return RETRY if stopped.is_set() and (code == 0 or code > 128) else code


def _on_stop_signals(stop: Callable[[], None]) -> None:
    for number in STOP_SIGNALS:
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # Under nohup.
            signal.signal(number, lambda *_: stop())


def _environment(processes: int, devices: int | None) -> dict[str, str]:
    environment = os.environ | {launchers.PROCESSES: str(processes), "PYTHONUNBUFFERED": "1"}
    environment[launchers.LAUNCHED] = str(processes)
    if devices is not None:
        # JAX would otherwise prefer an accelerator, and leave the CPU devices unused.
        environment |= {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": str(devices)}
        environment.pop("JAX_PLATFORM_NAME", None)  # The older way to select a platform.
    return environment


def _exit_code(returncode: int) -> int:
    """Returns the exit code as a shell reports it: 128 + N for death by signal N."""
    return returncode if returncode >= 0 else 128 - returncode
