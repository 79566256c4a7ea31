"""Makes a process read and import the user's code from a copy, as if it were at its usual paths."""

import importlib.machinery
import importlib.util
import sys
import types
from collections.abc import Sequence
from importlib.machinery import ModuleSpec

sources: dict[str, str] = {}  # By the absolute path of the original.
paths: dict[str, str] = {}  # By the name of the module.


def use(copied_sources: dict[str, str], copied_paths: dict[str, str]) -> None:
    """Prefers these sources to their files, for all later imports of this process."""
    if copied_paths:
        sys.meta_path.insert(0, _Finder())
    sources.update(copied_sources)
    paths.update(copied_paths)


class _Loader(importlib.machinery.SourceFileLoader):
    def get_code(self, fullname: str) -> types.CodeType:
        return self.source_to_code(sources[self.path], self.path)


class _Finder:
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        if file := paths.get(name):
            return importlib.util.spec_from_file_location(name, file, loader=_Loader(name, file))
        if any(each.startswith(f"{name}.") for each in paths):  # A folder, which may be gone.
            found = importlib.machinery.PathFinder.find_spec(name, path)
            return found or ModuleSpec(name, None, is_package=True)
        return None
