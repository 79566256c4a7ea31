"""Reads configs and metrics from workdirs, without executing code or loading models."""

import hashlib
import json
import re
from collections.abc import Sequence
from typing import Any

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.errors import ConfigError, warn
from jaxdec.loop.identity import fingerprint
from jaxdec.loop.reporting.metrics import history_of, read_records
from jaxdec.studies import rows
from jaxdec.studies.outcome import Outcome
from jaxdec.workdir import workdir

# {variant: [{"folder", "learning_rate", "diverged"} for each seed]}, from `compare` or a sweep. For
# a sweep's run without a workdir, the entry is {"row": its line of results.jsonl}.
INDEX = "comparison.json"


def run_path(variant: str, seed: int, rate: float | None) -> str:
    """Returns the folder of a run, relative to the workdir of its comparison.

    If `variant` has to be changed to make a folder name, a hash of it is appended. The example
    shows this hash as "...".

    >>> run_path("ring", 0, None), run_path("Ring / 8", 1, 0.01)
    ('ring/seed_0', 'ring_8.../lr_0.01/seed_1')
    """
    name = re.sub(r"[^a-z0-9-]+", "_", variant.lower())[:60] or "_"
    if name != variant:  # Keeps "a/b" apart from "A b".
        name += f".{hashlib.sha256(variant.encode()).hexdigest()[:6]}"
    return f"{name}/seed_{seed}" if rate is None else f"{name}/lr_{rate}/seed_{seed}"


def index_entry(path: str, outcome: Outcome) -> dict[str, Any]:
    """Returns a run's entry in comparison.json.

    The entry holds the run's folder, its learning rate, and the error message if it diverged.
    """
    return {"folder": path, "learning_rate": outcome.learning_rate, "diverged": outcome.diverged}


def sweep_index(lines: Sequence[rows.Row]) -> dict[str, list[dict[str, Any]]]:
    """Returns comparison.json for a sweep. A variant is named by the overrides that vary."""
    every = [line["overrides"] for line in lines]
    varying = {k for k in set().union(*every) if len({repr(x.get(k, ...)) for x in every}) > 1}
    varying.discard("seed")
    index: dict[str, list[dict[str, Any]]] = {}
    for line in {line["key"]: line for line in lines}.values():
        named = (f"{k}={v}" for k, v in line["overrides"].items() if k in varying)
        entry: dict[str, Any] = {"row": line}
        if "workdir" in line:
            entry = {"folder": line["workdir"], "diverged": line.get("diverged")}
        index.setdefault(", ".join(sorted(named)) or "default", []).append(entry)
    return index


def read(folders: Sequence[storage.Path]) -> dict[str, list[Outcome]]:
    """Reads the configs and metrics of all runs in `folders` and their subfolders.

    A folder may be the workdir of one run, of `jaxdec.compare` or of a sweep. Runs that differ
    only in their seed form a group. The result holds the groups, keyed by their name in the
    comparison or by the folder of their first run.
    """
    found = list(dict.fromkeys(each for folder in folders for each in _find(folder)))
    studies = [folder for folder in found if _is_study(folder)]
    variants = {}
    for folder in studies:
        for name, outcomes in _variants(folder).items():
            variants[f"{folder}: {name}" if len(found) > 1 else name] = outcomes

    groups: list[tuple[Any, dict[str, Outcome]]] = []
    for folder in (each for each in found if each not in studies):
        run = read_run(folder)
        identity = _identity(folder, run.config)
        for other, members in groups:
            if other == identity and all(
                x.config.seed != run.config.seed for x in members.values()
            ):
                members[str(folder)] = run
                break
        else:
            groups.append((identity, {str(folder): run}))
    has_one_parent = len({folder.parent for folder in found}) == 1
    for _, members in groups:
        first, *others = members
        name = first.rpartition("/")[2] if has_one_parent else first
        variants[name + (", …" if others else "")] = list(members.values())
    return variants


def _is_study(folder: storage.Path) -> bool:
    return (folder / INDEX).exists() or bool(rows.read(folder))


def _variants(folder: storage.Path) -> dict[str, list[Outcome]]:
    """Reads the runs of a comparison or a sweep, except those that have not started."""
    index = _read_json(folder / INDEX) or sweep_index(list(rows.read(folder).values()))
    if any("row" in entry for entries in index.values() for entry in entries):
        warn(
            f"{folder} has rows without workdirs, which have no curves and may be wrong; "
            "repeat its command `jaxdec sweep` to see which"
        )
    variants: dict[str, list[Outcome]] = {}
    for name, entries in index.items():
        for entry in entries:
            if "row" in entry:
                variants.setdefault(name, []).append(rows.as_outcome(entry["row"]))
            elif ((run := folder / entry.pop("folder")) / "config.json").exists():
                variants.setdefault(name, []).append(read_run(run, **entry))
    if not variants:
        raise ConfigError(f"{folder} holds no run that has started; train one first")
    return variants


def _find(folder: storage.Path) -> list[storage.Path]:
    def search(path: storage.Path) -> list[storage.Path]:
        if not path.is_dir():
            return []
        if (path / "config.json").exists() or _is_study(path):
            return [path]
        return [each for child in sorted(path.iterdir()) for each in search(child)]

    if not (found := search(folder)):
        raise ConfigError(f"{folder} holds no run; pass the workdir of a run or of jaxdec.compare")
    return found


def read_run(folder: storage.Path, **fields: Any) -> Outcome:
    """Reads the workdir of one run. `fields` are further attributes of the result."""
    config = ConfigDict(workdir.read_config(folder, str(folder)))
    summary = _read_json(folder / "summary.json")
    return Outcome(config, history_of(read_records(folder)), summary, **fields)


def _identity(folder: storage.Path, config: ConfigDict) -> str:
    """Returns a string that is equal for runs that differ only in their seed.

    The config does not describe a loss, optimizer or dataset that the user supplies. The string
    therefore also includes their fingerprints, which the run saved in `folder`.
    """
    recorded = _read_json(folder / fingerprint.FILE)
    parts = [config.to_dict() | {"seed": None}, recorded.get("probes"), recorded.get("data")]
    return json.dumps(parts, sort_keys=True)


def _read_json(path: storage.Path) -> dict[str, Any]:
    try:
        return json.loads(workdir.read_if_exists(path) or "{}")
    except ValueError as error:
        raise ConfigError(f"{path} is damaged ({error}); remove it") from error
