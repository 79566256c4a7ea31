"""Describes the variables of the user's modules, which a run's task or model builder may set."""

import gc
import numbers
import os
import sys
import types
from collections.abc import Collection
from typing import Any

import numpy as np

from jaxdec.config import user_modules
from jaxdec.xla import internals

# A setting is fewer than DEPTH references away from a module, in collections of at most SIZE items.
DEPTH, SIZE = 5, 1000


def snapshot(builder: Any) -> list[Any]:
    """Like `variables`, for a value that also changes with the process's options."""
    return [dict(os.environ), internals.trace_settings(), *variables(builder)]


def variables(builder: Any) -> list[Any]:
    """Returns a value that changes with the variables, and with those that `builder` has."""
    found, level = list[Any](), [builder]
    for module in ["__main__", *(name for name, _, _ in user_modules.loaded_modules())]:
        level += [x for name, x in vars(sys.modules[module]).items() if not name.startswith("__")]
    for _ in range(DEPTH):
        found += map(_value, level)
        parts = map(_parts, {id(x): x for x in level}.values())
        level = [x for each in parts if len(each) <= SIZE for x in each]
    return found


def _value(x: Any) -> Any:
    if issubclass(type(x), numbers.Number | str):
        return type(x), x
    if type(x) is np.ndarray and x.size <= SIZE:
        return x.shape, x.tobytes()
    if type(x) in (dict, list, tuple, set) and len(x) <= SIZE:
        return type(x), len(x)
    return id(x), x  # Holding an object keeps its id from being reused.


def _parts(x: Any) -> Collection[Any]:
    if issubclass(type(x), dict | list | tuple | set):
        return [*x, *x.values()] if isinstance(x, dict) else x
    if type(x) is types.FunctionType:
        return gc.get_referents(*x.__closure__ or ())
    return () if issubclass(type(x), types.ModuleType) else getattr(x, "__dict__", {}).values()
