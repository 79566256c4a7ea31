"""An import hook that keeps the module paths and names of earlier versions working."""

import functools
import importlib
import importlib.util
import sys
import types
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from typing import Any

from jaxdec._compat import members
from jaxdec._compat.names import MOVED, RENAMED


def install() -> None:
    """Installs the import hook that redirects old jaxdec module paths to the current ones.

    The hook runs before Python's own finders. Otherwise, they would import a second copy of a moved
    module under its old name.
    """
    sys.meta_path.insert(0, _Finder())


def _current_paths(module: str) -> list[str]:
    """Returns the current import paths for `module`, a module name from any jaxdec version.

    There are several paths if the module has since been split.
    """
    package, *parts = module.split(".")
    for end in range(len(parts), 0, -1):
        if (moved := MOVED.get(".".join(parts[:end]))) is not None:
            paths = (".".join([package, path, *parts[end:]]) for path in moved.split())
            return [current for path in paths for current in _current_paths(path)]
    return [module]


@functools.cache
def _former_attributes() -> dict[str, dict[str, str]]:
    """Lists the attributes that each module had in earlier versions and no longer defines.

    Returns {module: {old attribute name: key}}. `MOVED[key]` or `RENAMED[key]` gives the
    attribute's new location.
    """
    attributes: dict[str, dict[str, str]] = {}
    for key in (*MOVED, *RENAMED):
        module, _, name = f"jaxdec.{key}".rpartition(".")
        first, *others = _current_paths(module)
        is_submodule = key in MOVED and _current_paths(f"jaxdec.{key}")[0] == f"{first}.{name}"
        if not is_submodule:
            attributes.setdefault(module if others else first, {})[name] = key
    return attributes


def _former_attribute(module: str, name: str) -> Any:
    """Returns the object that earlier jaxdec versions provided as `name` in `module`.

    This serves as the module's `__getattr__`, so that moved or renamed attributes keep working.
    """
    key = _former_attributes().get(module, {}).get(name)
    if key in RENAMED:
        path, _, name = RENAMED[key].rpartition(".")
        return getattr(importlib.import_module(f"jaxdec.{path}" if path else module), name)
    if key is not None:
        return importlib.import_module(f"jaxdec.{key}")
    for path in _current_paths(module):
        is_part = path != module and not name.startswith("__")
        if is_part and hasattr(part := importlib.import_module(path), name):
            return getattr(part, name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def _add_former_attributes(module: types.ModuleType) -> None:
    vars(module)["__getattr__"] = functools.partial(_former_attribute, module.__name__)


class _CurrentLoader(SourceFileLoader):
    """Imports a jaxdec module, and adds aliases for the names it defined in earlier versions."""

    def exec_module(self, module: types.ModuleType) -> None:
        super().exec_module(module)
        members.add_aliases(module)
        _add_former_attributes(module)


class _SplitLoader(Loader):
    """Makes an old jaxdec module importable after it has been split into several modules."""

    def exec_module(self, module: types.ModuleType) -> None:
        _add_former_attributes(module)


class _MovedLoader(Loader):
    """Makes the old import path of a moved jaxdec module an alias of its new path."""

    def __init__(self, current: ModuleSpec):
        self._current = current

    def exec_module(self, module: types.ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(self._current.name)

    def get_code(self, fullname: str) -> types.CodeType | None:
        """Returns the code object of a moved module, so that `python -m` accepts its old name."""
        assert isinstance(self._current.loader, SourceFileLoader)
        return self._current.loader.get_code(self._current.name)


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: types.ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith("jaxdec."):
            return None
        first, *others = _current_paths(fullname)
        if others:
            return ModuleSpec(fullname, _SplitLoader())
        if first != fullname:
            if (current := importlib.util.find_spec(first)) is None:
                return None
            is_package = current.submodule_search_locations is not None
            loader = _MovedLoader(current)
            return ModuleSpec(fullname, loader, origin=current.origin, is_package=is_package)
        if fullname not in _former_attributes() and fullname not in members.MODULES:
            return None
        spec = PathFinder.find_spec(fullname, path)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _CurrentLoader(fullname, spec.loader.path)
        return spec
