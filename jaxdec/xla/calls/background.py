"""Compiles programs for an accelerator in other threads, while it runs earlier ones."""

import functools
from collections.abc import Callable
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
            self._started[key] = submit(functools.partial(_compile, lowered))

    def wait(self) -> None:
        """Waits for all programs, so that a call does not compile one of them again."""
        while self._started:
            futures.wait([self._started.popitem()[1]])


def submit[T](f: Callable[[], T]) -> futures.Future[T]:
    """Calls `f` in another thread, with those settings of this one on which a program depends."""
    names = "jax_default_device", "jax_enable_x64", "jax_threefry_partitionable"
    device, x64, is_partitionable = (jax.config.values[name] for name in names)

    def call() -> T:
        with (
            jax.default_device(device),
            jax.enable_x64(x64),
            jax.threefry_partitionable(is_partitionable),
        ):
            return f()

    return _threads().submit(call)


def _compile(lowered: jax.stages.Lowered) -> None:
    lowered.compile()


@functools.cache
def _threads() -> futures.ThreadPoolExecutor:
    return futures.ThreadPoolExecutor(THREADS, "compile")
