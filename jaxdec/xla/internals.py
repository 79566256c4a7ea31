"""Wraps the JAX APIs that have no stability guarantee, so that an upgrade affects one file."""

import functools
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from jax.extend import core
from jax.interpreters import partial_eval


def dce_jaxpr(
    jaxpr: core.Jaxpr, instantiate: bool | Sequence[bool] = False
) -> tuple[core.Jaxpr, list[bool]]:
    """Removes the equations and inputs on which no output depends.

    Args:
      jaxpr: The jaxpr to simplify.
      instantiate: Whether to keep unused inputs, as one flag for all or one per input.

    Returns:
      The simplified jaxpr, and for each original input whether it was kept.
    """
    return partial_eval.dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars), instantiate=instantiate)


def replace_jaxpr(jaxpr: core.Jaxpr, **fields: Any) -> core.Jaxpr:
    """Returns a copy of `jaxpr` in which the attributes given in `fields` are replaced.

    The argument and result names in its debug information are cleared, as they may no longer match.
    """
    return jaxpr.replace(**fields, debug_info=jaxpr.debug_info.with_unknown_names())


def jit_cache_size(jitted: Any) -> int:
    """Returns the number of input signatures for which a jitted function has been compiled."""
    return jitted._cache_size()


def is_tracing() -> bool:
    """Returns whether this thread is inside a JAX transformation, such as `jit` or `vmap`."""
    return _trace_state() != _top_level_trace_state()


def _trace_state() -> object:
    return core.get_opaque_trace_state(convention="nnx")


@functools.cache
def _top_level_trace_state() -> object:
    with ThreadPoolExecutor(1) as new_thread:
        return new_thread.submit(_trace_state).result()
