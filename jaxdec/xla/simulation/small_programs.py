"""Compiles and runs several small programs at once on the cores of a CPU."""

import functools
import itertools
from collections.abc import Callable, Hashable, Iterator, MutableMapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import jax

from jaxdec.xla import internals
from jaxdec.xla.calls import determinism
from jaxdec.xla.calls.background import BackgroundCompiler
from jaxdec.xla.compiler import IF_TINY, Options
from jaxdec.xla.simulation.per_node import cores
from jaxdec.xla.tracing.jaxprs import bytes_written, calls_python, has_convolution

# A program whose operations write fewer bytes, with each loop counted once, is faster on one core.
TINY_BYTES = 7e6

Executables = MutableMapping[Hashable, Future[jax.stages.Compiled]]


class SmallProgram:
    """Like `jax.jit`, for a function of arrays on one device that cannot keep many cores busy.

    Args:
      f: The function.
      platform: The platform of the device. On any but "cpu", calls do not run side by side.
      options: XLA options.
      known: Where functions with equal code on one CPU find each other's executables.
    """

    def __init__(
        self,
        f: Callable[..., Any],
        platform: str,
        options: Options | None,
        known: Executables | None = None,
    ):
        self._jitted = determinism.jit(f, options, keep_unused=known is not None)
        self._options, self._known = options, known
        self._is_cpu = platform == "cpu"
        self._compiled: dict[Hashable, Future[jax.stages.Compiled]] = {}
        self._background = BackgroundCompiler()

    def prepare(self, *arguments: Any) -> None:
        """Traces the function for such arguments, and starts to compile it in another thread."""
        if self._is_cpu:
            self._for_cpu(arguments)
        else:
            self._background.start(self.lower(*arguments))

    def lower(self, *arguments: Any) -> jax.stages.Lowered:
        """Lowers the function as a call on an accelerator does."""
        return self._jitted.lower(*arguments)

    def compiled(self, *arguments: Any) -> jax.stages.Compiled:
        """Returns the executable that a call with such arguments runs."""
        program = self._for_cpu(arguments)
        return self.lower(*arguments).compile() if program is None else program.result()

    def __call__(self, *arguments: Any) -> Any:
        """Starts the function, and returns its results without waiting for them."""
        program = self._for_cpu(arguments)
        return (self._jitted if program is None else program.result())(*arguments)

    def start_on_next_core(self, *arguments: Any) -> Callable[[], Any]:
        """Starts the function beside earlier calls, and returns a function that gives its results.

        XLA runs the calls of one Python thread one after another, so the calls take turns among one
        thread per core.
        """
        if (program := self._for_cpu(arguments)) is None:
            results = self._jitted(*arguments)
            return lambda: results
        config: Any = jax.config
        call = functools.partial(_call, program.result(), arguments, config.jax_enable_x64)
        return next(_threads()).submit(call).result

    def _for_cpu(self, arguments: tuple[Any, ...]) -> Future[jax.stages.Compiled] | None:
        """Returns the program for these arguments, or None if `jax.jit` must make the call."""
        self._background.wait()
        config: Any = jax.config
        if not self._is_cpu or config.jax_disable_jit or config.jax_debug_nans:
            return None
        leaves, structure = jax.tree.flatten(arguments)
        placed = frozenset(x.sharding for x in leaves if isinstance(x, jax.Array))
        key = structure, tuple(map(jax.typeof, leaves)), placed
        if key not in self._compiled:
            traced = self._jitted.trace(*arguments)
            self._compiled[key] = self._start_compiling(traced, key)
        return self._compiled[key]

    def _start_compiling(
        self, traced: jax.stages.Traced, arguments: Hashable
    ) -> Future[jax.stages.Compiled]:
        lowered, options = traced.lower(), options_for(traced, "cpu", self._options)
        if self._known is None or calls_python(traced.jaxpr.eqns):
            return next(_threads()).submit(lowered.compile, options)
        key = arguments, lowered.out_tree, internals.program_key(lowered), repr(options)
        if (found := self._known.get(key)) is None:
            self._known[key] = found = next(_threads()).submit(lowered.compile, options)
        return found


def options_for(traced: jax.stages.Traced, platform: str, options: Options | None) -> Options:
    """Returns `options`, and those that keep the function on one core if it is tiny."""
    equations = traced.jaxpr.eqns
    is_tiny = bytes_written(equations) < TINY_BYTES and not has_convolution(equations)
    return (IF_TINY.get(platform, {}) if is_tiny else {}) | (options or {})


def _call(program: jax.stages.Compiled, arguments: tuple[Any, ...], x64: bool) -> Any:
    with jax.enable_x64(x64):  # Each thread has its own setting, which converts NumPy's arrays.
        return program(*arguments)


@functools.cache
def _threads() -> Iterator[ThreadPoolExecutor]:
    return itertools.cycle([ThreadPoolExecutor(1, "run") for _ in range(cores())])
