"""Compiles the programs of a deterministic run without GPU operations whose results vary.

XLA reads XLA_FLAGS only once, and JAX has no setting for the options of all programs. The code of a
run therefore calls this module's `jit` in place of `jax.jit`.
"""

import contextlib
import functools
import os
import re
import types
from collections.abc import Callable, Iterator
from typing import Any

import jax

from jaxdec.xla import compiler, internals
from jaxdec.xla.gpu import deterministic_attention

_OPTION = "xla_gpu_deterministic_ops"
_FLAG = re.compile(rf"--({_OPTION}|xla_gpu_exclude_nondeterministic_ops)(=(true|True|1))?(\s|$)")

# The options of each open `required`. A run's threads share them, unlike a context variable.
_required: list[tuple[tuple[str, Any], ...]] = []


def options(platform: str) -> compiler.Options:
    """Returns the XLA options that make a program deterministic on `platform`.

    Before JAX 0.12, XLA prefers a kernel that autotuning has chosen for an earlier program, and
    looks for one on the disk and in the process. In 0.11.2, the process has a second cache in an
    older format, which other programs leave empty.
    """
    found = dict(compiler.IF_DETERMINISTIC.get(platform, {}))
    if found and jax.__version_info__ < (0, 12):
        found["xla_gpu_per_fusion_autotune_cache_dir"] = ""
        if jax.__version_info__ >= (0, 11, 2):
            found["xla_gpu_use_new_autotune_cache_format"] = False
    return found


@contextlib.contextmanager
def required(is_required: bool) -> Iterator[None]:
    """Makes every `jit` of this module deterministic within the `with` block, if `is_required`."""
    with contextlib.ExitStack() as stack:
        if is_required and (found := tuple(options(jax.default_backend()).items())):
            _required.append(found)
            stack.callback(_required.remove, found)
        yield


def added() -> tuple[tuple[str, Any], ...]:
    """Returns the names and values of the options that `jit` adds to a call at this moment."""
    found = next(iter(_required), ())
    # A nested `jax.jit` refuses or ignores compiler options.
    return () if found and internals.is_tracing() else found


def for_options(f: Callable[..., Any], chosen: compiler.Options) -> Callable[..., Any]:
    """Returns `f` in the form in which XLA can compile it with the `chosen` options."""
    is_deterministic = chosen.get(_OPTION) or _FLAG.search(os.getenv("XLA_FLAGS", ""))
    return deterministic_attention.with_marked_kernels(f) if is_deterministic else f


class jit:  # noqa: N801
    """Like `jax.jit`, but adds the deterministic options to calls within `required`."""

    def __init__(
        self, f: Callable[..., Any], compiler_options: compiler.Options | None = None, **others: Any
    ):
        @functools.cache
        def jitted(items: tuple[tuple[str, Any], ...]) -> Any:
            chosen = dict(items) | (compiler_options or {})
            return jax.jit(for_options(f, chosen), compiler_options=chosen, **others)

        self._jitted = jitted
        functools.update_wrapper(self, f, updated=())

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._jitted(added())(*args, **kwargs)

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        return self if instance is None else types.MethodType(self, instance)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # Copying looks for such methods before `_jitted` is set.
            raise AttributeError(name)
        return getattr(self._jitted(added()), name)
