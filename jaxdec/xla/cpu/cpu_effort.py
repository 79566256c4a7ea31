"""Lowers LLVM's optimization level for programs on CPUs.

At XLA's default level, LLVM unrolls a short inner loop, such as one over 16 channels, and then
fails to vectorize it. Such kernels take several times as long to compile, and often to run.
"""

import contextlib
import os
import threading
from collections.abc import Iterator
from typing import Any

import jax

from jaxdec.xla.compiler import Options

LEVEL = "xla_backend_optimization_level"


def options() -> Options:
    """Returns the compiler options, which are empty if the user has chosen a level."""
    config: Any = jax.config
    is_chosen = LEVEL in os.environ.get("XLA_FLAGS", "")
    return {} if is_chosen or config.read("jax_disable_most_optimizations") else {LEVEL: 1}


@contextlib.contextmanager
def for_eager_calls() -> Iterator[None]:
    """Applies `options` to this thread's CPU compilations, such as those of Flax's initializers.

    JAX has no setting for this, and XLA reads XLA_FLAGS only once per process.
    """
    from jax._src import compiler

    usual, threads = compiler.get_compile_options, {threading.get_ident()}

    def lowered(*args: Any, **kwargs: Any) -> Any:
        if threading.get_ident() in threads and kwargs["backend"].platform == "cpu":
            kwargs["env_options_overrides"] = options() | (kwargs["env_options_overrides"] or {})
        return usual(*args, **kwargs)

    compiler.get_compile_options = lowered
    try:
        yield
    finally:
        threads.clear()  # Another thread may have wrapped `lowered`, and will put it back.
        compiler.get_compile_options = usual
