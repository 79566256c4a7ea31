"""Tells which runs of a sweep have been outdated by edits since its latest command.

The command notes the user's files in its index. They are only read later, and never executed.
"""

import functools
import os
from typing import Any

from ml_collections import ConfigDict

from jaxdec.config import syntax, task, user_modules
from jaxdec.config.completion import complete_config
from jaxdec.identity.own_modules import Code

# By absolute path, the "digest" of each file. A module also has its "module" name, or "is_hidden"
# if no import statement names it.
Files = dict[str, dict[str, Any]]


class Notes:
    """What a sweep's command notes about the code that it has read.

    Args:
      code: The user's modules.
      file: The config file that lists the runs, if it is known.
    """

    def __init__(self, code: Code, file: str | None):
        self._code, self._file = code, file
        self._sources = {task.absolute(file): task.read(file)} if file else {}
        self._files: Files = {}

    def of_run(self, config: ConfigDict) -> dict[str, str | None]:
        """Returns the "file" of a run's `task.source`, and a digest of the "used" code."""
        config, file = complete_config(config), config.task.file or self._file
        path = task.absolute(file) if file and config.task.source else None
        if path:
            self._sources[path] = config.task.source
        return {"file": path, "used": self._code.of_config(config)}

    def files(self) -> Files:
        """Describes the files of the runs, each as it was when it was first seen."""
        found: Files = {
            task.absolute(path): {"digest": _digest(source), "is_hidden": True}
            for _, path, source in user_modules.loaded_modules()
            if task.absolute(path) not in self._files
        }
        for name, (path, source) in self._code.found.items():
            found[task.absolute(path)] = {"digest": _digest(source), "module": name}
        for path, source in self._sources.items():
            found[path] = found.get(path, {}) | {"digest": _digest(source)}
        self._files = found | self._files
        return self._files


class Edits:
    """The differences between the user's files and an earlier result of `Notes.files`.

    A missing file is no edit, because the sweep may have been copied from another machine.

    Attributes:
      paths: The files that have changed in more than comments, docstrings and layout.
    """

    def __init__(self, before: Files):
        self._sources = {x: _read(x) for x in before if x.endswith(".py") and os.path.isfile(x)}
        self.paths = [x for x, now in self._sources.items() if _digest(now) != before[x]["digest"]]
        self._affects_all = any(before[path].get("is_hidden") for path in self.paths)
        modules = {before[x]["module"]: x for x in self._sources if "module" in before[x]}
        self._code = Code(modules.get)

    def affect(self, config: ConfigDict, file: str | None, used: str | None) -> bool:
        """Returns whether a run's code may differ, given what `Notes.of_run` returned."""
        if not self.paths or self._affects_all:
            return self._affects_all
        source = config.task.source
        if source is not None and file in self._sources:
            source = self._sources[file]
            if _digest(source) is None:
                return True
        fields = config.to_dict() | {"task": {"file": config.task.file, "source": source}}
        return used != self._code.of_config(fields)


def _read(path: str) -> str | None:
    try:
        return task.read(path)
    except (OSError, SyntaxError, ValueError):  # The last two are for a wrong encoding.
        return None


@functools.cache
def _digest(source: str | None) -> str | None:
    """Returns a hash of a file's code, or None if it is not valid Python."""
    try:
        return source and syntax.digest(syntax.parse(source))
    except (SyntaxError, ValueError):
        return None
