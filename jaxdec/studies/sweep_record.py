"""Keeps a sweep's results.jsonl and index, and decides which runs train first."""

import collections
import hashlib
import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config import ignored, serialization
from jaxdec.config.saved_fields import by_dotted_name
from jaxdec.console import screen
from jaxdec.errors import warn
from jaxdec.identity import saved
from jaxdec.identity.own_modules import Code
from jaxdec.studies import conditions, edits, repeats, rows, sweep_workdirs, tuning, workdirs
from jaxdec.studies.comparison import Comparison
from jaxdec.studies.outcome import RATE
from jaxdec.studies.sweep_runs import SweepRun
from jaxdec.workdir.workdir import has_begun, has_ended, read_summary

# Yields those of the given runs that end, with complete rows.
Endings = Callable[[list[SweepRun]], Iterable[Iterable[SweepRun]]]


class Added(NamedTuple):
    """A run of a sweep."""

    options: workdirs.Entry  # Its label, and how that is tuned.
    overrides: Mapping[str, Any]
    config: ConfigDict


class SweepRecord:
    """The runs of a sweep by their `key`, with the rows that its folder holds.

    Args:
      runs: The runs that the command lists.
      folder: The folder for results.jsonl and the runs' workdirs.
      code: The user's modules.
      file: The config file that lists the runs, whose later edits `jaxdec compare` reports.
      by_label: Completes the entries of the index, given the runs' configs.
    """

    def __init__(
        self,
        runs: Sequence[Added],
        folder: storage.Path,
        code: Code,
        file: str | None,
        by_label: Callable[[Sequence[workdirs.Entry], Sequence[ConfigDict]], list[workdirs.Entry]],
    ):
        self._folder, self._notes = folder, edits.Notes(code, file)
        listed = [run.config for run in runs]
        self._keys = keys = [key(config, code) for config in listed]
        as_begun = repeats.as_begun(folder, warns=True)
        configs = dict(zip(keys, map(as_begun, listed), strict=True))
        paths, edited = sweep_workdirs.existing_workdirs(configs, folder, code)
        self._fields = {own: sweep_workdirs.expected_fields(x, code) for own, x in configs.items()}
        self._done = _saved_rows(folder, paths)
        self._requests: dict[str, SweepRun] = {}
        for own, (options, overrides, config) in zip(keys, runs, strict=True):
            if own not in paths:
                ignored.check(config, listed)
            path = paths.get(own) or repeats.current(folder, _path(overrides, own))
            row = {"key": own, "overrides": overrides, "workdir": path}
            row |= {"label": options["label"]} if options.get("label") else {}
            request = SweepRun(as_begun(config), row, code, edited=edited.get(own, ()))
            self._requests.setdefault(own, request)
        self._rows = {own: request.row for own, request in self._requests.items()}
        # Why a row does not count, and the modules that have changed since a workdir's run began.
        self._outdated = self._unconfirmed(configs, paths)
        self._changed: dict[str, Sequence[str]] = {}

        fields = [by_dotted_name(json.loads(config.to_json())) for config in listed]
        options_of_runs = [run.options for run in runs]
        entries = workdirs.sweep_entries([self._rows[x] for x in keys], fields, options_of_runs)
        self._entries = {
            (entry["label"], own): entry | self._notes.of_run(config)
            for own, config, entry in zip(keys, listed, by_label(entries, listed), strict=True)
        }

    def complete(
        self, endings: Endings, *, tells_selection: bool
    ) -> tuple[list[rows.Row], set[str]]:
        """Saves the rows that `endings` yields, first of the runs that tune, then of the winners.

        Returns a row for every run, and the keys of those that the tuning has not selected.
        """
        folder, requests = self._folder, self._requests
        folder.mkdir(parents=True, exist_ok=True)
        instead = self._leave_old_workdirs()
        self._write()
        scored, waiting = _roles(self._entries)
        waiting = {own for own in waiting if not read_summary(self._workdir(own))}
        due = [self._workdir(own) for own in requests if own not in waiting]
        due += filter(has_begun, map(self._workdir, waiting))
        if not all(map(has_begun, due)):
            repeats.tell(folder, instead)
        is_ongoing = not all(map(has_ended, due))
        for own, request in requests.items():
            request.is_scored, request.is_ongoing = own in scored, is_ongoing
        self._finish([x for own, x in requests.items() if own not in waiting], endings)
        selected = waiting and waiting & _reported(folder, self._entries)
        if waiting and tells_selection:
            message = f"the best settings select {len(selected)} of {len(waiting)} further runs"
            screen().print(message)
        self._finish([x for own, x in requests.items() if own in selected], endings)
        self._warn_of_changes()
        return [self._rows[own] for own in self._keys], waiting - selected

    def _workdir(self, key: str) -> storage.Path:
        return self._folder / self._rows[key]["workdir"]

    def _leave_old_workdirs(self) -> dict[str, str]:
        """Applies and returns `repeats.current`, with the corrections that each row has noted."""
        folder = self._folder
        uncorrected = workdirs.uncorrected_workdirs(folder, self._entries.values())
        instead = {
            path: repeats.current(folder, path, uncorrected.get(path, ()))
            for path in sweep_workdirs.every(folder)
        }
        for row in self._rows.values():
            row["workdir"] = instead.get(row["workdir"], row["workdir"])
        return instead

    def _unconfirmed(
        self, configs: Mapping[str, ConfigDict], paths: Mapping[str, str]
    ) -> dict[str, str]:
        """Returns why each saved row is outdated until its run has been checked."""
        done, keys = self._done.keys(), self._keys
        found = dict.fromkeys(done - keys, "the latest command did not list this run")
        found |= dict.fromkeys(done & keys, "the latest command has not confirmed this run")
        for own, name in paths.items():
            if configs[own].check_workdir and saved.is_edited(configs[own], self._folder / name):
                found[own] = "it was last scored with other code"
        return found

    def _finish(self, requests: list[SweepRun], endings: Endings) -> None:
        for ended in endings(requests) if requests else ():
            for request in ended:
                self._add(request)
            self._write()
        # These workdirs have now been checked, and may differ in what a resumed run can change.
        for own in (request.row["key"] for request in requests):
            if has_begun(workdir := self._workdir(own)):
                self._fields[own] = sweep_workdirs.actual(workdir)
        self._write()

    def _add(self, request: SweepRun) -> None:
        own, path, done = request.row["key"], request.row["workdir"], self._done
        for former in [k for k, x in done.items() if k != own and x.get("workdir") == path]:
            del done[former]  # The run has taken its workdir over.
        if own in done and done[own].get("workdir") != path:  # The earlier result stays listed.
            aside = f"{own}-{len(done)}"
            done[aside] = done[own] | {"key": aside}
            self._outdated[aside] = "its run was repeated"
        done[own] = self._rows[own] = request.row
        self._outdated.pop(own, None)
        if request.changed:
            self._changed[path] = request.changed
            self._outdated[own] = f"the code of {', '.join(request.changed)} has changed"

    def _write(self) -> None:
        done, outdated = self._done, self._outdated
        marked = {k: x | {rows.OUTDATED: outdated[k]} for k, x in done.items() if k in outdated}
        if done:
            rows.write(self._folder, (done | marked).values())
        for (_, own), entry in self._entries.items():
            entry["config"], entry["diverged"] = self._fields[own], self._rows[own].get("diverged")
            entry["folder"], entry[rows.OUTDATED] = self._rows[own]["workdir"], outdated.get(own)
        workdirs.write_index(self._folder, list(self._entries.values()), files=self._notes.files())

    def _warn_of_changes(self) -> None:
        if changed := self._changed:
            modules = ", ".join(sorted(set().union(*changed.values())))
            warn(
                f"the code of {modules} has changed since {len(changed)} of the runs began, such "
                f"as {self._folder / min(changed)}, so they count as unfinished; move their "
                "workdirs away to train them again, or set config.check_workdir=False to keep them"
            )


def key(config: ConfigDict, code: Code | None = None) -> str:
    """Returns the hash that names a run in results.jsonl, also after an upgrade.

    With `code`, it also covers what the run uses of the modules that its config file imports.
    """
    fields = serialization.identity(config)
    if code and code.modules(config):
        fields["task"]["modules"] = code.of_config(config)
    fields.pop("check_workdir", None)  # These two may change when a run is resumed.
    fields["data"].pop("workers", None)
    if config.lift == "auto":
        del fields["lift"]
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()[:16]


def _saved_rows(folder: storage.Path, paths: Mapping[str, str]) -> dict[str, rows.Row]:
    """Returns the rows of results.jsonl by today's keys, whose workdirs are in `paths`."""
    owners, found = {path: own for own, path in paths.items()}, {}
    for row in rows.read(folder).values():
        row.pop(rows.OUTDATED, None)
        row["key"] = owners.get(row.get("workdir", ""), row["key"])  # A row follows its workdir.
        found[row["key"]] = row
    return found


def _roles(entries: Mapping[tuple[str, str], workdirs.Entry]) -> tuple[set[str], set[str]]:
    """Returns the keys of the runs that tune without validation, and of those that wait for it."""
    runs = {place: workdirs.as_listed(entry) for place, entry in entries.items()}
    keys = {id(run): own for (_, own), run in runs.items()}
    by_label = collections.defaultdict(list)
    for (label, _), run in runs.items():
        by_label[label].append(run)
    scored, at_once = set(), set()
    for group in (group for each in by_label.values() for group in tuning.groups(each)):
        deciding = [run for run in group if run.only_tunes]
        first = deciding if conditions.varying_fields(run.settings for run in deciding) else group
        at_once |= {keys[id(run)] for run in first}
        if not deciding and RATE in conditions.varying_fields(run.settings for run in group):
            scored |= {keys[id(run)] for run in group}
    return scored, {own for _, own in entries} - at_once


def _reported(folder: storage.Path, entries: Mapping[tuple[str, str], workdirs.Entry]) -> set[str]:
    """Returns the keys of the runs that the table shows, as far as the tuning has decided."""
    study = Comparison(workdirs.outcomes(folder, list(entries.values())))
    shown = {id(run) for runs in study.outcomes.values() for run in runs}
    runs = {label: iter(each) for label, each in study.runs.items()}
    return {own for label, own in entries if id(next(runs[label])) in shown}


def _path(overrides: Mapping[str, Any], key: str) -> str:
    """Returns a run's workdir, relative to that of its sweep.

    >>> _path({"topology.name": "ring", "seed": 1}, "0123456789abcdef")
    'runs/topology_ring-seed_1-01234567'
    """
    named = "-".join(f"{_short(field)}_{value}" for field, value in overrides.items())
    return "runs/" + f"{re.sub(r'[^A-Za-z0-9.-]+', '_', named)[:100]}-{key[:8]}".lstrip("-")


def _short(field: str) -> str:
    return field.removesuffix(".name").rpartition(".")[2]
