"""Identifies the code that a run takes from its config file and the user's modules."""

import ast
import contextlib
import functools
import importlib.machinery
import importlib.util
import os
import sys
import sysconfig
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ml_collections import ConfigDict

import jaxdec
from jaxdec import copied_code, storage
from jaxdec.config import task, used_code
from jaxdec.errors import ConfigError
from jaxdec.migration import digests as migration
from jaxdec.workdir import workdir
from jaxdec.workdir.checkpoint import is_saved

FILE = "modules.json"  # A digest of each of the user's modules, from when the run began.
USED = "used code"  # The key in that file for `used_code.digest`, with these modules.
_LIBRARIES = (sysconfig.get_path("stdlib") + os.sep, os.path.dirname(jaxdec.__file__) + os.sep)


class Code:
    """The user's modules as they are now. Each file is read once.

    Args:
      locate: Returns the path of a module, or None. The default searches as `import` does.

    Attributes:
      found: The path and the source of each module that `modules` has returned.
    """

    def __init__(self, locate: Callable[[str], str | None] | None = None):
        self.found: dict[str, tuple[str, str]] = {}
        self._locate = locate or _origin
        self._imported: dict[str | None, dict[str, str]] = {None: {}}

    def modules(self, fields: Mapping[str, Any]) -> dict[str, str]:
        """Returns the source of each module that a config's file imports, directly or not."""
        if (source := fields["task"]["source"]) not in self._imported:
            found = _imported(source, self._locate)
            self._imported[source] = {name: text for name, (_, text) in found.items()}
            self.found |= found
        return self._imported[source]

    def of_config(self, fields: Mapping[str, Any]) -> str | None:
        """Returns the digest of the code with which a run would train now."""
        return used_code.digest(fields, self.modules(fields))

    def of_workdir(self, fields: Mapping[str, Any], folder: storage.Path) -> str | None:
        """Returns the digest of the code with which the run in a workdir began."""
        modules = self.modules(fields)
        before = self._recorded(fields, folder, modules)
        is_same = all(before[x] == _digest(x, modules[x]) for x in modules.keys() & before.keys())
        return self.of_config(fields) if is_same else before.get(USED, "unknown")

    def digests(self, fields: Mapping[str, Any]) -> dict[str, str | None]:
        """Returns digests of the code that a run uses, and of the modules that no import names."""
        hidden = {name: _digest(name, source) for name, source in self._hidden(fields).items()}
        return hidden | {USED: self.of_config(fields)}

    def saved_digests(self, fields: Mapping[str, Any], folder: storage.Path) -> dict[str, Any]:
        """Returns `digests` for when the run in a workdir began, as far as the workdir tells."""
        before = self._recorded(fields, folder, self._hidden(fields))
        is_known = self.modules(fields).keys() <= before.keys()
        return before | {USED: self.of_workdir(fields, folder) if is_known else None}

    def record(self, fields: Mapping[str, Any], folder: storage.Path) -> list[str]:
        """Notes the modules in the workdir of a run that `of_workdir` has matched, or of a new one.

        Returns the changed modules that no import statement reveals, such as those of `importlib`.
        """
        before = self._recorded(fields, folder, self._hidden(fields)) if is_saved(folder) else {}
        known = {name: _digest(name, source) for name, source in self.modules(fields).items()}
        others = self.digests(fields)
        now = others | before | known | {USED: others[USED]}
        if now != workdir.read_or_empty(folder / FILE):
            with storage.as_checkpoint_error(f"creating {folder}"):
                folder.mkdir(parents=True, exist_ok=True)
            workdir.write_json(folder / FILE, now)
        return sorted(name for name in others if others[name] != now[name])

    def check(self, config: ConfigDict, folder: storage.Path) -> None:
        """Refuses to train a sweep's run with other modules than the sweep has recorded for it."""
        if not (config.check_workdir and workdir.read_or_empty(folder / FILE)):
            return
        if config.task.source is not None:
            task.execute_stored(config)  # Only then can its modules be found.
        sources = self._hidden(config)
        if self.of_workdir(config, folder) != self.of_config(config):
            sources |= self.modules(config)
        before = self._recorded(config, folder, sources)
        if changed := [x for x in sources if x in before and before[x] != _digest(x, sources[x])]:
            raise ConfigError(
                f"--workdir={folder} belongs to a sweep with other code in {', '.join(changed)}; "
                "undo that edit, repeat the sweep's command, or pass --config.check_workdir=False"
            )

    def _hidden(self, fields: Mapping[str, Any]) -> dict[str, str]:
        return {
            name: source for name, _, source in loaded_modules() if name not in self.modules(fields)
        }

    def _recorded(
        self, fields: Mapping[str, Any], folder: storage.Path, sources: Mapping[str, str]
    ) -> dict[str, Any]:
        """Reads a workdir's digests. Those of unchanged `sources` and runs get today's form."""
        recorded = workdir.read_or_empty(folder / FILE)
        for name in sources.keys() & recorded.keys():
            now = _digest(name, sources[name])
            if recorded[name] != now and recorded[name] in migration.of_module(name, sources[name]):
                recorded[name] = now
        if USED in recorded and recorded[USED] in migration.of_run(fields, self.modules(fields)):
            recorded[USED] = self.of_config(fields)
        return recorded


def _imported(source: str, locate: Callable[[str], str | None]) -> dict[str, tuple[str, str]]:
    found: dict[str, tuple[str, str]] = {}
    unread = [("", source)]  # Sources, and the packages of their relative imports.
    while unread:
        for name in set(_import_statements(*unread.pop())) - found.keys():
            if (path := locate(name)) and (text := _own_source(path)) is not None:
                found[name] = path, text
                is_package = os.path.basename(path) == "__init__.py"
                unread.append((name if is_package else _parent(name), text))
    return found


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
        path = str(getattr(module, "__dict__", {}).get("__file__"))
        if (source := _own_source(path)) is not None and not name.endswith("_main__"):
            yield name, path, source


def _own_source(path: str) -> str | None:
    """Returns the text of a Python file, unless it is installed."""
    if f"-packages{os.sep}" in path or path.startswith(_LIBRARIES) or not path.endswith(".py"):
        return None
    # The file may have been removed or half edited since it was imported.
    with contextlib.suppress(OSError, SyntaxError, ValueError):
        _digest("", source := task.read(path))
        return source
    return None


@functools.cache
def _digest(name: str, source: str) -> str | None:
    return task.label({"file": name, "source": source})
