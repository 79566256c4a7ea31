"""The training loop's handle on its side process."""

import collections
import contextlib
import itertools
import math
import os
import pathlib
import pickle
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Concatenate, Self

from jaxdec.contrib.peers.protocol import events, sidecar
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.options import Options
from jaxdec.contrib.peers.protocol.records import RunState
from jaxdec.errors import HostsError

EXIT_SECONDS = 20.0
# Otherwise glibc returns the memory of each piece of an update, and the kernel zeroes it again.
_ALLOCATOR = {"MALLOC_MMAP_THRESHOLD_": str(2**24), "MALLOC_TRIM_THRESHOLD_": str(2**25)}


class Peer:
    """A context manager that connects to a hub, and holds a lease in a run.

    A simulation replaces `now`, `random`, `wake` and the four methods that involve the process.

    Attributes:
      options: The peer's options.
      id: The peer's unique name in the run.
      node: The peer's index, which no other live peer has unless the options say so.
      run_id: Tells the run from earlier ones of the same name.
      is_late: Whether the run had already ended when the peer connected.
      own_hub: The invitation file of the hub that this peer has started, if it had none to join.
      record: The run's latest record, or None if the hub has none.
      round_trip: The seconds that the hub has lately taken to answer.
      notes: Messages for the user.
      wanted: The numbers under which joining peers wait for a copy of the state.
      random: The source of the loop's random choices.

    Raises:
      ConfigError: The invitation or an option is invalid.
      HostsError: The hub cannot be reached.
    """

    def __init__(self, options: Options):
        self.options = options
        self.random = random.Random()
        self.record: RunState | None = None
        self.round_trip = 0.0
        self.notes = collections.deque[events.Note]()
        self.wanted = collections.deque[int]()
        self._calls: dict[int, Future[Any]] = {sidecar.START: Future()}
        self._numbers = itertools.count(sidecar.START + 1)
        self._woken = threading.Event()
        self._fatal: Exception | None = None

    def __enter__(self) -> Self:
        self._folder = tempfile.mkdtemp(prefix="jaxdec-peer-")
        started = self._calls[sidecar.START]
        self._start()
        try:
            lease, self.run_id, self.own_hub = self.result(started)
        except BaseException:
            self.__exit__()
            raise
        self.id: str = lease.peer
        self.node: int = lease.node
        self.is_late = self.record is not None and self.record.result is not None
        return self

    def __exit__(self, *raised: object) -> None:
        self._stop()
        shutil.rmtree(self._folder, ignore_errors=True)

    def now(self) -> float:
        """Returns the seconds on the loop's clock."""
        return time.monotonic()

    def new_file(self) -> str:
        """Returns an unused path in the private folder that both processes share."""
        return os.path.join(self._folder, str(next(self._numbers)))

    def call[**P, T](
        self,
        method: Callable[Concatenate[Member, P], Coroutine[Any, Any, T]],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Future[T]:
        """Starts a coroutine of `Member` in the side process."""
        number = next(self._numbers)
        future = Future[T]()
        self._calls[number] = future
        self._send(sidecar.MemberCall(number, method, args, kwargs))
        return future

    def result[T](self, future: Future[T]) -> T:
        """Waits for a call, and returns its result."""
        self.wait_for(future)
        return future.result()

    def wait_for(
        self,
        call: Future[Any] | None,
        seconds: float = math.inf,
        wait: Callable[[], None] | None = None,
    ) -> None:
        """Repeats `wait`, or else `self.wait`, until a call has ended or `seconds` have passed."""
        until = self.now() + seconds
        while not (call and call.done()) and self.now() < until:
            (wait or self.wait)()

    def wait(self) -> None:
        """Waits until the side process has news, but only briefly, and then calls `check`."""
        if self._fatal is None:
            self._sleep()
        self.check()

    def wake(self) -> None:
        """Ends a `wait`. Any thread may call this, and `call`."""
        self._woken.set()

    def check(self) -> None:
        """Raises the error with which the side process has ended, if it has.

        Raises:
          ConfigError: The invitation was revoked.
          HostsError: The side process has given up on the hub, or has died.
        """
        if self._fatal is not None:
            raise self._fatal

    def _receive(self, event: events.Event) -> None:
        match event:
            case events.Changed(record):
                self.record = record
            case events.RoundTrip(seconds):
                self.round_trip = seconds
            case events.Note():
                self.notes.append(event)
            case events.Wanted(number):
                self.wanted.append(number)
            case events.Failed(error):
                self._fatal = self._fatal or error
            case events.Returned(call, value, None):
                self._calls.pop(call).set_result(value)
            case events.Returned(call, _, error):
                self._calls.pop(call).set_exception(error)

    def _start(self) -> None:
        root = str(pathlib.Path(__file__).parents[4])
        sidecar = "jaxdec.contrib.peers.protocol.sidecar"
        start = f"import sys; sys.path.append({root!r}); import {sidecar} as x; x.main()"
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-c", start, self._folder],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=_ALLOCATOR | os.environ,
            start_new_session=True,  # Ctrl-C is for the training loop, which then leaves the run.
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        self._send(self.options)

    def _stop(self) -> None:
        assert self._process.stdin is not None
        self._send(None)
        with contextlib.suppress(OSError):
            self._process.stdin.close()
        try:
            self._process.wait(EXIT_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._reader.join()

    def _send(self, message: Options | sidecar.MemberCall | None) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # `wait` reports why.
            self._process.stdin.write(sidecar.framed(message))
            self._process.stdin.flush()

    def _sleep(self) -> None:
        if self._woken.wait(0.1):
            self._woken.clear()

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as pipe, contextlib.suppress(EOFError, pickle.UnpicklingError):
            while True:
                self._receive(pickle.load(pipe))
                self._woken.set()
        self._receive(events.Failed(HostsError("the peer's side process has died; run again")))
        self._woken.set()
