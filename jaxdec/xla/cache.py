"""Keeps JAX's persistent compilation cache small, and away from jobs that it would hang."""

import contextlib
import os
from typing import Any

import jax
from jax.experimental.compilation_cache import compilation_cache

MAX_BYTES = 2**30
MAX_PROGRAMS = 4096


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


def is_unsafe() -> bool:
    """Returns whether a job can hang if one of its processes loads a program from a cache.

    GPU processes divide a program's autotuning, and each that compiles waits for all others. With
    JAX 0.12, CPU collectives hang in programs that were loaded.
    """
    return jax.process_count() > 1 and jax.default_backend() != "tpu"


def disable_if_unsafe() -> str | None:
    """Turns off any cache that could hang the job, and returns its folder if it had one."""
    config: Any = jax.config
    if not config.jax_enable_compilation_cache or not is_unsafe():
        return None
    config.update("jax_enable_compilation_cache", False)
    compilation_cache.reset_cache()  # JAX reads the settings only at its first compilation.
    return config.jax_compilation_cache_dir
