"""Handles SIGTERM outside the training loop.

This module does not import JAX, so that the handler can be installed before that slow import.
"""

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator
from typing import NoReturn

from jaxdec.distributed import launchers
from jaxdec.errors import RETRY


@contextlib.contextmanager
def handled(number: int, handler: Callable[..., object] | signal.Handlers) -> Iterator[None]:
    """Installs `handler` for the signal `number` for the duration of the `with` block.

    Python allows signal handlers to be installed only from the main thread.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, before)


@contextlib.contextmanager
def retry_on_sigterm() -> Iterator[None]:
    """Makes SIGTERM end the process with an exit code that tells schedulers to restart the job.

    If the program already handles SIGTERM, its handler is kept. During training, the training loop
    uses a separate handler that saves a checkpoint before exiting.

    When mpirun receives SIGTERM, it kills its processes within a second. When it receives SIGUSR1,
    it only forwards the signal. So under mpirun, this context manager makes SIGUSR1 act like
    SIGTERM, as a way to stop the job cleanly.
    """
    owner = os.getpid()

    def exit_for_retry(*_: object) -> NoReturn:
        if os.getpid() == owner:  # Forked data loaders inherit this handler.
            with contextlib.suppress(OSError):
                os.write(2, b"error: SIGTERM arrived outside training; the same command resumes\n")
        os._exit(RETRY)

    def forward(*_: object) -> None:
        if os.getpid() == owner:
            signal.raise_signal(signal.SIGTERM)

    with contextlib.ExitStack() as stack:
        if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            stack.enter_context(handled(signal.SIGTERM, exit_for_retry))
        if launchers.SIZE in os.environ and signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
            stack.enter_context(handled(signal.SIGUSR1, forward))
        yield
