"""Reads configs and metrics from workdirs, without executing code or loading models."""

import collections
import dataclasses
import hashlib
import json
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config.factories import differences
from jaxdec.errors import ConfigError, warn
from jaxdec.identity import record
from jaxdec.identity import saved as fingerprint
from jaxdec.identity.record import Identity
from jaxdec.loop import messages
from jaxdec.loop.reporting import decisions
from jaxdec.loop.reporting.metrics import logged_by_callbacks, read_records
from jaxdec.migration import corrections, fingerprints
from jaxdec.migration import sweeps as migration
from jaxdec.studies import conditions, edits, rows, schedule_changes, training_loss
from jaxdec.studies.outcome import SPLIT, Outcome, comparable_history, restored_step
from jaxdec.studies.sweep_workdirs import actual
from jaxdec.workdir import remedies, workdir

# {"format": 2, "runs": [entry, ...]}, with all runs of the latest `compare` or sweep. An entry has
# "label", "seed", "settings" and "folder", or in place of that a "row" of results.jsonl. It may
# have the user's "tune" and "tune_on", and "diverged" and "outdated", which give the reason.
# A sweep also notes its "files", and for each entry the config's "file" and a digest of the "used"
# code, for `edits`, and the "config" that its workdir must hold, from
# `sweep_workdirs.expected_fields`.
INDEX = remedies.STUDY_INDEX
Entry = dict[str, Any]
_Described = tuple[dict[str, Any], dict[str, Any]]  # A run's config and fingerprint.


def run_path(variant: str, seed: int, rate: float | None, condition: str | None = None) -> str:
    """Returns the folder of a run, relative to the workdir of its comparison.

    If a name has to be changed to make a folder name, a hash of it is appended. The example
    shows this hash as "...".

    >>> run_path("ring", 0, None), run_path("Ring / 8", 1, 0.01)
    ('ring/seed_0', 'ring_8.../lr_0.01/seed_1')
    """
    name = "/".join(_folder_name(x) for x in (variant, condition) if x is not None)
    return f"{name}/seed_{seed}" if rate is None else f"{name}/lr_{rate}/seed_{seed}"


def _folder_name(text: str) -> str:
    name = re.sub(r"[^a-z0-9-]+", "_", text.lower())[:60] or "_"
    if name != text:  # Keeps "a/b" apart from "A b".
        name += f".{hashlib.sha256(text.encode()).hexdigest()[:6]}"
    return name


def write_index(folder: storage.Path, entries: Sequence[Entry], **others: Any) -> None:
    """Lists the runs of a comparison or a sweep in its folder."""
    workdir.write_json(folder / INDEX, {"format": 2, "runs": entries, **others})


def sweep_entries(
    lines: Sequence[rows.Row], configs: Sequence[Mapping[str, Any]], options: Sequence[Entry]
) -> list[Entry]:
    """Returns the entries of a sweep's runs.

    Each run has a row, a config by dotted name, and those of "label", "tune" and "tune_on" that
    `add` has got for it.
    """
    every = [
        (config["algorithm.name"], json.loads(json.dumps(line["overrides"])))
        for line, config in zip(lines, configs, strict=True)
    ]
    unlabelled = [i for i, given in enumerate(options) if "label" not in given]
    tune = {field for i in unlabelled for field in options[i].get("tune", ())}
    defaults = iter(conditions.default_labels([every[i] for i in unlabelled], tune))
    fields = [
        x for x in conditions.varying_fields(overrides for _, overrides in every) if x != "seed"
    ]
    entries = []
    for line, config, given, (_, own) in zip(lines, configs, options, every, strict=True):
        settings = {x: config.get(x, own.get(x)) for x in (*fields, SPLIT)}
        label = given["label"] if "label" in given else next(defaults)
        entry = given | {"label": label, "seed": config["seed"]}
        entry["settings"] = {name: x for name, x in settings.items() if x is not None}
        entries.append(
            entry | ({"folder": line["workdir"]} if "workdir" in line else {"row": line})
        )
    return entries


def as_listed(entry: Entry, run: Outcome | None = None) -> Outcome:
    """Returns a run with what its entry says about the study. By default, it has not begun."""
    run = run or Outcome(ConfigDict({"seed": entry["seed"]}), {}, {})
    return dataclasses.replace(
        run,
        settings=entry["settings"],
        diverged=run.diverged or (None if run.summary else entry.get("diverged")),
        only_tunes=SPLIT in entry["settings"],
        tune=entry.get("tune", ()),
        tune_on=entry.get("tune_on"),
        registered=conditions.registered_groups(entry.get("config") or run.config),
    )


def outcomes(folder: storage.Path, entries: Sequence[Entry]) -> dict[str, list[Outcome]]:
    """Reads the runs of an index by their labels. An outdated run counts as not begun."""
    found: dict[str, list[Outcome]] = {}
    for entry in entries:
        run = None
        if "row" in entry:
            run = rows.as_outcome(entry["row"])
        elif not entry.get(rows.OUTDATED) and workdir.has_begun(folder / entry["folder"]):
            run = read_run(folder / entry["folder"])
        found.setdefault(entry["label"], []).append(as_listed(entry, run))
    return found


def uncorrected_workdirs(folder: storage.Path, entries: Iterable[Entry]) -> dict[str, set[str]]:
    """Returns the relative workdirs from before a correction, with those that concern their row."""
    seeds = collections.defaultdict(list)
    for entry in (x for x in entries if "row" not in x):
        seeds[entry["label"], repr(entry["settings"])].append(entry["folder"])
    return {k: x for row in seeds.values() for k, x in corrections.outdated(folder, row).items()}


def mark_edited_runs(folder: storage.Path) -> dict[str, list[Outcome]]:
    """Reads the runs of a study, and marks the labels of those whose code was edited."""
    index = read_index(folder)
    old = uncorrected_workdirs(folder, index["runs"])
    found = outcomes(folder, [_checked(folder, entry, old) for entry in index["runs"]])
    edited = edits.Edits(index.get("files", {}))
    if not edited.paths:
        return found
    runs, outdated = {label: iter(each) for label, each in found.items()}, {}
    for entry in index["runs"]:
        label, config = entry["label"], next(runs[entry["label"]]).config
        if "task" in config and edited.affect(config, entry["file"], entry["used"]):
            outdated[label] = f"{label} (outdated)"
    effect = f"{', '.join(outdated)} may be outdated" if outdated else "it may list other runs now"
    warn(
        f"{edited.paths[0]} has changed since the sweep in {folder} ran, so {effect}; repeat its "
        "command `jaxdec sweep`"
    )
    return {outdated.get(label, label): each for label, each in found.items()}


def _checked(folder: storage.Path, entry: Entry, old: Collection[str]) -> Entry:
    """Marks an entry as outdated if its workdir is `old`, or holds another run than is listed."""
    if entry.get("folder") in old:
        warn(
            f"{folder / entry['folder']} is outdated and counts as unfinished, because it began "
            "before jaxdec corrected its steps or scores; repeat the study's command"
        )
        return entry | {rows.OUTDATED: "it began before a correction"}
    if "config" not in entry or entry[rows.OUTDATED]:
        return entry
    path = folder / entry["folder"]
    if workdir.has_begun(path) and (found := differences(actual(path), entry["config"])):
        warn(
            f"{path} counts as unfinished, because it holds another run than the sweep lists, with "
            f"{'; '.join(found)}; move it away, or repeat the command `jaxdec sweep`"
        )
        return entry | {rows.OUTDATED: "it holds another run"}
    return entry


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

    groups: list[tuple[_Described, dict[str, Outcome]]] = []
    for folder in (each for each in found if each not in studies):
        run = read_run(folder)
        config = run.config.to_dict() | {
            "seed": None,
            corrections.FILE: corrections.followed(folder),
        }
        identity = config, _read_json(folder / fingerprint.FILE)
        for other, members in groups:
            if _differ_only_in_seed(other, identity) and all(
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


def read_index(folder: storage.Path) -> dict[str, Any]:
    """Returns the `INDEX` of a comparison or a sweep."""
    lines = list(rows.read(folder).values())
    return migration.upgraded(_read_json(folder / INDEX), folder, lines, sweep_entries)


def _variants(folder: storage.Path) -> dict[str, list[Outcome]]:
    """Reads the runs of a comparison or a sweep."""
    entries = read_index(folder)["runs"]
    if any("row" in entry for entry in entries):
        warn(
            f"{folder} has rows without workdirs, which have no curves and may be wrong; "
            "repeat its command `jaxdec sweep` to train them again"
        )
    if reasons := [entry[rows.OUTDATED] for entry in entries if entry.get(rows.OUTDATED)]:
        warn(
            f"{len(reasons)} runs of {folder} count as unfinished, because {reasons[0]}; repeat "
            "its command `jaxdec sweep`"
        )
    variants = mark_edited_runs(folder)
    if not any("steps" in run.config or run.diverged for x in variants.values() for run in x):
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


def read_run(folder: storage.Path) -> Outcome:
    """Reads the workdir of one run."""
    config = ConfigDict(workdir.read_config(folder, str(folder)))
    summary = _read_json(folder / "summary.json")
    error = None if summary else workdir.read_if_exists(folder / workdir.DIVERGED)
    records = [] if error else read_records(folder)
    return Outcome(
        config,
        comparable_history(records),
        summary and summary | training_loss.read(folder),
        {x: config[x] for x in [SPLIT] if config[x] is not None},
        error.decode() if error else None,
        messages=_read_json(folder / messages.FILE),
        logged=set(logged_by_callbacks(records)),
        decisions=decisions.read(folder) if summary else decisions.Decisions(),
        restored_step=restored_step(records),
        schedule_changes=schedule_changes.find(config, folder),
    )


def _differ_only_in_seed(first: _Described, second: _Described) -> bool:
    """Returns whether two runs have the same config, and no known difference in code or data."""
    (config, saved), (other_config, other_saved) = first, second
    if config != other_config or fingerprints.have_other_code(saved, other_saved):
        return False
    # A seed may change the graphs and the weights. Another version excuses no change of code.
    ignored: dict[str, Any] = {"graphs": None, "environment": None, "source": {}}
    found = record.differences(*(Identity.from_json(x | ignored) for x in (saved, other_saved)))
    return not any(x.is_known and x.part not in ("weights", "frozen") for x in found)


def _read_json(path: storage.Path) -> dict[str, Any]:
    try:
        return json.loads(workdir.read_if_exists(path) or "{}")
    except ValueError as error:
        raise ConfigError(f"{path} is damaged ({error}); remove it") from error
