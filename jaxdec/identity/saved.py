"""Keeps a run's identity in its workdir, and decides whether that run may be continued or returned.

A stale result would go into a paper, and a false refusal would end an unattended job. So a finished
run's training is reused only if it is known to be the same, and an unfinished one is refused only
if its training is known to differ.
"""

import dataclasses
import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from ml_collections import ConfigDict

from jaxdec import storage
from jaxdec.config.settings import Settings
from jaxdec.distributed import job_file
from jaxdec.errors import CheckpointError, ConfigError, first_few, flag, print_warning, setting
from jaxdec.identity import own_modules, package, record
from jaxdec.identity.own_modules import Code
from jaxdec.identity.record import Difference, Identity
from jaxdec.migration import corrections, fingerprints
from jaxdec.models.adapters.flax_linen import LinenAdapter
from jaxdec.run.run import Run
from jaxdec.storage import retried
from jaxdec.workdir import per_node, remedies, workdir
from jaxdec.workdir.checkpoint import is_saved

# It holds an `Identity`, the nodes' "labels", whether the model is a "linen" module, and the "job"
# that trained last.
FILE = "fingerprint.json"

_SHOWN = 3  # The most differences that a message lists.
_ENDS_RUN = ("training", "frozen")
_NOTHING_FOUND = "the run is used, because no change of its training was found"


class _WorkdirCopies(Protocol):
    """The part of a `Store` that deals with the copies of a workdir."""

    @property
    def is_owner(self) -> bool: ...
    def on_each_disk(self, f: Callable[[], Any], error: type[Exception]) -> Any: ...


class Finished(NamedTuple):
    """The records of a finished run and of a call with the same training.

    Attributes:
      old: The saved record.
      new: That of the call.
      is_edited: The result of `is_edited`.
      goes_on: Whether the call belongs to a job or a study that has to go on, and therefore accepts
        what it cannot compare.
      run: The call's run.
    """

    old: Identity
    new: Identity
    is_edited: bool
    goes_on: bool
    run: Run

    def of_scoring(self, old: Identity) -> list[Difference]:
        """Returns how the call's scoring differs from that of a record."""
        found = (x for x in record.differences(old, self.new) if x.part in record.SCORING)
        kept = [x for x in found if x.is_known or x.is_seen or not self.goes_on]
        return kept + _corrected(self.run, old, is_finished=True)


def _corrected(run: Run, old: Identity, *, is_finished: bool) -> list[Difference]:
    """Returns a difference if a saved run has metrics that jaxdec now computes in another way."""
    curves = corrections.curves(run, old.rules, is_finished=is_finished)
    text = "how jaxdec computes the metrics (see the changelog)"
    return [Difference("evaluation", text, curves=curves)] if curves else []


def check_finished(run: Run, folder: storage.Path, store: _WorkdirCopies) -> Finished | None:
    """Checks that `folder` holds the finished training of `run`. All processes call this.

    Returns:
      The two records, or None if they are not compared.

    Raises:
      ConfigError: It holds other training, or that cannot be known.
      CheckpointError: fingerprint.json cannot be read.
    """
    if not run.settings.check_workdir:
        return None
    saved, _ = _read(run, folder, store)
    edited = bool(store.on_each_disk(lambda: is_edited(run.config, folder) or None, ConfigError))
    if not (saved or edited or record.is_needed(run)):
        return None
    compare = _comparison(run, folder, saved, store, is_finished=True)

    def decide() -> tuple[dict[str, Any], dict[str, Any], bool]:
        old, new, found = compare()
        found = [x for x in found if x.part not in record.SCORING]
        refuse(folder, [x for x in found if x.is_known])
        if edited and not (old.reader and old.reader == new.reader):
            found.append(Difference("training", "code (it was edited)", is_known=False))
        is_ongoing = run.is_ongoing and not any(x.is_seen for x in found)
        goes_on = (is_ongoing or job_file.is_restart_of(saved.get("job"))) and not edited
        if found and not goes_on:
            raise ConfigError(
                f"{flag('workdir')}={folder} holds a finished run that may be another experiment; "
                f"jaxdec cannot compare the {listed(found)}; use another {flag('workdir')} to "
                f"train, and jaxdec.load or {setting('check_workdir')}=False to get the saved "
                "result"
            )
        if found:
            print_warning(f"{folder} is reused, although jaxdec cannot compare the {listed(found)}")
        package.tell_edit(old.package, _NOTHING_FOUND)
        return vars(old), vars(new), goes_on

    old, new, goes_on = run.processes.on_first(decide, ConfigError)
    return Finished(Identity.from_json(old), Identity.from_json(new), edited, goes_on, run)


def is_edited(config: ConfigDict, folder: storage.Path) -> bool:
    """Returns whether a workdir's run has another config file, or in a sweep other modules."""
    saved = Identity.from_json(workdir.read_or_empty(folder / FILE))
    is_of_sweep = own_modules.USED in saved.source and (folder / own_modules.FILE).exists()
    if is_of_sweep and saved.source[own_modules.USED] != Code().of_config(config):
        return True
    return workdir.has_other_source(folder, config)


def check_unfinished(
    run: Run, folder: storage.Path, store: _WorkdirCopies
) -> tuple[str | None, bool]:
    """Checks that `run` may continue what `folder` holds. All processes call this.

    Returns:
      The content for `write`, and whether the run now scores its models in another way.

    Raises:
      ConfigError: The training differs from the one that wrote the checkpoints.
      CheckpointError: fingerprint.json cannot be read.
    """
    saved, has_checkpoint = _read(run, folder, store)
    is_compared = has_checkpoint and (saved or record.is_needed(run))
    compare = _comparison(run, folder, saved if is_compared else None, store)

    def decide() -> tuple[str, bool]:
        old, new, found = compare()
        known = [x for x in found if x.is_known]
        if run.settings.check_workdir:
            refuse(folder, [x for x in known if x.part in _ENDS_RUN])
            if known:
                print_warning(f"{folder} continues from its checkpoint; changed: {listed(known)}")
            if unknown := [x for x in found if not x.is_known]:
                print_warning(
                    f"{folder} continues, although jaxdec cannot compare the {listed(unknown)}"
                )
            package.tell_edit(old.package, _NOTHING_FOUND)
        if any(x.part in ("weights", "frozen") for x in known):
            new = new.with_weights_of(old)  # The checkpoint comes from those.
        is_linen = isinstance(run.program.model.adapter, LinenAdapter)
        labels = run.data.labels if record.is_needed(run) else ()
        notes = {"labels": labels, "linen": is_linen, "job": job_file.attempt()}
        content = json.dumps(dataclasses.asdict(new) | notes)
        changed = known + _corrected(run, old, is_finished=False)
        return content, any(name.startswith("eval/") for x in changed for name in x.curves)

    return run.processes.on_first(decide, ConfigError)


def check_graphs(settings: Settings, folder: storage.Path) -> None:
    """Refuses a workdir whose run had other graphs. Unlike the other checks, it needs no model."""
    old = Identity.from_json(workdir.read_or_empty(folder / FILE))
    if settings.check_workdir:
        new = dataclasses.replace(old, nodes=settings.nodes, graphs=record.graphs_of(settings))
        refuse(folder, [x for x in record.differences(old, new) if x.is_known])
        package.tell_edit(old.package, "only a command that builds the run checks its training")


def write(folder: storage.Path, content: str | None) -> None:
    """Writes fingerprint.json, unless `content` is None."""
    if content is not None and workdir.read_if_exists(folder / FILE) != content.encode():
        workdir.write_whole(folder / FILE, content)


def _comparison(
    run: Run,
    folder: storage.Path,
    saved: dict[str, Any] | None,
    store: _WorkdirCopies,
    *,
    is_finished: bool = False,
) -> Callable[[], tuple[Identity, Identity, list[Difference]]]:
    """Describes the run on all processes, and returns a function with which the first compares it.

    That function returns the saved record, the run's own, and their differences.
    """
    has_many_disks = run.processes.any(store.is_owner and not run.processes.is_first)
    new = record.run_identity(run, Identity.from_json(saved or {}), is_finished=is_finished)

    def compare() -> tuple[Identity, Identity, list[Difference]]:
        if saved is None:
            return new, new, []
        old = Identity.from_json(fingerprints.upgraded(saved, vars(new), run, folder))
        return old, new, record.differences(old, new, may_swap=has_many_disks)

    return compare


def _read(run: Run, folder: storage.Path, store: _WorkdirCopies) -> tuple[dict[str, Any], bool]:
    """Returns the content of fingerprint.json, if any, and whether a disk has a checkpoint.

    Of several disks, it reads the copy beside the newest checkpoint. All processes call this.
    """
    own: list[_WorkdirCopy] = []
    store.on_each_disk(lambda: own.append(_copy_in(folder)), CheckpointError)
    everyone = map(json.loads, run.processes.gather(json.dumps(own)))
    copies = [_WorkdirCopy(*each) for found in everyone for each in found]

    def choose() -> tuple[dict[str, Any], bool]:
        newest = max(copies, key=lambda x: (x.content is not None, x.is_saved, x.newest))
        try:
            saved = {} if newest.content is None else dict(json.loads(newest.content))
        except (TypeError, ValueError) as error:
            raise CheckpointError(f"{folder / FILE} is damaged ({error}); remove it") from error
        return saved, any(each.is_saved for each in copies)

    return run.processes.on_first(choose, CheckpointError)


class _WorkdirCopy(NamedTuple):
    """What one disk holds of a workdir."""

    content: str | None  # The text of fingerprint.json.
    is_saved: bool
    newest: list[int]  # The generation and step of the newest checkpoint of a single node.


def _copy_in(folder: storage.Path) -> _WorkdirCopy:
    content = workdir.read_if_exists(folder / FILE)
    parts = retried(f"listing {folder}", lambda: per_node.list_parts(folder))
    newest = max(([x.manifest.generation, x.step] for x in parts if x.is_finished), default=[])
    text = None if content is None else content.decode(errors="replace")
    return _WorkdirCopy(text, is_saved(folder), newest)


def refuse(folder: storage.Path, changes: Sequence[Difference]) -> None:
    """Raises a `ConfigError` if there are any changes."""
    if changes:
        source = remedies.to_restore(folder)
        raise ConfigError(
            f"{flag('workdir')}={folder} holds another experiment; changed: {listed(changes)}; use "
            f"another {flag('workdir')}, which can start from {setting('restore')}={source}, or "
            f"jaxdec.load to read the saved run, or {setting('check_workdir')}=False to use it "
            "despite these changes"
        )


def listed(differences: Sequence[Difference]) -> str:
    """Returns the first differences as text."""
    return first_few(list(dict.fromkeys(x.text for x in differences)), _SHOWN)
