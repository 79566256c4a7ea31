"""Saves the code with which a sweep submits its jobs, and lets a job use that copy.

A copy is a JSON file with the path of the config "file", the "paths" of the user's modules, and the
"sources" of all. It is named after its hash, so a job's command determines the code that it runs.
Only its owner can read it, since a module may be private by its own mode or by that of a folder.
"""

import hashlib
import json
import re
from collections.abc import Sequence

from ml_collections import ConfigDict

from jaxdec import copied_code, storage
from jaxdec.config import permissions, task
from jaxdec.config.user_modules import loaded_modules
from jaxdec.errors import ConfigError
from jaxdec.identity import own_modules

MODULE = "swept"  # The config file's module name, which a saved config has for each of its classes.
NAME = re.compile(r"(.*/code/([0-9a-f]{32})\.json)(?::(.*))?")  # With the hash, and any variant.


def save(
    folder: storage.Path, file: str, configs: Sequence[ConfigDict], code: own_modules.Code
) -> storage.Path:
    """Copies a sweep's config file and the user's modules to its folder, and returns the copy."""
    code.modules({"task": {"source": (source := task.read(file))}})
    modules = {name: (path, text) for name, path, text in loaded_modules()} | code.found
    tasks = {x.task.file or file: x.task.source for x in configs if x.task.source}
    files = {file: source} | dict(modules.values()) | tasks
    sources = {task.absolute(path): text for path, text in files.items()}
    paths = {name: task.absolute(path) for name, (path, _) in modules.items()}
    text = json.dumps({"file": file, "paths": paths, "sources": sources}, indent=2, sort_keys=True)
    with storage.as_checkpoint_error(f"creating {folder / 'code'}"):
        (folder / "code").mkdir(exist_ok=True)
    path = folder / "code" / f"{_hash(text.encode())}.json"
    storage.write_whole(path, text, mode=permissions.PRIVATE)
    return path


def use(name: re.Match[str], *, is_trusted: bool) -> tuple[str, list[str]]:
    """Makes this process use the copy that `NAME` has matched. Returns its file and any variant."""
    path, digest, variant = name.groups()
    if not is_trusted:
        raise ConfigError(f"--config={path} holds a sweep's code; to execute it, pass --trust_code")
    content = storage.read_if_exists(storage.path(path, "--config"))
    if content is None or _hash(content) != digest:
        raise ConfigError(f"--config={path} is missing or was changed; submit the sweep again")
    copy = json.loads(content)
    copied_code.use(copy["sources"], copy["paths"])
    return copy["file"], [] if variant is None else [variant]


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]
