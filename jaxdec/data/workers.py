"""Calls a function in Grain's worker processes, which return arrays through shared memory.

Grain's `mp_prefetch` starts its workers from background threads, and stops them one after another.
This module starts and stops them itself, so that they never run the main script, ignore the signals
that are meant for the training process, and end promptly with it.
"""

import atexit
import contextlib
import dataclasses
import errno
import functools
import itertools
import multiprocessing
import os
import signal
import sys
import threading
import time
import types
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import cloudpickle
import jax
import numpy as np
from absl import flags

from jaxdec import copied_code
from jaxdec._lazy import lazy_imports
from jaxdec.data import copies, open_files, worker_main
from jaxdec.errors import ConfigError

with lazy_imports():
    import grain

_BUFFERED = 2  # The results that a worker keeps ready.
SLOTS = _BUFFERED + 2  # It writes one more meanwhile, and its parent reads another.
_PADDING = 4096  # Bytes per slot, for aligning its arrays.
_ALIGNMENT = 16
_GRACE_SECONDS = 2.0  # A worker that takes longer to stop is killed.
# Schedulers and terminals signal all processes, but the run needs batches until it has saved.
_IGNORED = signal.SIGINT, signal.SIGTERM, signal.SIGUSR1
_OPEN_FILES = 8  # The pipes that this process holds for each worker.
_PROFILING = "grain_enable_multiprocess_worker_profiling"
_starting = threading.Lock()


class Workers:
    """Computes `f(0)` to `f(count - 1)` ahead of time. Process w takes every `processes`-th from w.

    Each process has its own copy of `f`. The arrays of a result, which usually have up to `size`
    bytes, are valid only until the next one is taken. Their shared memory is reused, because
    mapping and freeing it would cost this process more than reading it. Call `close` at the end.

    Raises:
      ConfigError: `f` cannot be pickled, or the processes need too many open files.
    """

    def __init__(self, f: Callable[[int], Any], count: int, processes: int, size: int):
        self._count = count
        self._iterators: list[Any] = []
        open_files.allow(_OPEN_FILES * processes)
        with _starting:
            pickled = _pickled(f)
            shape = processes * SLOTS, size + _PADDING - size % _ALIGNMENT
            self._slots = grain.multiprocessing.SharedMemoryArray(shape, np.uint8)
            copy = _PickledFunction(pickled, self._slots)
            atexit.register(self.close)
            try:
                for first in range(min(processes, count)):
                    share = grain.MapDataset.range(first, count, processes).map(copy)
                    self._iterators.append(_in_process(share))
                # A start waits until the worker has imported Grain, so all start at once.
                with _other_main_script(), ThreadPoolExecutor(processes) as threads:
                    list(threads.map(_start, self._iterators))
            except BaseException as error:
                self.close()
                if isinstance(error, OSError) and error.errno == errno.EMFILE:
                    raise ConfigError(
                        f"{processes} worker processes need {_OPEN_FILES * processes} more open "
                        "files; raise the hard limit (ulimit -Hn), or lower data.workers"
                    ) from error
                raise

    def __iter__(self) -> Iterator[Any]:
        turns = zip(itertools.cycle(self._iterators), itertools.cycle(np.asarray(self._slots)))
        for iterator, slot in itertools.islice(turns, self._count):
            result = next(iterator)
            if isinstance(result, _WorkerFailure):
                raise ConfigError(
                    f"a process of data.workers failed to read the data ({result.error}); set "
                    "data.workers=0 to read it in the training process, with a full traceback"
                )
            yield jax.tree.map(lambda x, slot=slot: x.of(slot) if type(x) is _Place else x, result)

    def close(self) -> None:
        """Ends the processes and frees their shared memory."""
        atexit.unregister(self.close)
        iterators = self._iterators
        if not iterators:
            return
        self._iterators = []
        for each in iterators:
            each._prefetch_should_stop.set()
            if each._prefetch_process and each._prefetch_process.pid is None:  # It failed to start.
                each._prefetch_process = None
        processes = [each._prefetch_process for each in iterators]
        deadline = time.monotonic() + _GRACE_SECONDS
        for process in filter(None, processes):
            process.join(max(0, deadline - time.monotonic()))
            process.kill()
            process.join()
        for each in iterators:
            each.close()
        self._slots.shm.unlink()


def _in_process(dataset: Any) -> Any:
    """Returns an iterator that reads a dataset in a new process, which has not started yet."""
    from grain._src.python.dataset.transformations import process_prefetch

    # Grain 0.2.18 reads this flag, which fails in a program that has not parsed its flags.
    if _PROFILING in flags.FLAGS:
        flags.FLAGS[_PROFILING].parse(flags.FLAGS[_PROFILING].value)
    serial = dataset.to_iter_dataset(grain.ReadOptions(0, 0))
    return iter(process_prefetch.ProcessPrefetchIterDataset(serial, _BUFFERED, _initialize))


def _pickled(f: Callable[[int], Any]) -> bytes:
    try:
        return copies.dumps(f)
    except Exception as error:  # An object's own `__reduce__` can raise anything.
        raise ConfigError(
            f"data.workers gives each process a copy of the dataset, which cannot be pickled "
            f"({error}); open its files in __getitem__ and pass it unread, or if it is "
            "thread-safe, unset data.workers and pass grain.MapDataset.source(dataset)"
        ) from error


class _WorkerFailure(NamedTuple):
    error: str  # An exception itself may not survive pickling, and would then never arrive.


@dataclasses.dataclass(frozen=True)
class _Place:
    """Where an array is in a slot of shared memory."""

    offset: int
    shape: tuple[int, ...]
    dtype: np.dtype

    def of(self, slot: np.ndarray) -> np.ndarray:
        return np.ndarray(self.shape, self.dtype, slot, self.offset)


def _write_to_slot(result: Any, slot: np.ndarray) -> Any:
    """Writes arrays to `slot`, and puts their places in `result`. Grain sends those left over."""
    leaves, structure = jax.tree.flatten(result)
    offset = 0
    for i, x in enumerate(leaves):
        if isinstance(x, np.ndarray) and offset + x.nbytes <= len(slot):
            leaves[i] = _Place(offset, x.shape, x.dtype)
            leaves[i].of(slot)[...] = x
            offset += x.nbytes + -x.nbytes % _ALIGNMENT
    return jax.tree.unflatten(structure, leaves)


class _PickledFunction:
    """A function that is unpickled at its first call, so that a failure of that is reported too."""

    def __init__(self, pickled: bytes, slots: np.ndarray):
        self._pickled = pickled
        self._slots = slots
        self._code = copied_code.sources, copied_code.paths

    @functools.cached_property
    def _f(self) -> Callable[[int], Any]:
        copied_code.use(*self._code)
        return cloudpickle.loads(self._pickled)

    def __call__(self, index: int) -> Any:
        try:
            return _write_to_slot(self._f(index), np.asarray(self._slots)[index % len(self._slots)])
        except (Exception, SystemExit) as error:
            return _WorkerFailure(f"{type(error).__name__}: {' '.join(str(error).split()):.1000}")


@contextlib.contextmanager
def _other_main_script() -> Iterator[None]:
    """Replaces the main module, which `multiprocessing` runs again in each new process."""
    main, other = sys.modules["__main__"], types.ModuleType("__main__")
    other.__file__ = worker_main.__file__
    sys.modules["__main__"] = other
    try:
        yield
    finally:
        sys.modules["__main__"] = main


def _start(iterator: Any) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, _IGNORED)  # The process inherits this thread's mask.
    iterator.start_prefetch()


def _initialize() -> None:
    """Ties a worker to its parent."""
    threading.Thread(target=_exit_with_parent, daemon=True).start()


def _exit_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(0)
