"""Finds the workdirs of a sweep's runs, also after a change that cannot affect their results."""

import contextlib
from collections.abc import Mapping
from typing import Any

from flax.traverse_util import flatten_dict
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config import automatic, factories, serialization, task
from jaxdec.errors import ConfigError
from jaxdec.workdir import workdir


def existing(configs: Mapping[str, ConfigDict], folder: storage.Path) -> dict[str, str]:
    """Returns the relative workdirs of the runs that have one. Both dicts have the runs' keys."""
    free = {x.name[-8:]: f"runs/{x.name}" for x in sorted((folder / "runs").glob("*"))}
    found = {key: free.pop(key[:8]) for key in configs if key[:8] in free}
    if not free or len(found) == len(configs):
        return found
    saved = {}
    for path in sorted(free.values(), key=lambda x: not (folder / x / "summary.json").exists()):
        with contextlib.suppress(ConfigError):  # That run has not begun.
            saved[path] = _flat(workdir.read_config(folder / path, path))
    with factories.as_config_error():
        listed = {
            k: _flat(serialization.fields_of(automatic.settled(x))) for k, x in configs.items()
        }
    for key in [key for key in listed if key not in found]:
        ours = listed[key]
        differences = (_differences(ours, other) for other in listed.values())
        # If only such fields tell the listed runs apart, then they are what the sweep compares.
        ignored = workdir.HARMLESS.difference(*(x for x in differences if x <= workdir.HARMLESS))
        # A run fills these in when it starts.
        ignored |= {name for name in ("model.revision", "task.source") if ours[name] is None}
        if same := [path for path in saved if _differences(ours, saved[path]) <= ignored]:
            found[key] = same[0]
            del saved[same[0]]
    return found


def _flat(fields: dict[str, Any]) -> dict[str, Any]:
    own = fields["task"]
    code = {"file": own["file"] and storage.path(own["file"]).name}
    code["source"] = own["source"] and task.label(own)
    return flatten_dict(fields | {"task": code}, sep=".")


def _differences(ours: dict[str, Any], theirs: dict[str, Any]) -> set[str]:
    return {name for name in ours.keys() | theirs.keys() if ours.get(name) != theirs.get(name)}
