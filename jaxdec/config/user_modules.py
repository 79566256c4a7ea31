"""Finds the user's own modules, as opposed to installed ones, and reads their source."""

import ast
import contextlib
import functools
import importlib.machinery
import importlib.util
import os
import sys
import sysconfig
from collections.abc import Callable, Iterator

import jaxdec
from jaxdec import copied_code
from jaxdec.config import task

_LIBRARIES = (sysconfig.get_path("stdlib") + os.sep, os.path.dirname(jaxdec.__file__) + os.sep)
_installed: dict[str, object] = {}  # A study lists the loaded modules several times for each run.


def imported(
    source: str, locate: Callable[[str], str | None] | None = None
) -> dict[str, tuple[str, str]]:
    """Returns the path and the source of each of the user's modules that `source` imports.

    That includes what those import. `locate` returns the path of a module, or None. The default
    searches as `import` does.
    """
    locate = locate or _origin
    found: dict[str, tuple[str, str]] = {}
    unread = [("", source)]  # Sources, and the packages of their relative imports.
    while unread:
        for name in _imported_names(*unread.pop()) - found.keys():
            if (path := locate(name)) and (text := _own_source(path)) is not None:
                found[name] = path, text
                is_package = os.path.basename(path) == "__init__.py"
                unread.append((name if is_package else _parent(name), text))
    return found


@functools.lru_cache(256)
def _imported_names(package: str, source: str) -> frozenset[str]:
    return frozenset(_import_statements(package, source))


def _import_statements(package: str, source: str) -> Iterator[str]:
    """Yields each name that may be an imported module, and the packages above it."""
    for node in ast.walk(ast.parse(source)):
        names = [x.name for x in node.names] if isinstance(node, ast.Import) else []
        if isinstance(node, ast.ImportFrom):
            with contextlib.suppress(ImportError):  # Executing the statement reports that.
                base = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
                names = [f"{base}.{x.name}" for x in node.names]
        for name in names:
            while name:
                yield name
                name = _parent(name)


def _parent(name: str) -> str:
    return name.rpartition(".")[0]


def _origin(name: str) -> str | None:
    return copied_code.paths.get(name) or getattr(_spec(name), "origin", None)


def _spec(name: str) -> importlib.machinery.ModuleSpec | None:
    """Finds a module without importing it or its package."""
    if not _parent(name):
        if name in sys.modules:
            return None if name == "__main__" else getattr(sys.modules[name], "__spec__", None)
        return importlib.util.find_spec(name)
    places = getattr(_spec(_parent(name)), "submodule_search_locations", None)
    last = name.rpartition(".")[2]
    return importlib.machinery.PathFinder.find_spec(last, list(places)) if places else None


def loaded_modules() -> Iterator[tuple[str, str, str]]:
    """Yields the name, path and source of the user's loaded modules, but not the main program."""
    for name, module in list(sys.modules.items()):
        if _installed.get(name) is module:
            continue
        path = str(getattr(module, "__dict__", {}).get("__file__"))
        if is_installed(path):
            _installed[name] = module
        elif (source := _own_source(path)) is not None and not name.endswith("_main__"):
            yield name, path, source


def is_installed(path: str) -> bool:
    """Returns whether a file belongs to Python, to jaxdec or to an installed package."""
    return f"-packages{os.sep}" in path or path.startswith(_LIBRARIES)


def _own_source(path: str) -> str | None:
    """Returns the text of a Python file, unless it is installed."""
    if is_installed(path) or not path.endswith(".py"):
        return None
    # The file may have been removed or half edited since it was imported.
    with contextlib.suppress(OSError, SyntaxError, ValueError):
        _check_syntax(source := task.read(path))
        return source
    return None


@functools.cache
def _check_syntax(source: str) -> None:
    ast.parse(source)
