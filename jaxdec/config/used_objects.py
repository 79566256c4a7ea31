"""Describes a function, or any other object, by the code and the values that it can reach.

It does for objects in memory what `used_code` does for files. Comments, docstrings, a function's
name and its place in a file do not count. Installed code counts by its name, and an object of an
installed class by all that `pickle` would save of it.

>>> def above(limit):
...     return lambda x: x > limit
>>> before, now = describe(above(1)), describe(above(2))
>>> [variable(path) for path in now if now[path].digest != before[path].digest]
['variable limit']
"""

import argparse
import collections
import copyreg
import dataclasses
import dis
import enum
import functools
import hashlib
import itertools
import numbers
import pathlib
import pickle
import sys
import types
from collections.abc import Collection, Hashable, Mapping
from typing import Any, NamedTuple

import flax.ids
import jax
import numpy as np
from ml_collections import ConfigDict

from jaxdec._arrays import is_key
from jaxdec.config import syntax, user_modules
from jaxdec.data import indexed

Path = tuple[str, ...]  # The names of the variables, attributes and items that lead to a value.
Parts = tuple[object, dict[str, Any]]  # What a value is, and its parts by name.
KEYS = "keys"  # The part of a dict that has the order of its keys.

_LISTED = 32  # The items of a longer collection have no paths of their own.
_DEPTH = 500
_ENTRIES = 2**20  # The most entries of a data source's array that count.
_PLAIN = numbers.Number, str, bytes, types.NoneType, types.EllipsisType, np.generic, np.dtype
_PLAIN += range, slice, enum.Enum, pathlib.PurePath  # type: ignore[assignment]
_COLLECTIONS = dict, list, tuple, set, frozenset, collections.deque
_RECORDS = argparse.Namespace, types.SimpleNamespace
_PICKLED = frozenset({str, bytes, int, float, bool, types.NoneType, list, tuple, dict})


class Value(NamedTuple):
    """One value that an object reaches.

    Attributes:
      digest: Its hash, without the parts that have their own path, or None if it has none.
      is_code: Whether it is a function, a class or a module.
      places: What identifies its variable, and the value if that can change, in this process.
    """

    digest: str | None
    is_code: bool
    places: frozenset[Hashable]


Description = dict[Path, Value]


class _Module(NamedTuple):
    """One of the user's modules, and the names that a function may read of it."""

    module: types.ModuleType
    names: frozenset[str]


class _Shared(NamedTuple):
    """A global or enclosed variable, which several functions may use."""

    place: Hashable
    value: Any


def describe(root: object) -> Description:
    """Describes all that `root` reaches."""
    return _Walk().describe(root)


def of_source(source: object) -> str | None:
    """Returns a hash of a data source's code and settings, or None if it may hide some of them."""
    try:
        return _Walk(is_whole=True, samples_arrays=True).digest(source)
    except Exception:  # See `_Walk.describe`.
        return None


def variable(path: Path) -> str:
    """Names the innermost variable on a path, with its attributes, for a message."""
    starts = [i for i, name in enumerate(path) if name.startswith(("global ", "cell "))]
    first, *rest = path[max(starts, default=0) :] or [""]
    attributes = "".join(itertools.takewhile(lambda name: name.startswith("."), rest))
    if starts:
        return f"variable {first.partition(' ')[2]}{attributes}"
    if own := "".join(name for name in path if name.startswith(".")):
        return f"attribute {own[1:]}"
    return "its arguments" if {"defaults", "keywords", "args"} & {*path} else "its code"


def short_hash(content: object) -> str:
    """Returns a hash of the text of `content`."""
    return hashlib.sha256(repr(content).encode()).hexdigest()[:16]


class _Walk:
    """Visits each object once.

    An installed object or a long collection gets one hash, from another walk that `is_whole`.
    """

    def __init__(self, *, is_whole: bool = False, samples_arrays: bool = False):
        self._is_whole, self._samples_arrays = is_whole, samples_arrays
        self._seen: dict[object, tuple[Path, object]] = {}  # It keeps the ids from being reused.

    def digest(self, root: object) -> str:
        return short_hash([(path, x.digest) for path, x in self.describe(root).items()])

    def describe(self, root: object) -> Description:
        found, pending = {}, collections.deque[tuple[Path, _Shared]]([((), _Shared(None, root))])
        while pending:
            path, (place, x) = pending.popleft()
            try:
                (label, parts), is_code = self._once(x, path)
                digest = short_hash(label)
            except Exception:  # Objects refuse to be pickled with all kinds of errors.
                if self._is_whole:
                    raise
                digest, parts, is_code = None, {}, False
            is_fixed = is_code or issubclass(type(x), (*_PLAIN, tuple, frozenset))
            found[path] = Value(digest, is_code, frozenset([place] if is_fixed else [place, id(x)]))
            for name, part in sorted(parts.items()):
                shared = part if type(part) is _Shared else _Shared((id(x), name), part)
                pending.append(((*path, name), shared))
        return found

    def _once(self, x: Any, path: Path) -> tuple[Parts, bool]:
        """Takes a value apart, and also returns whether it is code."""
        if len(path) > _DEPTH:
            raise RecursionError
        if issubclass(type(x), _PLAIN):
            return (repr(x), {}), False
        is_installed = issubclass(type(x), type) and not _is_own(x)
        if not (is_installed or type(x) in (tuple, frozenset)):  # Python may share equal tuples.
            key = x if type(x) is _Module else id(x)
            if (first := self._seen.setdefault(key, (path, x))[0]) != path:
                return (first, {}), False
        return (code, True) if (code := _of_code(x)) else (self._of_data(x), False)

    def _of_data(self, x: Any) -> Parts:
        kind = type(x)
        is_tensor = hasattr(kind, "__dlpack__") and hasattr(kind, "__array__")
        if (is_tensor or issubclass(kind, jax.Array)) and not issubclass(kind, np.ma.MaskedArray):
            return self._of_array(x)
        if issubclass(kind, ConfigDict):  # A workdir compares the run's own config by its rules.
            return "config", {} if "check_workdir" in x else {"": x.to_dict()}
        if kind is flax.ids.FlaxId:  # It only counts the Linen modules that a process has created.
            return "object", {"class": kind}
        attributes = _attributes(x)
        parts: dict[str, Any] = {"class": kind}
        is_open = _is_own(kind) or dataclasses.is_dataclass(kind) or kind in _RECORDS
        if is_open:
            parts |= {f".{name}": each for name, each in attributes.items()}
        if issubclass(kind, _COLLECTIONS):
            if len(x) <= _LISTED:
                return len(x), parts | _items(x)
        elif "__wrapped__" in attributes:  # Such as a jitted function.
            return "object", parts | {".__wrapped__": attributes["__wrapped__"]}
        elif is_open:
            return "object", parts
        if not self._is_whole:
            return _whole(x), parts
        return _of_long(x, parts) if issubclass(kind, _COLLECTIONS) else _reduced(x)

    def _of_array(self, x: Any) -> Parts:
        if not self._samples_arrays and getattr(x, "nbytes", 0) > indexed.SCANNED_BYTES:
            raise OverflowError  # It may be a file that takes hours to read.
        values = np.asarray(jax.random.key_data(x) if isinstance(x, jax.Array) and is_key(x) else x)
        shape, values = values.shape, np.atleast_1d(values)
        values = values[:: 1 + values.size // _ENTRIES] if self._samples_arrays else values
        if values.dtype.hasobject:
            return shape, {"items": values.tolist()}
        return (shape, str(values.dtype), hashlib.sha256(values.tobytes()).digest()), {}


def _whole(x: object) -> str:
    return _Walk(is_whole=True).digest(x)


def _attributes(x: Any) -> dict[str, Any]:
    found = dict(getattr(x, "__dict__", {}))
    bases = (each for each in type(x).__mro__ if "__slots__" in vars(each))
    members = (item for each in bases for item in vars(each).items())
    names = [name for name, y in members if type(y) is types.MemberDescriptorType]
    if dataclasses.is_dataclass(type(x)):
        names += [field.name for field in dataclasses.fields(x)]
    return found | {name: getattr(x, name, None) for name in names}


def _reduced(x: Any) -> Parts:
    """Takes an object apart as `pickle` does."""
    reduce = copyreg.dispatch_table.get(type(x))
    found = reduce(x) if reduce else x.__reduce_ex__(4)
    if isinstance(found, str):  # The name of a global.
        return found, {}
    listed = *found[:3], *(list(items or ()) for items in found[3:5])
    return "reduced", {str(i): each for i, each in enumerate(listed)}


def _of_long(collection: Any, parts: dict[str, Any]) -> Parts:
    """Lets `pickle` hash the numbers and strings of a collection, which is many times faster."""
    hashed, others = hashlib.sha256(), list[object]()

    def persistent_id(x: object) -> int | None:
        if type(x) in _PICKLED:
            return None
        others.append(x)
        return 0

    pickler = pickle.Pickler(types.SimpleNamespace(write=hashed.update), 4)
    pickler.persistent_id = persistent_id  # type: ignore[method-assign]
    pickler.fast = True  # Otherwise it matters which equal strings are one object.
    is_set = isinstance(collection, set | frozenset)
    items = collection.items() if isinstance(collection, dict) else collection
    pickler.dump(sorted(map(_text, items)) if is_set else list(items))
    return hashed.digest(), parts | {str(i): x for i, x in enumerate(others)}


def _items(collection: Any) -> dict[str, Any]:
    if isinstance(collection, dict):
        keys = list(map(_text, collection))
        pairs = sorted(zip(keys, collection.values(), strict=True), key=lambda pair: pair[0])
        return {f"{i} {key}": x for i, (key, x) in enumerate(pairs)} | {KEYS: repr(keys)}
    is_set = isinstance(collection, set | frozenset)
    return {
        str(i): x for i, x in enumerate(sorted(collection, key=_text) if is_set else collection)
    }


def _text(x: object) -> str:
    return repr(x) if isinstance(x, _PLAIN) else _whole(x)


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
        return "module", _with_modules(_globals(vars(x.module), x.names), x.names)
    if issubclass(kind, types.ModuleType):
        return x.__name__, {}
    if issubclass(kind, type):
        if not _is_own(x):
            return (str(x.__module__).partition(".")[0], x.__qualname__), {}
        own = {k: y for k, y in vars(x).items() if callable(y) or not k.startswith(("__", "_abc"))}
        own.pop("__annotate_func__", None)  # From Python 3.14 on, it computes the annotations.
        return "class", own | {"bases": x.__bases__}
    if kind is types.BuiltinFunctionType:
        return x.__name__, {"self": x.__self__}
    names = ("__func__", "__self__", "func", "args", "keywords", "fget")
    wrappers = types.MethodType, staticmethod, classmethod, property, functools.cached_property
    if issubclass(kind, (*wrappers, functools.partial)):
        return "wrapper", {name: getattr(x, name) for name in names if hasattr(x, name)}
    return None


def _of_function(code: types.CodeType, scope: Mapping[str, Any], parts: dict[str, Any]) -> Parts:
    steps = _steps(code)
    names = frozenset(x for name, x in steps if "ATTR" in name or name == "LOAD_METHOD")
    used = {x for name, x in steps if name in ("LOAD_GLOBAL", "LOAD_NAME", "STORE_GLOBAL")}
    # A module that the function imports may not have been loaded yet, so its file counts.
    modules = [x for name, x in steps if name == "IMPORT_NAME" and x]
    members = [x for name, x in steps if name == "IMPORT_FROM"]
    modules += [f"{module}.{member}" for module in modules for member in members]
    sources = user_modules.imported("\n".join(f"import {name}" for name in modules))
    files = sorted(syntax.digest(syntax.parse(text)) for _, text in sources.values())
    parts = parts | {f"global {name}": x for name, x in _globals(scope, used).items()}
    return (steps, files), _with_modules(parts, names)


@functools.lru_cache(1024)
def _steps(code: types.CodeType) -> list[tuple[str, Any]]:
    found: list[tuple[str, Any]] = [
        ("arguments", code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
    ]
    for each in dis.get_instructions(code):
        if isinstance(each.argval, types.CodeType):
            found += _steps(each.argval)
        elif isinstance(each.argval, frozenset):
            found.append((each.opname, sorted(map(repr, each.argval))))
        elif each.opname not in ("NOP", "EXTENDED_ARG"):
            found.append((each.opname, each.argval))
    return found


def _globals(scope: Mapping[str, Any], used: Collection[str]) -> dict[str, _Shared]:
    return {name: _Shared((id(scope), name), scope[name]) for name in used if name in scope}


def _closure(function: types.FunctionType) -> dict[str, _Shared]:
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    filled = ((name, x) for name, x in cells if " empty>" not in repr(x))
    return {f"cell {name}": _Shared(id(x), x.cell_contents) for name, x in filled}


def _with_modules(parts: Mapping[str, Any], read: frozenset[str]) -> dict[str, Any]:
    """Returns `parts`. Of the user's modules among them, the attributes that are `read` count."""
    values = {name: x.value if type(x) is _Shared else x for name, x in parts.items()}
    modules = {name: x for name, x in values.items() if issubclass(type(x), types.ModuleType)}
    return {**parts, **{name: _Module(x, read) for name, x in modules.items() if _is_own_module(x)}}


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
