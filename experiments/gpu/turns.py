"""Lets processes compile side by side for one GPU, while each is timed alone.

A process writes lines of JSON to the scheduler. After `READY`, it waits until the scheduler has
paused all others. They continue when it writes `DONE`. Any other line is a dict of results.
"""

import collections
import contextlib
import dataclasses
import json
import os
import pathlib
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import IO, Any

READY, DONE = "ready", "done"
PAUSED = "paused_s"  # For how long the scheduler has held up a process before its first turn.
CONTEXT_GIGABYTES = 1.0  # What CUDA and its libraries take in each process.
DRAIN_SECONDS = 0.3  # The kernels that a paused process has started end within this time.
WINDOWS, WINDOW_SECONDS = 3, 0.3
SLOWEST = 10


def report(**figures: Any) -> None:
    """Sends results to the scheduler."""
    _send(figures)


@contextlib.contextmanager
def alone() -> Iterator[None]:
    """Waits for this process's turn, during which it has the GPU and all cores."""
    _send(READY)
    sys.stdin.readline()
    try:
        yield
    finally:
        _send(DONE)


def _send(message: Any) -> None:
    print(json.dumps(message), file=sys.__stdout__, flush=True)


def slowest(kernels: Iterable[tuple[str, float]], steps: int) -> dict[str, Any]:
    """Summarizes the names and milliseconds of the kernels that some steps have run."""
    totals, count = collections.Counter[str](), 0
    for name, ms in kernels:
        totals[name] += ms / steps
        count += 1
    listed = [[name[:100], round(ms, 3)] for name, ms in totals.most_common(SLOWEST)]
    return {"kernels": round(count / steps), "kernel_ms": totals.total(), "slowest": listed}


@dataclasses.dataclass(frozen=True)
class Job:
    """A command that uses `report` and `alone`, and the GPU memory that it needs."""

    name: str
    command: Sequence[str]
    gigabytes: float
    variables: Mapping[str, str] = dataclasses.field(default_factory=dict)


class Scheduler:
    """Runs as many jobs at once as fit on a card. The first in the list that fits starts next.

    Args:
      gigabytes: The card's memory. A larger job runs by itself.
      at_once: The most jobs at a time.
      logs: The folder for the jobs' output.
      seconds: After this time, the remaining jobs fail.
    """

    def __init__(self, gigabytes: float, at_once: int, logs: pathlib.Path, seconds: float):
        self._gigabytes, self._at_once, self._logs = gigabytes, at_once, logs
        self._seconds, self._is_over = seconds, False
        self._waiting: list[Job] = []
        self._running: dict[subprocess.Popen[str], Job] = {}
        self._paused = collections.Counter[subprocess.Popen[str]]()
        self._turn = threading.Condition()  # Its holder may start, time or remove a job.

    def run(self, jobs: Sequence[Job], finished: Callable[[Job, dict[str, Any]], None]) -> None:
        """Calls `finished` with each job's results, which have an "error" if it has failed."""
        self._waiting, limit = list(jobs), threading.Timer(self._seconds, self._end)
        limit.start()
        with ThreadPoolExecutor(len(jobs)) as threads:
            try:
                list(threads.map(lambda job: self._run(job, finished), jobs))
            finally:
                limit.cancel()
                self._end()

    def _run(self, job: Job, finished: Callable[[Job, dict[str, Any]], None]) -> None:
        path, figures = self._logs / f"{job.name}.log", dict[str, Any]()
        with path.open("w") as log:
            process = self._start(job, log)
        if process is not None:
            with process:
                figures = self._serve(process)
        with self._turn:
            if process is None or process.returncode:
                last = path.read_text(errors="replace").strip().rpartition("\n")[2][:200]
                late = f"not finished within {self._seconds:.0f} s"
                figures["error"] = late if self._is_over else last or "no message"
            self._running.pop(process, None)
            self._turn.notify_all()
            finished(job, figures)

    def _start(self, job: Job, log: IO[str]) -> subprocess.Popen[str] | None:
        def has_room(added: Job) -> bool:
            jobs = [added, *self._running.values()]
            needed = sum(x.gigabytes + CONTEXT_GIGABYTES for x in jobs)
            return len(jobs) == 1 or (len(jobs) <= self._at_once and needed <= self._gigabytes)

        with self._turn:
            self._turn.wait_for(lambda: next(filter(has_room, self._waiting), None) is job)
            self._waiting.remove(job)
            self._turn.notify_all()
            if self._is_over:
                return None
            pipes: Any = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)
            environment = os.environ | dict(job.variables)
            process = subprocess.Popen(job.command, env=environment, process_group=0, **pipes)
            self._running[process] = job
            if self._is_over:  # `_end` does not wait for the turn, whose holder may hang.
                _signal([process], signal.SIGKILL)
            return process

    def _serve(self, process: subprocess.Popen[str]) -> dict[str, Any]:
        """Gives a process its turns until it ends, and returns its results."""
        figures = dict[str, Any]()
        messages = map(json.loads, process.stdout)
        for message in messages:
            if message != READY:
                figures |= {PAUSED: figures.get(PAUSED, self._paused[process])} | message
                continue
            with self._others_paused(process), contextlib.suppress(BrokenPipeError):
                os.write(process.stdin.fileno(), b"\n")
                next(messages, None)
        return figures

    @contextlib.contextmanager
    def _others_paused(self, process: subprocess.Popen[str]) -> Iterator[None]:
        with self._turn:
            others, began = [x for x in self._running if x is not process], time.perf_counter()
            _signal(others, signal.SIGSTOP)
            try:
                time.sleep(DRAIN_SECONDS if others else 0)
                yield
            finally:
                self._paused.update(dict.fromkeys(others, time.perf_counter() - began))
                _signal(others, signal.SIGCONT)

    def _end(self) -> None:
        self._is_over = True
        _signal(list(self._running), signal.SIGKILL)


def _signal(processes: Iterable[subprocess.Popen[str]], number: int) -> None:
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, number)
