"""Lowers LLVM's optimization level for programs on CPUs.

At XLA's default level, LLVM unrolls a short inner loop, such as one over 16 channels, and then
fails to vectorize it. Such kernels take several times as long to compile, and often to run.
"""

import contextlib
import contextvars
import os
from collections.abc import Iterator
from typing import Any

import jax
from jax.extend import core

from jaxdec._arrays import default_device
from jaxdec.xla import internals
from jaxdec.xla.compiler import Options

LEVEL = "xla_backend_optimization_level"

_INITIALIZES = contextvars.ContextVar("initializes", default=False)


def options() -> Options:
    """Returns the compiler options, which are empty if the user has chosen a level."""
    config: Any = jax.config
    is_chosen = LEVEL in os.environ.get("XLA_FLAGS", "")
    return {} if is_chosen or config.read("jax_disable_most_optimizations") else {LEVEL: 1}


@contextlib.contextmanager
def for_initializers() -> Iterator[None]:
    """Turns on `initializer_options` in this thread, within the `with` block."""
    token = _INITIALIZES.set(True)
    try:
        yield
    finally:
        _INITIALIZES.reset(token)


def initializer_options() -> Options:
    """Returns the options for a model's initializers, which a nested `jax.jit` would refuse."""
    applies = _INITIALIZES.get() and default_device().platform == "cpu"
    return options() if applies and not internals.is_tracing() else {}


def run_eagerly(closed: core.ClosedJaxpr, chosen: Options, *args: Any) -> list[jax.Array]:
    """Evaluates a jaxpr operation by operation, and compiles its jitted calls with `chosen`.

    One program for all of it would compile equal calls again, and could round differently.
    """

    def with_options(equation: core.JaxprEqn) -> core.JaxprEqn:
        if equation.primitive is not core.primitives.jit_p:
            return equation
        merged = chosen | dict(equation.params["compiler_options_kvs"])
        return internals.with_params(equation, compiler_options_kvs=tuple(merged.items()))

    jaxpr = internals.replace_jaxpr(closed.jaxpr, eqns=list(map(with_options, closed.jaxpr.eqns)))
    return core.jaxpr_as_fun(core.ClosedJaxpr(jaxpr, closed.consts))(*args)
