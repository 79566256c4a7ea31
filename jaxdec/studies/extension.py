"""Lets each run of a study continue from its counterpart in the study that `restore` names."""

from collections.abc import Collection, Iterator, Sequence
from typing import Any

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config import serialization
from jaxdec.config.saved_fields import by_dotted_name
from jaxdec.errors import ConfigError, first_few, flag, setting, warn
from jaxdec.studies import conditions, repeats, workdirs
from jaxdec.studies.outcome import SPLIT
from jaxdec.workdir import workdir
from jaxdec.workdir.checkpoint import is_saved

Fields = dict[str, Any]
_EXTENDED = {"steps", "restore"}  # They differ between a run and its counterpart.


class Source:
    """What `restore` names, which may be a study, or a step of all its runs.

    Args:
      restore: The value of `restore`.
      own: The workdir of the study that restores it, or None.

    Attributes:
      is_study: Whether it is a study. That may have been deleted since the own runs began.
    """

    def __init__(self, restore: storage.PathLike, own: storage.Path | None):
        self._folder, step = workdir.split_path(storage.path(restore, "restore"))
        self._suffix = "" if step is None else f"/checkpoints/{step}"
        began = [(entry, x) for entry, x in _runs(own) if self._holds(x["restore"])]
        self._runs = [(entry, x, x["restore"]) for entry, x in began]
        self._runs += [
            (entry, x, f"{self._folder / entry['folder']}{self._suffix}")
            for entry, x in _runs(self._folder)
            if is_saved(path := self._folder / entry["folder"])
            and (workdir.read_summary(path) or not (path / workdir.DIVERGED).exists())
        ]
        self.is_study = bool(began) or (self._folder / workdirs.INDEX).exists()
        if self.is_study and own and storage.absolute(own) == storage.absolute(self._folder):
            raise ConfigError(
                f"{setting('restore')}={restore} is this study; use another {flag('workdir')}"
            )

    def at(self, path: str) -> str | None:
        """Returns `restore` for the run of `compare` that has this relative workdir, or None."""
        found = (x for entry, _, x in self._runs if repeats.original(entry["folder"]) == path)
        return next(found, None)

    def like(self, fields: Fields, varying: Sequence[str]) -> str | None:
        """Returns `restore` for the run of a sweep, or None.

        `fields` has its config by dotted name, and its label and arguments. The counterpart agrees
        with it in the seed, the algorithm, and all fields that either sweep varies.

        Raises:
          ConfigError: Several runs do.
        """
        names = {"seed", "algorithm.name", SPLIT, *varying}.union(
            *(entry["settings"] for entry, _, _ in self._runs)
        )
        found = {
            restore: (entry["label"] == fields.get("label"), x["steps"])
            for entry, x, restore in reversed(self._runs)
            if all(x.get(k, entry["settings"].get(k)) == fields.get(k) for k in names - _EXTENDED)
        }
        began = [x["restore"] for _, x, _ in self._runs if x["restore"] in found]
        best = began[:1] or [x for x in found if found[x] == max(found.values())]
        if len(best) > 1:
            raise ConfigError(
                f"{setting('restore')}={self._folder} has several runs that one run could "
                f"continue, such as {best[0]} and {best[1]}; give it the label of one"
            )
        return next(iter(best), None)

    def check(self, restores: Collection[str | None]) -> None:
        """Refuses a study none of whose runs, which have these `restores`, has a counterpart."""
        if not any(restores):
            raise ConfigError(
                f"{setting('restore')}={self._folder} is a study without a checkpoint for any of "
                "these runs; keep its methods, conditions, seeds and rates, and change only the "
                "steps"
            )

    def _holds(self, restore: str | None) -> bool:
        """Returns whether `restore` names a run of this study that has not been repeated."""
        run = str(workdir.split_path(storage.path(restore))[0]) if restore else ""
        path = run.removeprefix(f"{self._folder}/")
        return path != run and repeats.current(self._folder, path) == path


def for_sweep(
    runs: Sequence[tuple[Fields, ConfigDict]], folder: storage.Path
) -> list[tuple[Fields, ConfigDict]]:
    """Returns a sweep's overrides and configs, in which `restore` names a run, not a study."""
    found = list(runs)
    varying = conditions.varying_fields(overrides for overrides, _ in runs)
    varying = [x for x in varying if x not in ("label", "tune", "tune_on")]
    for restore in {config.restore for _, config in runs} - {None}:
        if not (source := Source(restore, folder)).is_study:
            continue
        members = [i for i, (_, config) in enumerate(runs) if config.restore == restore]
        for i in members:
            overrides, config = runs[i][0], runs[i][1].copy_and_resolve_references()
            fields = {**overrides, **by_dotted_name(serialization.fields_of(config))}
            config.restore = source.like(fields, varying)
            found[i] = overrides, config
        source.check([found[i][1].restore for i in members])
    return found


def warn_of_new(paths: Sequence[str]) -> None:
    """Names the runs of an extended study that continue no other."""
    if paths:
        warn(
            f"{len(paths)} runs begin at step 0, because the study in restore has no counterpart "
            f"for them, or one that diverged: {first_few(paths, 3)}"
        )


def _runs(study: storage.Path | None) -> Iterator[tuple[workdirs.Entry, Fields]]:
    """Yields the entry and the config by dotted name of each current run that has begun."""
    if study is None or not (study / workdirs.INDEX).exists():
        return
    for entry in workdirs.read_index(study)["runs"]:
        if "folder" in entry and workdir.has_begun(path := study / entry["folder"]):
            yield entry, by_dotted_name(workdir.read_config(path, str(path)))
