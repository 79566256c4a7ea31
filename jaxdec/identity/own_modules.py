"""Identifies the code that a run takes from its config file and the user's modules."""

import functools
from collections.abc import Callable, Mapping
from typing import Any

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config import task, used_code
from jaxdec.config.user_modules import imported, loaded_modules
from jaxdec.errors import ConfigError, flag, setting
from jaxdec.migration.runs import has_other_digests
from jaxdec.workdir import workdir
from jaxdec.workdir.checkpoint import is_saved

FILE = "modules.json"  # A digest of each of the user's modules, from when the run began.
USED = "used code"  # The key in that file for `used_code.digest`, with these modules.


class Code:
    """The user's modules as they are now. Each file is read once.

    Args:
      locate: Returns the path of a module, or None. The default searches as `import` does.

    Attributes:
      found: The path and the source of each module that `modules` has returned.
    """

    def __init__(self, locate: Callable[[str], str | None] | None = None):
        self.found: dict[str, tuple[str, str]] = {}
        self._locate = locate
        self._imported: dict[str | None, dict[str, str]] = {None: {}}

    def modules(self, fields: Mapping[str, Any]) -> dict[str, str]:
        """Returns the source of each module that a config's file imports, directly or not."""
        if (source := fields["task"]["source"]) not in self._imported:
            found = imported(source, self._locate)
            self._imported[source] = {name: text for name, (_, text) in found.items()}
            self.found |= found
        return self._imported[source]

    def of_config(self, fields: Mapping[str, Any]) -> str | None:
        """Returns the digest of the code with which a run would train now."""
        return used_code.digest(fields, self.modules(fields))

    def of_workdir(self, fields: Mapping[str, Any], folder: storage.Path) -> str | None:
        """Returns the digest of the code with which the run in a workdir began."""
        modules = self.modules(fields)
        before = _recorded(folder)
        is_same = all(before[x] == _digest(x, modules[x]) for x in modules.keys() & before.keys())
        return self.of_config(fields) if is_same else before.get(USED, "unknown")

    def digests(self, fields: Mapping[str, Any]) -> dict[str, str | None]:
        """Returns digests of the code that a run uses, and of the modules that no import names."""
        hidden = {name: _digest(name, source) for name, source in self._hidden(fields).items()}
        return hidden | {USED: self.of_config(fields)}

    def record(self, fields: Mapping[str, Any], folder: storage.Path) -> list[str]:
        """Notes the modules in the workdir of a run that `of_workdir` has matched, or of a new one.

        Returns the changed modules that no import statement reveals, such as those of `importlib`.
        """
        before = _recorded(folder) if is_saved(folder) else {}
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
        if not (before := config.check_workdir and _recorded(folder)):
            return
        if config.task.source is not None:
            task.execute_stored(config)  # Only then can its modules be found.
        sources = self._hidden(config)
        if self.of_workdir(config, folder) != self.of_config(config):
            sources |= self.modules(config)
        if changed := [x for x in sources if x in before and before[x] != _digest(x, sources[x])]:
            raise ConfigError(
                f"{flag('workdir')}={folder} belongs to a sweep with other code in "
                f"{', '.join(changed)}; undo that edit, repeat the sweep's command, or pass "
                f"{flag(setting('check_workdir'))}=False"
            )

    def _hidden(self, fields: Mapping[str, Any]) -> dict[str, str]:
        return {
            name: source for name, _, source in loaded_modules() if name not in self.modules(fields)
        }


def _recorded(folder: storage.Path) -> dict[str, Any]:
    return {} if has_other_digests(folder) else workdir.read_or_empty(folder / FILE)


@functools.cache
def _digest(name: str, source: str) -> str | None:
    return task.label({"file": name, "source": source})
