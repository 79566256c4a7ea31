"""Keeps JAX's persistent compilation cache small, and away from jobs that it would hang.

By default, GPU processes divide a program's autotuning, and each that compiles waits for all
others, also for one that has loaded the program. A job can therefore do only one of the two.
"""

import contextlib
import os
import re
import tempfile
from collections.abc import Callable
from typing import Any

import jax
from jax.experimental.compilation_cache import compilation_cache

from jaxdec.xla import flags

MAX_BYTES = 2**30
MAX_PROGRAMS = 4096
_DIVIDE = "xla_gpu_shard_autotuning"

_has_own_loop = True  # Whether the program may compile steps that process 0 does not compile first.
_is_shared = False  # Whether all processes of the job see one cache, and autotune by themselves.
_without_cache: dict[str, bool] = {}  # The compiler options that undo what `share` has set.


def default_folder() -> str:
    """Returns the cache's folder, unless the user has given JAX another."""
    root = os.environ.get("XDG_CACHE_HOME", "")
    if not os.path.isabs(root):  # The XDG specification says to ignore a relative path.
        root = os.path.expanduser("~/.cache")
    return os.path.join(root, "jaxdec")


def trim(folder: str) -> None:
    """Deletes the programs that were used longest ago, until `folder` is within both limits.

    JAX's own limit takes a file lock for each read, and lists the folder for each write.
    """
    # Another process may be trimming too.
    with contextlib.suppress(OSError), os.scandir(folder) as entries:
        programs = [x for x in entries if x.name.endswith("-cache")]
        programs.sort(key=lambda x: max(x.stat().st_atime, x.stat().st_mtime))
        size = sum(x.stat().st_size for x in programs)
        for deleted, oldest in enumerate(programs):
            if size <= MAX_BYTES and len(programs) - deleted <= MAX_PROGRAMS:
                break
            size -= oldest.stat().st_size
            os.remove(oldest)


def expect_only_runs() -> None:
    """Declares, before the processes connect, that this program has no training loop of its own."""
    global _has_own_loop
    _has_own_loop = False


def share(exchange: Callable[[Any], list[Any]]) -> None:
    """Allows the cache in a job of equal GPUs, if all its processes see the same folder.

    The hosts of a user's own loop would each choose their kernels, so a script keeps dividing the
    autotuning unless XLA_FLAGS turns that off.

    All must call this before JAX's backend starts. `exchange` returns each one's argument.
    """
    global _is_shared
    config: Any = jax.config
    # With these two settings, a process that compiles also waits for the others.
    waits = config.jax_share_binary_between_hosts or config.jax_enable_pgle
    must_divide = _has_own_loop and _is_divided()
    if not all(exchange(config.jax_enable_compilation_cache and not waits and not must_divide)):
        return
    if _all_see(config.jax_compilation_cache_dir or default_folder(), exchange):
        if _is_divided():
            _without_cache[_DIVIDE] = True
        flags.set_defaults(**{_DIVIDE: False})
        _is_shared = not any(exchange(_is_divided()))


def _all_see(folder: str, exchange: Callable[[Any], list[Any]]) -> bool:
    """Returns whether a new file of process 0 appears in each process's `folder`."""
    is_bucket, name = "://" in folder, ""
    with contextlib.ExitStack() as stack:
        if not is_bucket:
            with contextlib.suppress(OSError):
                os.makedirs(folder, exist_ok=True)
                name = stack.enter_context(tempfile.NamedTemporaryFile(dir=folder)).name
        token = os.path.join(folder, os.path.basename(exchange(name)[0]))
        return all(exchange(is_bucket or os.path.isfile(token)))


def _is_divided() -> bool:
    values = re.findall(rf"--{_DIVIDE}=?(\S*)", os.environ.get("XLA_FLAGS", ""))
    return not values or values[-1].lower() not in ("false", "0")


def is_shared() -> bool:
    """Returns whether the processes of this job may load the programs that the first compiles."""
    return _is_shared and jax.default_backend() == "gpu" and not _is_divided()


def reconcile(options: dict[str, Any]) -> dict[str, Any]:
    """Returns a step's compiler options, and turns the cache off if they divide autotuning.

    A step without a cache divides it again, which gives all processes the same kernels.
    """
    global _is_shared
    config: Any = jax.config
    if not (config.jax_enable_compilation_cache and config.jax_compilation_cache_dir):
        options = _without_cache | options
    if _is_shared and options.get(_DIVIDE):
        _is_shared = False
        disable_if_unsafe()
    return options


def is_unsafe() -> bool:
    """Returns whether a job can hang if one of its processes loads a program from a cache.

    With JAX 0.12, CPU collectives hang in programs that were loaded.
    """
    return jax.process_count() > 1 and jax.default_backend() != "tpu" and not is_shared()


def disable_if_unsafe() -> str | None:
    """Turns off any cache that could hang the job, and returns its folder if it had one."""
    config: Any = jax.config
    if not config.jax_enable_compilation_cache or not is_unsafe():
        return None
    config.update("jax_enable_compilation_cache", False)
    compilation_cache.reset_cache()  # JAX reads the settings only at its first compilation.
    return config.jax_compilation_cache_dir
