"""Finds the workdirs of a sweep's runs, also after a change that cannot affect their results."""

import collections
import contextlib
import json
from collections.abc import Mapping
from typing import Any

from flax.traverse_util import flatten_dict
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config import automatic, factories, serialization, used_code
from jaxdec.config.saved_fields import default_fields
from jaxdec.errors import ConfigError
from jaxdec.identity import own_modules
from jaxdec.identity.own_modules import Code
from jaxdec.studies import repeats
from jaxdec.workdir import workdir

Fields = dict[str, Any]
_FILLED_IN = ("model.revision",)  # A run sets these when it starts.
_CODE = "task.source"


def every(folder: storage.Path) -> list[str]:
    """Returns the relative workdirs in the folder of a sweep."""
    return [f"runs/{x.name}" for x in sorted((folder / "runs").glob("*"))]


def existing_workdirs(
    configs: Mapping[str, ConfigDict], folder: storage.Path, code: Code
) -> tuple[dict[str, str], dict[str, list[str]]]:
    """Finds the relative workdirs of a sweep's runs. All dicts have the runs' keys.

    Returns:
      The workdirs of the runs that have one, and for some others the finished runs that differ only
      in their code. Those may have the same training.
    """
    free = {path[-8:]: path for path in every(folder) if repeats.current(folder, path) == path}
    found = {key: free.pop(key[:8]) for key in configs if key[:8] in free}
    if not free or len(found) == len(configs):
        return found, {}
    checks_modules = all(config.check_workdir for config in configs.values())
    saved: dict[str, dict[str, Fields]] = collections.defaultdict(dict)
    for path in sorted(free.values(), key=lambda x: not (folder / x / "summary.json").exists()):
        with contextlib.suppress(ConfigError):  # That run has not begun.
            fields = workdir.read_config(folder / path, path)
            used = code.of_workdir(fields, folder / path)
            flat = _flat(fields, used if checks_modules else code.of_config(fields))
            saved[_essence(flat)][path] = flat
    listed: dict[str, dict[str, Fields]] = collections.defaultdict(dict)
    for key, config in configs.items():
        fields = _fields(config)
        flat = _flat(fields, code.of_config(fields))
        listed[_essence(flat)][key] = flat
    edited: dict[str, list[str]] = {}
    for essence, alike in listed.items():
        # If only such fields tell the listed runs apart, then they are what the sweep compares.
        compared = {x for x in workdir.HARMLESS if len({repr(y[x]) for y in alike.values()}) > 1}
        candidates = saved[essence]
        for key in [key for key in alike if key not in found]:
            ours = alike[key]
            names = compared | {name for name in _FILLED_IN if ours[name] is not None}
            same = [path for path, x in candidates.items() if all(x[k] == ours[k] for k in names)]
            if match := next((x for x in same if candidates[x][_CODE] == ours[_CODE]), None):
                found[key] = match
                del candidates[match]
            elif checks_modules:
                edited[key] = [x for x in same if (folder / x / "summary.json").exists()]
    taken = set(found.values())
    for key, paths in edited.items():  # No two runs may get one workdir.
        edited[key] = [path for path in paths if path not in taken]
        taken.update(paths)
    return found, edited


def expected_fields(config: ConfigDict, code: Code) -> Fields:
    """Returns what `actual` will find, if a workdir holds the run of `config`."""
    return _described(_fields(config), code.of_config(config) if config.check_workdir else None)


def actual(folder: storage.Path) -> Fields:
    """Describes the config and the code of the run in a workdir, without executing anything."""
    used = workdir.read_or_empty(folder / own_modules.FILE).get(own_modules.USED)
    return _described(workdir.read_config(folder, str(folder)), used)


def _described(fields: Fields, used: str | None) -> Fields:
    return _essential(_flat(fields, used_code.digest(fields))) | {own_modules.USED: used}


def _fields(config: ConfigDict) -> Fields:
    with factories.as_config_error():
        return serialization.fields_of(automatic.resolve_automatic(config))


def _flat(fields: Fields, used: str | None) -> Fields:
    file = fields["task"]["file"]
    code = {"file": file and storage.path(file).name, "source": used}
    return flatten_dict(fields | {"task": code}, sep=".")


def _essential(flat: Fields) -> Fields:
    """Returns the fields that a run and its workdir must share, unless they have their defaults."""
    names = sorted(flat.keys() - workdir.HARMLESS - set(_FILLED_IN))
    return {x: flat[x] for x in names if flat[x] != default_fields().get(x)}


def _essence(flat: Fields) -> str:
    return repr(json.loads(json.dumps(_essential(flat | {_CODE: None})), parse_int=float))
