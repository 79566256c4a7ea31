"""Describes a function, or any other object, by the code and the values that it can reach.

It does for objects in memory what `used_code` does for files. Comments, docstrings, a function's
name and its place in a file do not count. Installed code counts by its name.

>>> def above(limit):
...     return lambda x: x > limit
>>> is_same(stored(describe(above(1))), describe(above(1)))
True
>>> is_same(stored(describe(above(1))), describe(above(2)))
False
"""

import argparse
import collections
import dataclasses
import dis
import enum
import functools
import hashlib
import numbers
import pathlib
import re
import sys
import time
import types
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec._arrays import is_key
from jaxdec.config import syntax, user_modules
from jaxdec.data import indexed

Path = tuple[str, ...]  # The names of the variables, attributes and items that lead to a value.
Description = dict[Path, str]  # A hash of each value, without the parts that have their own path.
Parts = tuple[object, dict[str, Any]]  # What a value is, and its parts by name.

_LISTED, _SAMPLED = 32, 1000  # A longer collection has one hash, of at most this many items.
_ENTRIES = 2**20  # The most entries of a data source's array that count.
_PLAIN = numbers.Number, str, bytes, types.NoneType, types.EllipsisType, np.generic, np.dtype
_PLAIN += range, slice, enum.Enum, pathlib.PurePath, re.Pattern  # type: ignore[assignment]
_COLLECTIONS = dict, list, tuple, set, frozenset, collections.deque
_RECORDS = argparse.Namespace, types.SimpleNamespace
_STARTED = {clock: clock() for clock in (time.monotonic, time.perf_counter)}


class _Module(NamedTuple):
    """One of the user's modules, and the names that a function may read of it."""

    module: types.ModuleType
    names: frozenset[str]


def describe(root: object) -> Description:
    """Describes all that `root` reaches. Other than arrays, installed objects count by type."""
    return _Walk(is_source=False).describe(root)


def of_source(source: object) -> str | None:
    """Returns a hash of a data source's code and settings, or None if it may hide some of them."""
    walk = _Walk(is_source=True)
    found = walk.describe(source)
    return None if walk.has_hidden else _hash(sorted(found.items()))


def without_state(before: Description, after: Description) -> Description:
    """Leaves out what has changed while the object was used, such as a counter or a list."""
    changed = {path for path in before if before[path] != after.get(path)}
    is_state = {path: any(path[: i + 1] in changed for i in range(len(path))) for path in before}
    return {path: x for path, x in before.items() if not is_state[path]}


def stored(description: Description) -> dict[str, str]:
    """Returns a description for a file. Its paths are hashed too, since keys may be private."""
    return {_hash(path): x for path, x in description.items()}


def is_same(saved: Mapping[str, str], now: Description) -> bool:
    """Returns whether an object still has all that a result of `stored` lists."""
    return saved.items() <= stored(now).items()


class _Walk:
    """Visits each object once. With `is_source`, it also enters installed objects."""

    def __init__(self, *, is_source: bool):
        self._is_source, self.has_hidden = is_source, False
        self._seen: dict[object, tuple[Path, object]] = {}  # It keeps the ids from being reused.

    def describe(self, root: object, start: Path = ()) -> Description:
        found, pending = {}, collections.deque([(start, root)])
        while pending:
            path, x = pending.popleft()
            label, parts = self._once(x, path)
            found[path] = _hash(label)  # A call may add attributes, and the others still count.
            own = [((*path, name), parts[name]) for name in sorted(parts)]
            if len(own) > _LISTED and issubclass(type(x), _COLLECTIONS):
                found[path] = _hash([label, *(self.describe(part, where) for where, part in own)])
            else:
                pending += own
        return found

    def _once(self, x: Any, path: Path) -> Parts:
        if issubclass(type(x), _PLAIN):
            return "a time" if _is_time(x) else repr(x), {}
        is_installed = issubclass(type(x), type) and not _is_own(x)
        if not (is_installed or type(x) in (tuple, frozenset)):  # Python may share equal tuples.
            key = x if type(x) is _Module else id(x)
            if (first := self._seen.setdefault(key, (path, x))[0]) != path:
                return first, {}
        return _of_code(x) or self._of_data(x)

    def _of_data(self, x: Any) -> Parts:
        kind = type(x)
        if issubclass(kind, np.ndarray | jax.Array):
            return (x.shape, str(x.dtype), self._content(x)), {}
        if issubclass(kind, ConfigDict):  # A workdir compares the run's own config by its rules.
            return "config", {} if "check_workdir" in x else {"": x.to_dict()}
        is_own, attributes = _is_own(kind), dict(getattr(x, "__dict__", {}))
        parts: dict[str, Any] = {"class": kind}
        if dataclasses.is_dataclass(kind):
            attributes |= {f.name: getattr(x, f.name, None) for f in dataclasses.fields(kind)}
        if is_own or self._is_source or dataclasses.is_dataclass(kind) or kind in _RECORDS:
            slots = [
                name for name, y in vars(kind).items() if type(y) is types.MemberDescriptorType
            ]
            attributes |= {name: getattr(x, name, None) for name in slots if is_own}
            parts |= {f".{name}": each for name, each in attributes.items()}
        if issubclass(kind, _COLLECTIONS):
            return len(x), parts | _items(x)
        if "__wrapped__" in attributes:  # Such as a jitted function.
            parts[".__wrapped__"] = attributes["__wrapped__"]
        elif len(parts) == 1 and not jax.tree_util.all_leaves([x]):
            parts["leaves"] = jax.tree.leaves(x)
        elif len(parts) == 1 and not is_own and (callable(x) or issubclass(kind, Iterable)):
            self.has_hidden = True
        return "object", parts

    def _content(self, x: Any) -> bytes | None:
        if isinstance(x, jax.Array) and (x.is_deleted() or not x.is_fully_addressable):
            return None
        x = np.atleast_1d(np.asarray(jax.random.key_data(x) if is_key(x) else x))
        x = x[:: 1 + x.size // _ENTRIES] if self._is_source else indexed.sample_rows(x)
        if x.dtype.hasobject:
            x = np.array([each for each in x.flat if isinstance(each, _PLAIN)], str)
        return hashlib.sha256(x.tobytes()).digest()


def _of_code(x: Any) -> Parts | None:
    """Takes apart a function, a class, a module or a wrapper, or else returns None."""
    kind = type(x)
    if kind is types.FunctionType:
        parts = {"defaults": x.__defaults__, "keywords": x.__kwdefaults__} | _closure(x)
        if user_modules.is_installed(x.__code__.co_filename):
            return (str(x.__module__).partition(".")[0], x.__qualname__), parts
        return _of_function(x.__code__, x.__globals__, parts | vars(x))
    if kind is types.GeneratorType and x.gi_frame is not None:
        return _of_function(x.gi_code, x.gi_frame.f_globals, dict(x.gi_frame.f_locals))
    if kind is _Module:
        return "module", _variables(vars(x.module), x.names, x.names)
    if issubclass(kind, types.ModuleType):
        return x.__name__, {}
    if issubclass(kind, type):
        if not _is_own(x):
            return (str(x.__module__).partition(".")[0], x.__qualname__), {}
        own = {k: y for k, y in vars(x).items() if callable(y) or not k.startswith(("__", "_abc"))}
        return "class", own | {"bases": x.__bases__}
    if kind is types.BuiltinFunctionType:
        return x.__name__, {"self": x.__self__}
    names = ("__func__", "__self__", "func", "args", "keywords", "fget")
    wrappers = types.MethodType, staticmethod, classmethod, property, functools.cached_property
    if issubclass(kind, (*wrappers, functools.partial)):
        return "wrapper", {name: getattr(x, name) for name in names if hasattr(x, name)}
    return None


def _of_function(code: types.CodeType, scope: Mapping[str, Any], parts: dict[str, Any]) -> Parts:
    steps = list(_instructions(code))
    names = frozenset(x for name, x in steps if "ATTR" in name or name == "LOAD_METHOD")
    used = {x for name, x in steps if name in ("LOAD_GLOBAL", "LOAD_NAME", "STORE_GLOBAL")}
    # A module that the function imports may not have been loaded yet, so its file counts.
    modules = [x for name, x in steps if name == "IMPORT_NAME" and x]
    members = [x for name, x in steps if name == "IMPORT_FROM"]
    modules += [f"{module}.{member}" for module in modules for member in members]
    sources = user_modules.imported("\n".join(f"import {name}" for name in modules))
    files = sorted(syntax.digest(syntax.parse(text)) for _, text in sources.values())
    scope_parts = {f"global {name}": x for name, x in _variables(scope, used, names).items()}
    return (steps, files), _variables(parts, parts, names) | scope_parts


def _instructions(code: types.CodeType) -> Iterator[tuple[str, Any]]:
    yield "arguments", code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    for each in dis.get_instructions(code):
        if isinstance(each.argval, types.CodeType):
            yield from _instructions(each.argval)
        elif isinstance(each.argval, frozenset):
            yield each.opname, sorted(map(repr, each.argval))
        elif each.opname not in ("NOP", "EXTENDED_ARG"):
            yield each.opname, each.argval


def _variables(
    scope: Mapping[str, Any], used: Collection[str], read: frozenset[str]
) -> dict[str, Any]:
    """Returns the `used` variables. Of the user's modules, the attributes that are `read` count."""
    found = {name: scope[name] for name in used if name in scope}
    modules = {k: x for k, x in found.items() if issubclass(type(x), types.ModuleType)}
    return found | {k: _Module(x, read) for k, x in modules.items() if _is_own_module(x)}


def _closure(function: types.FunctionType) -> dict[str, Any]:
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return {f"cell {name}": x.cell_contents for name, x in cells if " empty>" not in repr(x)}


def _items(collection: Any) -> dict[str, Any]:
    def text(x: object) -> str:
        return repr(x) if isinstance(x, _PLAIN) else type(x).__name__

    if isinstance(collection, dict):
        pairs = sorted(collection.items(), key=lambda pair: text(pair[0]))
        return {f"{i} {text(key)}": x for i, (key, x) in _spaced(pairs)}
    is_set = isinstance(collection, set | frozenset)
    return {str(i): x for i, x in _spaced(sorted(collection, key=text) if is_set else collection)}


def _spaced(items: Collection[Any]) -> list[tuple[int, Any]]:
    return list(enumerate(list(items)[:: 1 + len(items) // _SAMPLED]))


def _is_own(kind: type) -> bool:
    codes = (x.__code__ for x in vars(kind).values() if type(x) is types.FunctionType)
    files = (code.co_filename for code in codes if code.co_filename.endswith(".py"))
    # A config file is executed without an entry in `sys.modules`.
    module = sys.modules.get(kind.__module__)
    is_own = module is None or _is_own_module(module)
    return is_own or not all(map(user_modules.is_installed, files))


def _is_own_module(module: types.ModuleType) -> bool:
    folders = getattr(vars(module).get("__spec__"), "submodule_search_locations", None)
    path = vars(module).get("__file__") or next(iter(folders or ()), None)
    return module.__name__ == "__main__" or bool(path and not user_modules.is_installed(path))


def _is_time(x: object) -> bool:
    """Returns whether a value is a reading of a clock, which an unchanged program never repeats."""
    if type(x) is not float or round(x, 3) == x:
        return False
    since_start = (max(start - 3600, 60) < x <= clock() for clock, start in _STARTED.items())
    return abs(x - time.time()) < 1e7 or any(since_start)


def _hash(content: object) -> str:
    return hashlib.sha256(repr(content).encode()).hexdigest()[:16]
