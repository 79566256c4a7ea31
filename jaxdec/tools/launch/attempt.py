"""Runs the job file once on some hosts, and finds out which of them made it fail."""

import json
import os
import pathlib
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from jaxdec.distributed import job_file
from jaxdec.errors import RETRY, print_error

KILLED = 128 + signal.SIGKILL


class Attempt:
    """A running job file, and what its processes have told it.

    Args:
      command: The command of the job file, with a file that lists `hosts`.
      hosts: The hosts, in the order of their processes.
      per_host: The number of processes on each host.
      is_complete: Whether a run that is not elastic may train on these hosts.
      say: Reports an event.

    Attributes:
      hosts: As above.
      facts: The latest value of each fact that process 0 has told.
      is_stopping: Whether the processes have been asked to save and exit.
      lost_hostname: The own name of the host to which mpirun has lost its connection, if any.
    """

    def __init__(
        self,
        command: Sequence[str | pathlib.Path],
        hosts: Sequence[str],
        per_host: int,
        is_complete: bool,
        say: Callable[[str], None],
    ):
        self.hosts, self._per_host, self._say = list(hosts), per_host, say
        self.facts: dict[str, Any] = {}
        self.is_stopping = False
        self.lost_hostname = ""
        self._failed_at: dict[int, float] = {}  # When each process failed, before any stop.
        self._exits: dict[int, int] = {}  # The exit code of each process that has ended.
        self._blamed: list[int] = []
        mode = job_file.ALL_HOSTS if is_complete else job_file.SOME_HOSTS
        self._job = subprocess.Popen(
            command,
            env=os.environ | {"MIN_HOSTS": "", job_file.VARIABLE: mode},
            stderr=subprocess.PIPE,
            errors="replace",
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    @property
    def is_running(self) -> bool:
        return self._reader.is_alive()

    @property
    def has_trained(self) -> bool:
        return "step" in self.facts

    @property
    def code(self) -> int:
        """The exit code of process 0, or a failure's code if that was never reported."""
        if self.is_stopping and not self.has_trained:  # A script's own loop may end with any code.
            return RETRY
        return self._exits.get(0, self._job.returncode or 1)

    def stop(self) -> None:
        """Asks the processes to save and exit."""
        self.is_stopping = True
        self._job.terminate()

    def abort(self) -> None:
        """Ends the processes within seconds, without a checkpoint."""
        self._job.send_signal(signal.SIGUSR2)

    def suspected_hosts(self) -> list[str]:
        """Returns the hosts that may be lost without the processes noticing it soon."""
        if self.has_trained:  # The watchdog of `fit` is running.
            return []
        if self.facts.get("connected"):
            return self._hosts_of(self.facts.get("silent", []))
        return self.hosts

    def failed_hosts(self, seconds: float = 0.0) -> list[str]:
        """Returns the hosts on which an MPI worker has failed, at least `seconds` ago."""
        if "connected" in self.facts:  # Processes that JAX connects always end together.
            return []
        latest = time.monotonic() - seconds
        return self._hosts_of(x for x, at in self._failed_at.copy().items() if at <= latest)

    def culprits(self) -> list[str]:
        """Returns the hosts that made the attempt fail, once it has ended."""
        killed = [process for process, code in self._exits.items() if code == KILLED]
        # If all were killed, the program itself probably needs too much memory.
        processes = killed if 0 < len(killed) < len(self.hosts) * self._per_host else self._blamed
        return self._hosts_of(processes)

    def _hosts_of(self, processes: Iterable[int]) -> list[str]:
        return list(dict.fromkeys(self.hosts[process // self._per_host] for process in processes))

    def _read(self) -> None:
        with self._job:
            for line in self._job.stderr or ():
                before, prefix, facts = line.rstrip("\n").partition(job_file.PREFIX)
                if prefix:
                    self._note(json.JSONDecoder().raw_decode(facts)[0])
                    continue
                print_error(before)
                if found := re.search(r"Remote daemon: .* on node ([^.\s]+)", line):
                    self.lost_hostname = found[1]

    def _note(self, facts: dict[str, Any]) -> None:
        self.facts |= facts
        if "step" in facts:
            self._say(f"training has reached step {facts['step']}")
        if "exit" in facts:
            self._exits[facts["process"]] = facts["exit"]
            if facts["exit"] not in (0, RETRY) and not self.is_stopping:
                self._failed_at[facts["process"]] = time.monotonic()
        blamed = facts.get("blamed", [])
        is_connecting = self.facts.get("connected") is False
        if is_connecting and 0 not in self._exits:  # It would wait for them until its timeout.
            blamed = blamed or list(self._exits)
        self._blamed = self._blamed or blamed
        if "connected" in self.facts and (0 in self._exits or (is_connecting and self._exits)):
            self.abort()
