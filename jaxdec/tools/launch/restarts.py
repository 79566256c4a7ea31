"""Keeps a job going while its hosts leave and return. The job file runs this if MIN_HOSTS is set.

Usage: python -m jaxdec.tools.launch.restarts MIN_HOSTS MAX_HOSTS PER_HOST JOB_FILE HOSTFILE ...
"""

import collections
import contextlib
import itertools
import math
import os
import pathlib
import re
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Collection, Sequence
from concurrent import futures
from typing import NamedTuple

from jaxdec.distributed import job_file
from jaxdec.errors import EXIT_CODES, RETRY, ConfigError, DataError, print_error
from jaxdec.files.text import read
from jaxdec.tools.launch.attempt import Attempt
from jaxdec.tools.launch.hostfile import entries

POLL_SECONDS = 5.0  # The pause between two probes of the hosts.
PROBE_SECONDS = 15.0  # A host must answer within this time.
# A host that fails again is left out for the first time. That doubles, up to the second.
PENALTY_SECONDS, MAX_PENALTY_SECONDS = 60.0, 3600.0
MAX_FRUITLESS = 3  # Attempts without progress, for which no host is to blame.
SURVIVAL_SECONDS = 10.0  # Processes that outlive a failed one by this time train without it.
INVALID = EXIT_CODES[ConfigError]


def say(event: str) -> None:
    """Prints an event with its time."""
    print_error(f"{time.strftime('%Y-%m-%d %H:%M:%S')} jaxdec: {event}")


def read_hosts(path: pathlib.Path) -> dict[str, str]:
    """Returns the lines of each host in a hostfile of Open MPI, without comments."""
    own_names = "localhost", "127.0.0.1", os.uname().nodename
    lines: dict[str, str] = {}
    for name, line in entries(read(path)):
        host = next((x for x in lines if x in own_names), name) if name in own_names else name
        lines[host] = lines.get(host, "") + f"{line}\n"
    return lines


class ProbeResult(NamedTuple):
    """The result of a probe.

    Attributes:
      hostname: The host's own name, without its domain, if Python has started there.
      problem: Otherwise, why it has not.
      is_malformed: Whether mpirun has rejected the host's lines.
    """

    hostname: str | None = None
    problem: str | None = None
    is_malformed: bool = False


def probe(lines: str) -> ProbeResult:
    """Tries to start Python on the host that these lines of a hostfile describe."""
    with tempfile.TemporaryDirectory() as folder:
        hostfile, log = pathlib.Path(folder, "hosts"), pathlib.Path(folder, "log")
        hostfile.write_text(lines)
        program = os.environ["PYTHON"], "-c", "import os; print('Python on', os.uname().nodename)"
        command = ["mpirun", "--hostfile", str(hostfile), "-n", "1", *program]
        with log.open("w") as output:
            job = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=os.environ | {"PRTE_MCA_prte_tmpdir_base": folder},
                start_new_session=True,
            )
        try:
            job.wait(PROBE_SECONDS)
        except subprocess.TimeoutExpired:
            _kill(job)
            return ProbeResult(problem=f"no reply within {PROBE_SECONDS:g} s")
        text = re.sub(r"(?m)^(-{9,}|.*Warning: .*)$", "", log.read_text(errors="replace"))
    # With a lost daemon or a malformed line, mpirun may report success.
    if str(hostfile) in text:
        return ProbeResult(
            problem=f"Open MPI rejects the line {lines.strip()!r}", is_malformed=True
        )
    if found := re.search(r"Python on ([^.\s]+)", text):
        return ProbeResult(hostname=found[1])
    return ProbeResult(problem=" ".join(text.strip().split("\n\n")[0].split())[:200])


def _kill(mpirun: subprocess.Popen[bytes]) -> None:
    """Kills mpirun and its ssh, which has a process group of its own."""
    with contextlib.suppress(OSError):
        children = pathlib.Path(f"/proc/{mpirun.pid}/task/{mpirun.pid}/children").read_text()
        for child in children.split():
            os.kill(int(child), signal.SIGKILL)
    mpirun.kill()
    mpirun.wait()


class Hosts:
    """The hosts of a hostfile, and which of them can be used now.

    Attributes:
      path: The file.
      lines: The lines of each host in the file.
      replies: The result of each host's latest probe.
      by_hostname: The hosts by their own names, which mpirun uses in its messages.
      misses: For each host, the number of probes in a row that it has not answered.
    """

    def __init__(self, path: pathlib.Path):
        self.path, self.lines = path, read_hosts(path)
        self.replies: dict[str, ProbeResult] = {}
        self.by_hostname: dict[str, str] = {}
        self.misses: dict[str, int] = {}
        self._failures: collections.Counter[str] = collections.Counter()
        self._left_out_until: dict[str, float] = {}

    def survey(self, trusted: Collection[str] = ()) -> None:
        """Reads the file again, and probes all hosts except the `trusted` ones."""
        with contextlib.suppress(DataError):  # An editor may be replacing the file.
            if (lines := read_hosts(self.path)) and list(lines) != list(self.lines):
                say(f"{self.path} now lists {', '.join(lines)}")
                self.forgive(self.lines.keys() - lines.keys())
            self.lines = lines or self.lines
        asked = [host for host in self.lines if host not in trusted and not self._is_out(host)]
        with futures.ThreadPoolExecutor(len(self.lines)) as pool:
            replies = pool.map(probe, [self.lines[host] for host in asked])
        for host, reply in zip(asked, replies, strict=True):
            self.replies[host], problem = reply, reply.problem
            if reply.hostname:
                self.by_hostname[reply.hostname] = host
            before = self.misses.get(host, 0)
            self.misses[host] = 0 if problem is None else before + 1
            if problem is not None and not before:
                say(f"{host} does not answer: {problem}")
            elif problem is None and before:
                say(f"{host} answers again")

    def usable(self) -> list[str]:
        """Returns the hosts that answer and are not left out, or none without the first host."""
        found = [x for x in self.lines if self.misses.get(x) == 0 and not self._is_out(x)]
        return found if next(iter(self.lines)) in found else []

    def blame(self, host: str) -> None:
        """Records that a host has ended an attempt, and leaves it out if that happened before."""
        self._failures[host] += 1
        if (count := self._failures[host]) == 1:
            say(f"{host} has failed")
            return
        seconds = min(PENALTY_SECONDS * 2 ** min(count - 2, 30), MAX_PENALTY_SECONDS)
        self._left_out_until[host] = time.monotonic() + seconds
        self.misses.pop(host, None)  # It must answer a new probe.
        say(f"{host} has failed {count} times in a row, and is left out for {seconds:g} s")

    def forgive(self, hosts: Collection[str]) -> None:
        """Forgets the failures of these hosts."""
        for host in hosts:
            self._failures.pop(host, None)
            self._left_out_until.pop(host, None)

    def _is_out(self, host: str) -> bool:
        return time.monotonic() < self._left_out_until.get(host, -math.inf)


class RestartingJob:
    """Starts attempts until the run has finished, is stopped, or cannot succeed.

    Args:
      hosts: The hosts.
      least: The fewest hosts on which an attempt starts.
      most: The most hosts that it uses, or None for all.
      per_host: The number of processes on each host.
      command: The job file, and its arguments after the hostfile.
    """

    def __init__(
        self, hosts: Hosts, least: int, most: int | None, per_host: int, command: Sequence[str]
    ):
        self._hosts, self._least, self._most = hosts, least, most
        self._per_host, self._command = per_host, command
        self._attempt: Attempt | None = None
        self._is_interrupted = False
        self._requests = 0  # The signals so far, without hang-ups.
        self._is_elastic = True  # Until the run says otherwise.
        self._proven: list[str] = []  # The hosts of the latest attempt that trained.
        self._saved = self._fruitless = 0

    def interrupt(self, number: int, _: object) -> None:
        """Saves the run and ends the job. A second signal ends it without saving."""
        if number != signal.SIGHUP:  # A dropped login sends it twice: by the shell and the kernel.
            self._requests += 1
        if self._attempt is not None and self._requests > 1:
            self._attempt.abort()
        elif self._attempt is not None and not self._is_interrupted:
            self._attempt.stop()
        self._is_interrupted = True

    def run(self) -> int:
        """Returns the exit code of the whole job."""
        self._hosts.survey()
        for reply in self._hosts.replies.values():
            if reply.is_malformed:
                print_error(f"error: {reply.problem} in {self._hosts.path}; correct or remove it")
                return INVALID
        os.environ[job_file.JOB_ID], restarts = uuid.uuid4().hex, itertools.count()
        while hosts := self._wait_for_hosts():
            os.environ[job_file.RESTART_COUNT] = str(next(restarts))
            attempt = self._run_on(hosts)
            if attempt.code == 0:
                say("the job has finished")
                return 0
            if self._is_interrupted:
                break
            say(f"the attempt has ended with exit code {attempt.code}")
            self._hosts.survey()
            if reason := self._reason_to_give_up(attempt):
                say(f"giving up with exit code {attempt.code}, because {reason}")
                return attempt.code
        say("stopped on request; the same command resumes the run")
        return RETRY

    @property
    def _full_number(self) -> int:
        """The number of hosts that a run needs if it is not elastic."""
        return len(self._proven) or self._most or len(self._hosts.lines)

    def _chosen(self, running: Sequence[str] = ()) -> list[str]:
        """Returns the hosts to train on. Spare hosts do not replace those that are `running`."""
        usable = self._hosts.usable()
        most = self._most if self._is_elastic else self._full_number
        preferred = usable[:1] + sorted(usable[1:], key=lambda host: host not in running)
        return [host for host in usable if host in preferred[:most]]

    def _wait_for_hosts(self) -> list[str]:
        """Returns the hosts of the next attempt, or none if the job is interrupted first."""
        said = ""
        while not self._is_interrupted:
            hosts = self._chosen()
            needed = self._least if self._is_elastic else self._full_number
            if len(hosts) >= needed:
                return hosts
            event = f"waiting for {needed} hosts; only {', '.join(hosts)} can be used"
            if not hosts:
                event = f"waiting for the first host, {next(iter(self._hosts.lines))}"
            if event != said:
                say(said := event)
            self._pause()
            self._hosts.survey()
        return []

    def _pause(self) -> None:
        """Waits for the next probe. An interrupt, or the end of the attempt, cuts that short."""
        deadline = time.monotonic() + POLL_SECONDS
        while time.monotonic() < deadline:
            if self._attempt.is_running if self._attempt else not self._is_interrupted:
                time.sleep(POLL_SECONDS / 50)
            else:
                return

    def _run_on(self, hosts: list[str]) -> Attempt:
        say(f"starting on {', '.join(hosts)}")
        with tempfile.NamedTemporaryFile("w") as hostfile:
            print(*(self._hosts.lines[host] for host in hosts), sep="", file=hostfile, flush=True)
            command = ["bash", self._command[0], hostfile.name, *self._command[1:]]
            is_complete = len(hosts) >= self._full_number
            self._attempt = attempt = Attempt(command, hosts, self._per_host, is_complete, say)
            if self._is_interrupted:
                attempt.stop()
            self._pause()
            while attempt.is_running:
                self._supervise(attempt)
                self._pause()
        self._attempt = None
        return attempt

    def _supervise(self, attempt: Attempt) -> None:
        """Ends an attempt that should have other hosts."""
        self._hosts.survey(trusted=set(attempt.hosts) - set(attempt.suspected_hosts()))
        if suspected := attempt.suspected_hosts():
            if any(self._hosts.misses[host] > 1 for host in suspected):
                attempt.abort()
            return
        self._hosts.misses |= dict.fromkeys(attempt.hosts, 0)
        self._learn_from(attempt)
        wanted = self._chosen(attempt.hosts)
        is_outdated = set(wanted) != set(attempt.hosts) or attempt.failed_hosts(SURVIVAL_SECONDS)
        if is_outdated and attempt.is_running and not attempt.is_stopping:
            say(f"saving, to continue on {', '.join(wanted) or 'other hosts'}")
            attempt.stop()

    def _learn_from(self, attempt: Attempt) -> None:
        self._is_elastic = attempt.facts.get("elastic", self._is_elastic)
        if attempt.has_trained:
            self._proven = attempt.hosts

    def _culprits(self, attempt: Attempt) -> list[str]:
        """Returns the hosts that made an attempt fail, if all of them answer again."""
        if (host := self._hosts.by_hostname.get(attempt.lost_hostname)) in attempt.hosts:
            return [host]
        culprits = attempt.culprits()
        if not culprits and self._proven and set(self._proven) < set(attempt.hosts):
            return [host for host in attempt.hosts if host not in self._proven]
        return culprits

    def _reason_to_give_up(self, attempt: Attempt) -> str | None:
        """Draws the conclusions from a failed or stopped attempt."""
        hosts, is_complete = attempt.hosts, len(attempt.hosts) >= self._full_number
        self._learn_from(attempt)
        # The others have saved only because these hosts failed.
        outlived = attempt.failed_hosts() if attempt.is_stopping else []
        has_progressed = attempt.facts.get("saved", 0) > self._saved
        if has_progressed:
            self._saved, self._fruitless = attempt.facts["saved"], 0
            self._hosts.forgive(set(hosts) - set(outlived))
        if not (self._is_elastic or is_complete):
            return None
        lost = [host for host in hosts if self._hosts.misses.get(host)]
        if len(lost) > 1 and lost == hosts[1:]:  # The switch or the first host's cable is at fault.
            return None
        has_stopped = attempt.is_stopping and attempt.code == RETRY
        culprits = lost or outlived or ([] if has_stopped else self._culprits(attempt))
        for host in culprits:
            self._hosts.blame(host)
        if culprits or has_progressed or has_stopped:
            return None
        if attempt.code != INVALID:
            self._fruitless += 1
            is_hopeless = self._fruitless >= MAX_FRUITLESS
            return f"{MAX_FRUITLESS} attempts have made no progress" if is_hopeless else None
        if len(hosts) < len(self._proven):  # The config is invalid only for so few hosts.
            self._least = len(hosts) + 1
            return None
        return "the command or its config is invalid"


def main() -> int:
    """Runs the job, and returns its exit code."""
    least, most, per_host, job_file, hostfile, *arguments = sys.argv[1:]
    try:
        hosts = Hosts(pathlib.Path(hostfile))
    except DataError as error:
        print_error(f"error: {error}")
        return INVALID
    count = min(len(hosts.lines), int(most or len(hosts.lines)))
    if not (least.isdecimal() and 1 <= int(least) <= count):
        print_error(
            f"error: MIN_HOSTS={least} must be from 1 to {count}, the job's number of hosts"
        )
        return INVALID
    job = RestartingJob(
        hosts, int(least), int(most) if most else None, int(per_host), [job_file, *arguments]
    )
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):
        if signal.getsignal(number) != signal.SIG_IGN:  # As under nohup.
            signal.signal(number, job.interrupt)
    return job.run()


if __name__ == "__main__":
    sys.exit(main())
