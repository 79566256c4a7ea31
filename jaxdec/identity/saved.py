"""Keeps a run's identity in its workdir, and decides whether that run may be continued or returned.

A stale result would go into a paper, and a false refusal would end an unattended job. So a finished
run is returned only if it is known to be the same, and an unfinished one is refused only if its
training or data are known to differ.
"""

import dataclasses
import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from jaxdec import storage
from jaxdec.config.settings import Settings
from jaxdec.distributed import job_file
from jaxdec.errors import CheckpointError, ConfigError, first_few, print_warning
from jaxdec.identity import record
from jaxdec.identity.own_modules import Code
from jaxdec.identity.record import Difference, Identity
from jaxdec.migration import runs as migration
from jaxdec.models.adapters.flax_linen import LinenAdapter
from jaxdec.run.run import Run
from jaxdec.storage import retried
from jaxdec.workdir import per_node, workdir
from jaxdec.workdir.checkpoint import is_saved

# It holds an `Identity`, the nodes' "labels", whether the model is a "linen" module, and the "job"
# that trained last.
FILE = "fingerprint.json"

_SHOWN = 3  # The most differences that a message lists.
_ENDS_RUN = ("training", "frozen", "test data")
_CHANGES_SCORES = ("test data", "evaluation")


class _WorkdirCopies(Protocol):
    """The part of a `Store` that deals with the copies of a workdir."""

    @property
    def is_owner(self) -> bool: ...
    def on_each_disk(self, f: Callable[[], Any], error: type[Exception]) -> Any: ...


def check_finished(run: Run, folder: storage.Path, store: _WorkdirCopies) -> None:
    """Checks that the finished run in `folder` is the result of `run`. All processes call this.

    Raises:
      ConfigError: It is not, or that cannot be known.
      CheckpointError: fingerprint.json cannot be read.
    """
    if not (run.settings.check_workdir and record.is_needed(run)):
        return
    saved, _ = _read(run, folder, store)
    compare = _comparison(run, folder, saved, store)

    def decide() -> None:
        _, _, found = compare()
        _refuse(folder, [x for x in found if x.is_known])
        if found and not (run.is_ongoing or job_file.is_restart_of(saved.get("job"))):
            raise ConfigError(
                f"--workdir={folder} holds a finished run that may be another experiment; jaxdec "
                f"cannot compare the {_listed(found)}; use another --workdir to train, and "
                "jaxdec.load or config.check_workdir=False to get the saved result"
            )
        if found:
            print_warning(
                f"{folder} is reused, although jaxdec cannot compare the {_listed(found)}"
            )

    run.processes.on_first(decide, ConfigError)


def check_unfinished(
    run: Run, folder: storage.Path, store: _WorkdirCopies
) -> tuple[str | None, bool]:
    """Checks that `run` may continue what `folder` holds. All processes call this.

    Returns:
      The content for `write`, and whether the run now scores its models in another way.

    Raises:
      ConfigError: The training or the data differ from those that wrote the checkpoints.
      CheckpointError: fingerprint.json cannot be read.
    """
    if not record.is_needed(run):
        return None, False
    saved, has_checkpoint = _read(run, folder, store)
    compare = _comparison(run, folder, saved if has_checkpoint else None, store)

    def decide() -> tuple[str, bool]:
        old, new, found = compare()
        known = [x for x in found if x.is_known]
        if run.settings.check_workdir:
            _refuse(folder, [x for x in known if x.part in _ENDS_RUN])
            if known:
                print_warning(f"{folder} continues from its checkpoint; changed: {_listed(known)}")
            if unknown := [x for x in found if not x.is_known]:
                print_warning(
                    f"{folder} continues, although jaxdec cannot compare the {_listed(unknown)}"
                )
        if any(x.part in ("weights", "frozen") for x in known):
            new = new.with_weights_of(old)  # The checkpoint comes from those.
        is_linen = isinstance(run.program.model.adapter, LinenAdapter)
        notes = {"labels": run.data.labels, "linen": is_linen, "job": job_file.attempt()}
        content = json.dumps(dataclasses.asdict(new) | notes)
        return content, any(x.part in _CHANGES_SCORES for x in known)

    return run.processes.on_first(decide, ConfigError)


def check_graphs(settings: Settings, folder: storage.Path) -> None:
    """Refuses a workdir whose run had other graphs. Unlike the other checks, it needs no model."""
    old = Identity.from_json(workdir.read_or_empty(folder / FILE))
    if settings.check_workdir and old.code is not None:
        new = dataclasses.replace(old, nodes=settings.nodes, graphs=record.graphs_of(settings))
        _refuse(folder, [x for x in record.differences(old, new) if x.is_known])


def write(folder: storage.Path, content: str | None) -> None:
    """Writes fingerprint.json, unless `content` is None."""
    if content is not None and workdir.read_if_exists(folder / FILE) != content.encode():
        workdir.write_whole(folder / FILE, content)


def _comparison(
    run: Run, folder: storage.Path, saved: dict[str, Any] | None, store: _WorkdirCopies
) -> Callable[[], tuple[Identity, Identity, list[Difference]]]:
    """Describes the run on all processes, and returns a function with which the first compares it.

    That function returns the saved record, the run's own, and their differences.
    """
    has_many_disks = run.processes.any(store.is_owner and not run.processes.is_first)
    new = record.run_identity(run, Identity.from_json(saved or {}))

    def compare() -> tuple[Identity, Identity, list[Difference]]:
        if saved is None:
            return new, new, []
        old = Identity.from_json(saved)
        if old.code is None:
            old = Identity.from_json(migration.fingerprint(saved, vars(new), run.program))
        if old.code is None and new.source and migration.predates_descriptions(folder):
            old = dataclasses.replace(old, source=Code().saved_digests(run.config, folder))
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


def _refuse(folder: storage.Path, changes: Sequence[Difference]) -> None:
    if changes:
        raise ConfigError(
            f"--workdir={folder} holds another experiment; changed: {_listed(changes)}; use "
            f"another --workdir, which can start from config.restore={folder}, or jaxdec.load to "
            "read the saved run, or config.check_workdir=False to use it despite these changes"
        )


def _listed(differences: Sequence[Difference]) -> str:
    return first_few([x.text for x in differences], _SHOWN)
