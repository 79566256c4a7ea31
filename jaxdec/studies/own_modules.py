"""Notices changes in the user's own Python modules since a run began.

A workdir's fingerprint runs the loss and the optimizer of a task. It does not cover other code that
a config file imports, such as a topology, final scores, or an algorithm for a built-in dataset.
"""

import contextlib
import functools
import importlib.util
import json
import os
import sys
import sysconfig

import jaxdec
from jaxdec import storage
from jaxdec.config import task
from jaxdec.workdir import workdir
from jaxdec.workdir.checkpoint import is_saved

FILE = "modules.json"


def changed(folder: storage.Path) -> list[str]:
    """Returns the names of the imported modules that differ from those of a workdir's run.

    If the run has no checkpoint yet, the modules are recorded instead.
    """
    now = _digests()
    if is_saved(folder):
        before = json.loads(workdir.read_if_exists(folder / FILE) or "{}")
        return sorted(name for name in before.keys() & now.keys() if before[name] != now[name])
    with storage.as_checkpoint_error(f"creating {folder}"):
        folder.mkdir(parents=True, exist_ok=True)
    workdir.write_json(folder / FILE, now)
    return []


def _digests() -> dict[str, str | None]:
    """Returns a digest of each imported module that is neither installed nor the main program."""
    roots = (sysconfig.get_path("stdlib") + os.sep, os.path.dirname(jaxdec.__file__) + os.sep)
    found = {}
    for name, module in list(sys.modules.items()):
        path = str(getattr(module, "__dict__", {}).get("__file__"))
        is_installed = path.startswith(roots) or f"-packages{os.sep}" in path
        if path.endswith(".py") and not is_installed and not name.endswith("_main__"):
            # The file may have been removed or half edited since it was imported.
            with contextlib.suppress(OSError, SyntaxError), open(path, "rb") as file:
                found[name] = _digest(name, file.read())
    return found


@functools.cache
def _digest(name: str, content: bytes) -> str | None:
    return task.label({"file": name, "source": importlib.util.decode_source(content)})
