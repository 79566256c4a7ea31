"""Tunes the C memory allocator for XLA on CPUs."""

import ctypes
import functools

# Parameter numbers of glibc's mallopt.
TRIM_THRESHOLD, MMAP_MAX, ARENA_MAX = -1, -4, -8


@functools.cache
def keep_freed() -> None:
    """Makes malloc reuse freed memory instead of returning it to the operating system.

    XLA allocates its buffers on every call, and the kernel zeroes each new page. That takes a third
    of the time of a small model's gradient, and more with several threads. For large arrays, this
    function must be called before any thread starts, and thus before NumPy is imported. It does
    nothing without glibc.
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (AttributeError, OSError, TypeError):
        return
    mallopt(MMAP_MAX, 0)
    mallopt(ARENA_MAX, 1)  # Secondary arenas release memory regardless of these settings.
    mallopt(TRIM_THRESHOLD, -1)
