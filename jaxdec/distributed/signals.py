"""Handles SIGTERM outside the training loop.

This module does not import JAX, so that the handler can be installed before that slow import.
"""

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from jaxdec.distributed import launchers
from jaxdec.errors import RETRY

_replaced: list[tuple[int, Any]] = []  # The signals that `with_handler` has, and former handlers.
_forking = threading.local()


def _before_fork() -> None:
    """Holds back the signals, because a child would lose those that reach it too early."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [number for number, _ in _replaced])


def _after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _in_child() -> None:
    """Gives a forked process, such as a data loader's worker, the program's own handlers."""
    while _replaced:
        signal.signal(*_replaced.pop())
    _after_fork()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)


@contextlib.contextmanager
def with_handler(number: int, handler: Callable[..., object] | signal.Handlers) -> Iterator[None]:
    """Installs `handler` for the signal `number` for the duration of the `with` block.

    Python allows signal handlers to be installed only from the main thread.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    _replaced.append(former := (number, signal.signal(number, handler)))
    try:
        yield
    finally:
        signal.signal(*former)
        _replaced[:] = [each for each in _replaced if each is not former]


@contextlib.contextmanager
def retry_on_sigterm() -> Iterator[None]:
    """Makes SIGTERM end the process with an exit code that tells schedulers to restart the job.

    If the program already handles SIGTERM, its handler is kept. During training, the training loop
    uses a separate handler that saves a checkpoint before exiting.

    When mpirun receives SIGTERM, it kills its processes within a second. When it receives SIGUSR1,
    it only forwards the signal. So under mpirun, this context manager makes SIGUSR1 act like
    SIGTERM, as a way to stop the job cleanly.
    """

    def exit_for_retry(*_: object) -> NoReturn:
        with contextlib.suppress(OSError):
            os.write(2, b"error: SIGTERM arrived outside training; the same command resumes\n")
        os._exit(RETRY)

    def forward(*_: object) -> None:
        signal.raise_signal(signal.SIGTERM)

    with contextlib.ExitStack() as stack:
        if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            stack.enter_context(with_handler(signal.SIGTERM, exit_for_retry))
        if launchers.SIZE in os.environ and signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
            stack.enter_context(with_handler(signal.SIGUSR1, forward))
        yield
