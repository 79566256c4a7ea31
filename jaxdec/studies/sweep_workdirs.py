"""Finds the workdirs of a sweep's runs, also after a change that cannot affect their results."""

import collections
import contextlib
import json
from collections.abc import Mapping
from typing import Any

from flax.traverse_util import flatten_dict
from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config import automatic, factories, serialization
from jaxdec.errors import ConfigError
from jaxdec.studies.own_modules import Code
from jaxdec.workdir import workdir

Fields = dict[str, Any]
_FILLED_IN = ("model.revision",)  # A run sets these when it starts.


def existing(configs: Mapping[str, ConfigDict], folder: storage.Path, code: Code) -> dict[str, str]:
    """Returns the relative workdirs of the runs that have one. Both dicts have the runs' keys."""
    free = {x.name[-8:]: f"runs/{x.name}" for x in sorted((folder / "runs").glob("*"))}
    found = {key: free.pop(key[:8]) for key in configs if key[:8] in free}
    if not free or len(found) == len(configs):
        return found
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
        with factories.as_config_error():
            fields = serialization.fields_of(automatic.settled(config))
        flat = _flat(fields, code.of_config(fields))
        listed[_essence(flat)][key] = flat
    for essence, alike in listed.items():
        # If only such fields tell the listed runs apart, then they are what the sweep compares.
        compared = {x for x in workdir.HARMLESS if len({repr(y[x]) for y in alike.values()}) > 1}
        candidates = saved[essence]
        for key in [key for key in alike if key not in found]:
            ours = alike[key]
            names = compared | {name for name in _FILLED_IN if ours[name] is not None}
            same = (path for path, x in candidates.items() if all(x[k] == ours[k] for k in names))
            if (match := next(same, None)) is not None:
                found[key] = match
                del candidates[match]
    return found


def _flat(fields: Fields, used: str | None) -> Fields:
    file = fields["task"]["file"]
    code = {"file": file and storage.path(file).name, "source": used}
    return flatten_dict(fields | {"task": code}, sep=".")


def _essence(flat: Fields) -> str:
    """Returns the fields that a run and its workdir must share."""
    names = flat.keys() - workdir.HARMLESS - set(_FILLED_IN)
    text = json.dumps({x: flat[x] for x in names if flat[x] is not None}, sort_keys=True)
    return repr(json.loads(text, parse_int=float))
