"""Detects from another thread that the main thread is blocked, or that SIGTERM has arrived."""

import contextlib
import math
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType

from jaxdec import errors

# In these files, the main thread waits for the compiler or a local thread, and not for a peer.
OWN_WORK = ("jax/_src/compiler.py", "/threading.py")
# Elsewhere in these folders, an instruction that does not return waits for a device.
DEVICE_CALLS = ("/jax/_src/", "/jaxdec/xla/")


class _CallMarker:
    """Identifies one call of a function, as the trace function of its frame. It traces nothing.

    The next call may reuse the frame's address, and keeping the frame would keep its arrays.
    """

    def __call__(self, *_: object) -> None:
        pass


def _place(frame: FrameType) -> object:
    """Returns a value that stays equal while one call of a function is at one instruction."""
    if not isinstance(frame.f_trace, _CallMarker):
        frame.f_trace = _CallMarker()
    return frame.f_trace, frame.f_lasti


class MainThread:
    """Measures how long the main thread has been blocked, and the time since SIGTERM.

    The thread counts as blocked while it uses no CPU time, or stays in one call to a device. There,
    jaxlib wakes it five times per second, and a GPU's driver may spin.

    Python's signal handlers cannot run while the main thread is stuck in a collective. This class
    therefore reads signals from a socket that is registered with `signal.set_wakeup_fd`.

    Args:
      patience: Returns the seconds after which a wait inside a compilation is reported. Such a
        wait does not count as blocked, because other threads may be compiling.
    """

    def __init__(self, patience: Callable[[], float] = lambda: math.inf) -> None:
        self._patience = patience
        self._compiling_since = time.monotonic()
        self._thread = threading.main_thread().ident or 0
        clock = getattr(time, "pthread_getcpuclockid", None)  # Not available on macOS.
        self._clock = None if clock is None else clock(self._thread)
        self._progress: object = None
        self._since = time.monotonic()
        self._signals: socket.socket | None = None
        self._terminated: float | None = None
        self.longest = 0.0  # The longest completed wait, in seconds.

    def waits(self) -> float:
        """Returns the seconds since the main thread last made progress."""
        if self._clock is None:
            return 0.0
        now, used = time.monotonic(), time.clock_gettime(self._clock)
        frame = sys._current_frames().get(self._thread)
        file = "" if frame is None else frame.f_code.co_filename
        progress = _place(frame) if frame and any(x in file for x in DEVICE_CALLS) else used
        del frame  # It would keep the function's local variables alive.
        self._watch_compilation(now, is_compiling=file.endswith(OWN_WORK[0]))
        if file.endswith(OWN_WORK):
            self._since = now
        elif progress != self._progress:
            if not self.terminated():  # A signal also wakes a hung thread.
                self.longest = max(self.longest, now - self._since)
            self._progress, self._since = progress, now
        return now - self._since

    def _watch_compilation(self, now: float, *, is_compiling: bool) -> None:
        if not is_compiling:
            self._compiling_since = now
        elif (seconds := now - self._compiling_since) > self._patience():
            self._compiling_since = math.inf
            errors.print_warning(
                f"process {os.getpid()} on {socket.gethostname()} has been compiling one program "
                f"for {seconds:.0f} s; if its CPUs are idle, it waits for the autotuning of a "
                "process that does not compile this program, so restart the job with the same "
                "code on all hosts and JAX_ENABLE_COMPILATION_CACHE=0"
            )

    def terminated(self) -> float:
        """Returns the seconds since SIGTERM arrived, or 0 if it has not."""
        if self._signals is not None and self._terminated is None:
            with contextlib.suppress(BlockingIOError):
                if signal.SIGTERM in self._signals.recv(1 << 10):
                    self._terminated = time.monotonic()
        return 0.0 if self._terminated is None else time.monotonic() - self._terminated

    @contextlib.contextmanager
    def hearing(self) -> Iterator[None]:
        """Listens for SIGTERM during the `with` block, so that `terminated()` can report it.

        This only has an effect on the main thread.
        """
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        signals, wakeup = socket.socketpair()
        with signals, wakeup:
            signals.setblocking(False)
            wakeup.setblocking(False)
            before = signal.set_wakeup_fd(wakeup.fileno(), warn_on_full_buffer=False)
            self._signals = signals
            try:
                yield
            finally:
                self._signals = None
                signal.set_wakeup_fd(before)
