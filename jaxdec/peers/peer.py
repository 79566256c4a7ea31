"""The training loop's handle on its side process."""

import contextlib
import dataclasses
import itertools
import json
import os
import pathlib
import queue
import shutil
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import Future
from typing import Any, Self

from jaxdec import errors, peers
from jaxdec.peers import records
from jaxdec.peers.options import Options
from jaxdec.peers.records import Record

EXIT_SECONDS = 20.0


class Peer:
    """A context manager that connects to a hub, and holds a lease in a run.

    Attributes:
      options: The peer's options.
      id: The peer's unique name in the run.
      node: The peer's index, which no other live peer has unless the options say so.
      own_hub: The invitation file of the hub that this peer has started, if it had none to join.
      record: The run's latest record, or None before the run has started.
      round_trip: The seconds that the hub has lately taken to answer.
      notes: Messages for the user.
      wanted: The numbers under which joining peers wait for a copy of the state.

    Raises:
      ConfigError: The invitation or an option is invalid.
      HostsError: The hub cannot be reached.
    """

    def __init__(self, options: Options):
        peers.check_installed()
        self.options = options
        self.record: Record | None = None
        self.round_trip = 0.0
        self.notes, self.wanted = queue.SimpleQueue[str](), queue.SimpleQueue[int]()
        self._calls: dict[int, Future[Any]] = {0: Future()}
        self._numbers, self._woken = itertools.count(1), threading.Event()
        self._fatal: list[str] | None = None

    def __enter__(self) -> Self:
        self._folder = tempfile.mkdtemp(prefix="jaxdec-peer-")
        root = str(pathlib.Path(__file__).parents[2])
        start = f"import sys; sys.path.append({root!r}); import jaxdec.peers.sidecar as x; x.main()"
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-c", start, self._folder],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,  # Ctrl-C is for the training loop, which then leaves the run.
        )
        started = self._calls[0]
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        try:
            self._send(json.dumps(dataclasses.asdict(self.options)).encode())
            found = self.result(started)
        except BaseException:
            self.__exit__()
            raise
        self.id, self.node = found["lease"]["peer"], found["lease"]["node"]
        self.own_hub: str | None = found["own_hub"]
        return self

    def __exit__(self, *raised: object) -> None:
        assert self._process.stdin is not None
        self._send(b"")
        with contextlib.suppress(OSError):
            self._process.stdin.close()
        try:
            self._process.wait(EXIT_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._reader.join()
        shutil.rmtree(self._folder, ignore_errors=True)

    def new_file(self) -> str:
        """Returns an unused path in the private folder that both processes share."""
        return os.path.join(self._folder, str(next(self._numbers)))

    def call(self, method: str, **arguments: Any) -> Future[Any]:
        """Starts a coroutine of `Member`. Arguments and results travel as JSON."""
        number, future = next(self._numbers), Future[Any]()
        self._calls[number] = future
        self._send(records.encode([number, method, arguments]))
        return future

    def result(self, future: Future[Any]) -> Any:
        """Waits for a call, and returns its result."""
        while not future.done():
            self.wait()
        return future.result()

    def wait(self) -> None:
        """Waits until the side process has news, but at most 0.1 s, and then calls `check`."""
        if self._fatal is None and self._woken.wait(0.1):
            self._woken.clear()
        self.check()

    def check(self) -> None:
        """Raises the error with which the side process has ended, if it has.

        Raises:
          ConfigError: The invitation was revoked.
          HostsError: The side process has given up on the hub, or has died.
        """
        if self._fatal is not None:
            raise _error(*self._fatal)

    def _send(self, line: bytes) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # `wait` reports why.
            self._process.stdin.write(line + b"\n")
            self._process.stdin.flush()

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                if line.endswith(b"\n"):
                    self._receive(json.loads(line))
                self._woken.set()
        self._fatal = self._fatal or ["HostsError", "the peer's side process has died; run again"]
        self._woken.set()

    def _receive(self, event: dict[str, Any]) -> None:
        if "record" in event:
            self.record = records.convert(Record, event["record"])
        elif "round_trip" in event:
            self.round_trip = event["round_trip"]
        elif "note" in event:
            self.notes.put(event["note"])
        elif "wanted" in event:
            self.wanted.put(event["wanted"])
        elif "fatal" in event:
            self._fatal = event["fatal"]
        elif "error" in event:
            self._calls.pop(event["call"]).set_exception(_error(*event["error"]))
        else:
            self._calls.pop(event["call"]).set_result(event["value"])


def _error(kind: str, message: str) -> Exception:
    return getattr(errors, kind)(message)
