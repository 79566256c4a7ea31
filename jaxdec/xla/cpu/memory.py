"""Tunes the C memory allocator for XLA on CPUs."""

import contextlib
import ctypes
import functools
import os

# Parameter numbers of glibc's mallopt.
TRIM_THRESHOLD, MMAP_MAX, ARENA_MAX = -1, -4, -8


@functools.cache
def keep_freed() -> None:
    """Makes malloc reuse freed memory instead of returning it to the operating system.

    XLA allocates its buffers on every call, and the kernel zeroes each new page. These allocations
    take a third of the time needed to compute a small model's gradient, and more with several
    threads.

    The memory of large arrays is reused only if this function is called before other threads start.
    Importing NumPy starts threads, so call this function first. It does nothing without glibc,
    or if the user has set MALLOC_MMAP_THRESHOLD_ to choose which arrays malloc returns.
    """
    if "MALLOC_MMAP_THRESHOLD_" in os.environ:
        return
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (AttributeError, OSError, TypeError):
        return
    mallopt(MMAP_MAX, 0)
    mallopt(ARENA_MAX, 1)  # Secondary arenas release memory regardless of these settings.
    mallopt(TRIM_THRESHOLD, -1)


def release() -> None:
    """Returns the free pages of the heap to the operating system, even after `keep_freed`.

    Call it between phases that need blocks of different sizes. It does nothing without glibc.
    """
    with contextlib.suppress(AttributeError, OSError, TypeError):
        ctypes.CDLL(None).malloc_trim(0)
