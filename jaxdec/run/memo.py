"""Keeps the tasks and traces that the runs of a study share, whatever their methods and graphs."""

import collections
import numbers
import weakref
from collections.abc import Callable, Hashable
from typing import Any

import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec.config import task as task_file
from jaxdec.config.task import Task
from jaxdec.run.module_state import OPTIONS, ModuleState, Snapshot

MAX_ENTRIES, MAX_BYTES = 128, 2**29


class Memo:
    """A cache of limited size, which drops the entries that were used least recently."""

    def __init__(self) -> None:
        self._entries = collections.OrderedDict[Hashable, tuple[Any, int]]()
        self._reads: set[frozenset[str]] = set()  # The fields that some call of a task has read.
        self.modules = ModuleState()
        self._state: Snapshot = {}

    def get(self, key: Hashable) -> Any:
        """Returns the value of a key, or None."""
        if key not in self._entries:
            return None
        self._entries.move_to_end(key)
        return self._entries[key][0]

    def setdefault(self, key: Hashable, value: Any, held: Any) -> Any:
        """Like `dict.setdefault`. `held` has the arrays that the value keeps in memory."""
        if (found := self.get(key)) is not None:
            return found
        size = sum(getattr(x, "nbytes", 0) for x in jax.tree.leaves(held))
        if size <= MAX_BYTES // 2:
            self._entries[key] = value, size
        while len(self._entries) > MAX_ENTRIES or self._bytes() > MAX_BYTES:
            self._entries.popitem(last=False)
        return value

    def set_state(self, state: Snapshot) -> None:
        """Forgets everything if the state of the user's modules differs from the previous one."""
        state = state | {OPTIONS: None}  # Runs on other devices may still share their task.
        if not self.modules.are_equal(state, self._state):
            self.clear()
        self._state = state

    def clear(self) -> None:
        """Forgets everything."""
        self._entries.clear()

    def task(self, config: ConfigDict, watch: Callable[[ConfigDict], None]) -> Task:
        """Like `task.load`. A task is reused for the same seed if it has read only equal fields.

        Iterators and callbacks have a state, so a task with those is always made anew.
        """
        for names in self._reads:
            if (found := self.get(_values(config, names))) is not None:
                task_file.execute_stored(config)  # It may register methods and graphs.
                return found
        read, watched = {"seed", "task", "data"}, []

        def watch_all(given: ConfigDict) -> None:
            watch(given)
            object.__setattr__(given, "_fields", fields := _RecordingFields(given._fields, read))
            watched.append(weakref.ref(fields))

        task = task_file.load(config, watch_all)
        data = jax.tree.leaves((task.train, task.test, task.validation))
        if task.callbacks or not all(isinstance(x, np.ndarray | jax.Array) for x in data):
            return task
        # A task that has kept its config may read any field later.
        self._reads.add(names := frozenset(config if watched[0]() is not None else read))
        return self.setdefault(_values(config, names), task, (data, task.model))

    def _bytes(self) -> int:
        return sum(size for _, size in self._entries.values())


class IdentityKey:
    """Wraps any object as a key that is equal only for the same object."""

    def __init__(self, value: Any):
        self._value = value

    def __hash__(self) -> int:
        return id(self._value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, IdentityKey) and other._value is self._value


def _values(config: ConfigDict, names: frozenset[str]) -> Hashable:
    """Returns a key for the names of a config's fields and groups, and the values of some."""
    fields = config.to_dict()
    leaves, structure = jax.tree.flatten({name: fields.get(name) for name in names})
    values = (repr(x) if isinstance(x, numbers.Number | str) else IdentityKey(x) for x in leaves)
    return frozenset(fields), structure, *values


class _RecordingFields(collections.UserDict[str, Any]):
    """Takes the place of a `ConfigDict`'s own dict, and adds each name that is read to `read`."""

    def __init__(self, fields: dict[str, Any], read: set[str]):
        self.data, self._read = fields, read

    def __getitem__(self, name: str) -> Any:
        self._read.add(name)
        return self.data[name]

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)
