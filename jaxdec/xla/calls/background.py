"""Compiles programs for an accelerator in other threads, while it runs earlier ones."""

import functools
from concurrent import futures

import jax

from jaxdec.xla import internals

THREADS = 4  # XLA compiles each program on several cores.


class BackgroundCompiler:
    """Fills JAX's cache of executables. If a compilation fails, the call repeats it and raises."""

    def __init__(self) -> None:
        self._started: dict[str, futures.Future[None]] = {}

    def start(self, lowered: jax.stages.Lowered) -> None:
        """Starts to compile a program, unless an equal one is under way."""
        if (key := internals.program_key(lowered)) not in self._started:
            device = jax.config.values["jax_default_device"]
            self._started[key] = _threads().submit(_compile, lowered, device)

    def wait(self) -> None:
        """Waits for all programs, so that a call does not compile one of them again."""
        while self._started:
            futures.wait([self._started.popitem()[1]])


def _compile(lowered: jax.stages.Lowered, device: jax.Device | None) -> None:
    with jax.default_device(device):  # Each thread has its own, and the cache depends on it.
        lowered.compile()


@functools.cache
def _threads() -> futures.ThreadPoolExecutor:
    return futures.ThreadPoolExecutor(THREADS, "compile")
