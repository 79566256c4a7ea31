"""Describes the variables of the user's modules, which a run's task or model builder may set."""

import gc
import numbers
import os
import sys
import threading
import time
import traceback
import types
from collections.abc import Hashable, Iterable
from typing import Any

import numpy as np

from jaxdec.config import user_modules
from jaxdec.xla import internals

# A setting is fewer than DEPTH references away from a module, in collections of at most SIZE items.
DEPTH, SIZE = 5, 1000
WATCH_SECONDS = 1.0  # How long `ModuleState.has_changed` waits for the user's other threads.
OPTIONS = "options"  # The entry of a snapshot with the environment and the settings of JAX.

_PLAIN = frozenset({int, bool, float, str, bytes, types.NoneType})

# Each value, by the path of names and indices that leads to it.
Snapshot = dict[Hashable, Any]


class ModuleState:
    """Takes snapshots of the user's variables, without those that another thread changes.

    Such a variable, like the counter of a monitor, cannot be a run's setting.
    """

    def __init__(self) -> None:
        self._of_threads = set[Hashable]()

    def snapshot(self, builder: Any) -> Snapshot:
        """Returns the modules' variables, those that `builder` has, and the process's options."""
        found: Snapshot = {OPTIONS: (dict(os.environ), internals.trace_settings())}
        level: dict[Hashable, Any] = {"builder": builder}
        for module in ["__main__", *(name for name, _, _ in user_modules.loaded_modules())]:
            variables = list(vars(sys.modules[module]).items())
            level |= {(module, name): x for name, x in variables if not name.startswith("__")}
        for _ in range(DEPTH):
            below: dict[Hashable, Any] = {}
            entered = set[int]()
            for path, x in level.items():
                if path in self._of_threads:
                    continue
                found[path], parts = _taken_apart(x)
                if id(x) not in entered:
                    entered.add(id(x))
                    below.update(((path, key), part) for key, part in parts)
            level = below
        return found

    def has_changed(self, before: Snapshot, builder: Any) -> bool:
        """Returns whether this thread may have changed anything since the snapshot `before`."""
        now = self.snapshot(builder)
        if not self.are_equal(before, now) and _has_other_threads():
            time.sleep(WATCH_SECONDS)  # What changes meanwhile is the work of those.
            later = self.snapshot(builder)
            changed = {path for path, x in later.items() if now.get(path, x) != x}
            self._of_threads |= changed - {OPTIONS}
        return not self.are_equal(before, now)

    def are_equal(self, first: Snapshot, second: Snapshot) -> bool:
        """Compares two snapshots, which may be older than what is known about the threads."""
        if first == second:
            return True
        changed = (x for x in first.keys() | second.keys() if first.get(x) != second.get(x))
        return all(map(self._is_of_thread, changed))

    def _is_of_thread(self, path: Hashable) -> bool:
        return path in self._of_threads or (isinstance(path, tuple) and self._is_of_thread(path[0]))


def _has_other_threads() -> bool:
    """Returns whether another thread is within the user's code."""
    frames = [x for thread, x in sys._current_frames().items() if thread != threading.get_ident()]
    files = {each.f_code.co_filename for x in frames for each, _ in traceback.walk_stack(x)}
    return not all(x.startswith("<frozen") or user_modules.is_installed(x) for x in files)


def _taken_apart(x: Any) -> tuple[Any, Iterable[tuple[Hashable, Any]]]:
    """Returns a value that changes with `x` itself, and the parts that it does not cover."""
    kind = type(x)
    if issubclass(kind, numbers.Number | str):
        return (kind, x), ()
    if kind is np.ndarray and x.size <= SIZE:
        return (x.shape, x.tobytes()), ()
    same = id(x), x  # Holding an object keeps its id from being reused.
    if not issubclass(kind, dict | list | tuple | set):
        if kind is types.FunctionType:
            return same, enumerate(gc.get_referents(*x.__closure__ or ()))
        attributes = {} if issubclass(kind, types.ModuleType) else getattr(x, "__dict__", {})
        return same, list(attributes.items()) if len(attributes) <= SIZE else ()
    if len(x) > SIZE:
        return same, ()
    own = kind if kind in (dict, list, tuple, set) else same
    if isinstance(x, dict):  # A thread may change one entry, and a task another.
        return own, [(..., list(x)), *x.items()]
    # Data such as token ids is copied at once. Visiting each item would take 50 times as long.
    if (kinds := set(map(type, x))) <= _PLAIN:
        return (own, kinds, tuple(x)), ()
    return (own, len(x)), enumerate(list(x))
