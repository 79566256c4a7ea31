"""Watches the main thread from another one: how long it waits, and whether SIGTERM came."""

import contextlib
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator

# Where it waits for work of its own process: a compiler's, or another thread's.
OWN_WORK = ("jax/_src/compiler.py", "/threading.py")


class MainThread:
    """How long the main thread has waited for others, and when SIGTERM came.

    Python hears a signal once the main thread is back from a library, which a collective that hangs
    never lets it be. It waits where it takes no time of a processor.
    """

    def __init__(self) -> None:
        self._thread = threading.main_thread().ident or 0
        clock = getattr(time, "pthread_getcpuclockid", None)  # macOS has none
        self._clock = None if clock is None else clock(self._thread)
        self._used, self._since = -1.0, time.monotonic()
        self._signals: socket.socket | None = None
        self._terminated: float | None = None
        self.longest = 0.0  # seconds of a wait that has ended

    def waits(self) -> float:
        """Seconds that the main thread has waited without using the processor."""
        if self._clock is None:
            return 0.0
        now, used = time.monotonic(), time.clock_gettime(self._clock)
        frame = sys._current_frames().get(self._thread)
        file = "" if frame is None else frame.f_code.co_filename
        del frame  # and with it what the function holds
        if file.endswith(OWN_WORK):
            self._since = now
        elif used != self._used:
            if not self.terminated():  # the signal itself wakes a thread that waits in vain
                self.longest = max(self.longest, now - self._since)
            self._used, self._since = used, now
        return now - self._since

    def terminated(self) -> float:
        """Seconds since SIGTERM came; 0: it did not."""
        if self._signals is not None and self._terminated is None:
            with contextlib.suppress(BlockingIOError):
                if signal.SIGTERM in self._signals.recv(1 << 10):
                    self._terminated = time.monotonic()
        return 0.0 if self._terminated is None else time.monotonic() - self._terminated

    @contextlib.contextmanager
    def hearing(self) -> Iterator[None]:
        """Notice signals at once inside, if this is the main thread."""
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        signals, told = socket.socketpair()
        with signals, told:
            signals.setblocking(False)
            told.setblocking(False)
            before = signal.set_wakeup_fd(told.fileno(), warn_on_full_buffer=False)
            self._signals = signals
            try:
                yield
            finally:
                self._signals = None
                signal.set_wakeup_fd(before)
