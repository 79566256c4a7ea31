"""Finds out whether a finished run has to be scored again, and what of its log then stays.

Only the scoring with which a run was trained has whole curves. The first change keeps it in
`FIRST`, and every later scoring is compared with that, so undoing an edit brings the curves back.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from jaxdec import storage
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.identity import record
from jaxdec.identity import saved as fingerprint
from jaxdec.identity.record import Difference, Identity
from jaxdec.loop import curves
from jaxdec.loop.curves import Record
from jaxdec.loop.reporting import callback_record
from jaxdec.loop.reporting.callback_record import EMPTY, EVERY, CallbackRecord, Entry
from jaxdec.loop.reporting.metrics import read_records, with_null
from jaxdec.run.run import Run
from jaxdec.workdir import best, workdir

# The run's "identity", "callbacks", "records" and "summary" as training left them, and "has_best".
FIRST = "first_scoring.json"
# callbacks.json holds this while the other files are replaced.
INCOMPLETE = {"is_incomplete": True}


class Plan(NamedTuple):
    """How a finished run is scored again.

    Attributes:
      reasons: What has changed.
      identity: The fields of fingerprint.json that change.
      first: The content of `FIRST`.
      records: The part of the first log that still holds.
      earlier: For each callback, the fields of its `Entry` in training, or None if it is new.
    """

    reasons: str
    identity: dict[str, Any]
    first: dict[str, Any]
    records: list[Record]
    earlier: list[dict[str, Any] | None]


def plan(
    run: Run, folder: storage.Path, compared: fingerprint.Finished, on_each_disk: Callable[..., Any]
) -> Plan | None:
    """Returns None if the run's scores are those of `run`. All processes call this.

    Raises:
      ConfigError: The change concerns a callback that has decided the run's result.
    """

    def read(content: Callable[[], Any]) -> Any:  # A new host's disk has nothing.
        return on_each_disk(lambda: workdir.read_summary(folder) and content(), CheckpointError)

    saved = read(lambda: {"callbacks": callback_record.read(folder)})["callbacks"]
    now = CallbackRecord(run)
    if not (reasons := run.processes.on_first(lambda: _reasons(compared, saved, now), ConfigError)):
        return None
    first = read(lambda: _first_scoring(folder, compared.old))

    def decide() -> Plan:
        old, new = Identity.from_json(first["identity"]), compared.new
        changed = [name for each in compared.of_scoring(old) for name in each.curves]
        earlier, others = _matched(first["callbacks"], old, new, now)
        same = [each for each in earlier if each is not None]
        stale = curves.find_stale(first["records"], changed, same, others)
        if not (first["callbacks"] or old.own):  # Nothing says what its callbacks have read.
            same = [Entry("of the run", {}, [EVERY])]
        for entry in _deciding(first, [*same, *others], run.settings.steps):
            if entry in others:
                refuse(folder, entry, "it is edited or removed")
            if read_ := stale.read_by(entry):
                refuse(folder, entry, f"it watches {read_[0]}, which has changed")
        if old.own is None:  # Only a placeholder has been compared.
            new = dataclasses.replace(new, own=None)
        records = [with_null(each) for each in curves.without(first["records"], stale)]
        return Plan(reasons, vars(new), first, records, [vars(x) if x else None for x in earlier])

    return Plan(*run.processes.on_first(decide, ConfigError))


def refuse(folder: storage.Path, entry: Entry, reason: str) -> None:
    """Raises the `ConfigError` for a callback that would give the run another end or best model."""
    text = f"callback {entry.name}, which stops the run or chooses its best model ({reason})"
    fingerprint.refuse(folder, [Difference("training", text)])


def _reasons(compared: fingerprint.Finished, saved: Mapping[str, Any], now: CallbackRecord) -> str:
    """Returns what differs from the scoring that a workdir holds now."""
    if saved == INCOMPLETE:
        return "an earlier scoring, which was interrupted"
    old, new, found = compared.old, compared.new, compared.of_scoring(compared.old)
    earlier, others = _matched(saved, old, new, now)
    names = [x.name for x, before in zip(now.entries, earlier, strict=True) if before is None]
    texts = [f"callback {name}" for name in dict.fromkeys(names + [x.name for x in others])]
    if _has_code(saved, old, new) and not now.has_scores_of(saved or EMPTY):
        found = [x for x in found if not x.text.startswith("scores ")]
        texts.append("scores")
    texts += ["the code"] * (compared.is_edited and not (found or texts))
    return fingerprint.listed([*found, *(Difference("evaluation", text) for text in texts)])


def _has_code(saved: Mapping[str, Any], old: Identity, new: Identity) -> bool:
    """Returns whether a run has recorded its callbacks, and that record has to be compared."""
    if saved and saved["python"] != callback_record.PYTHON:  # The same source has other bytecode.
        return not record.has_same_source(old, new)
    return bool(saved or old.own)


def _matched(
    saved: Mapping[str, Any], old: Identity, new: Identity, now: CallbackRecord
) -> tuple[Sequence[Entry | None], list[Entry]]:
    """Like `CallbackRecord.match`. Callbacks that are not compared count as the same."""
    if _has_code(saved, old, new):
        return now.match(saved or EMPTY)
    known = [Entry(**each) for each in (saved or EMPTY)["callbacks"]]
    return known if len(known) == len(now.entries) else now.entries, []


def _deciding(first: Mapping[str, Any], entries: Sequence[Entry], steps: int) -> list[Entry]:
    """Returns the callbacks that have stopped a run or kept a model, or all if that is unknown."""
    end, found = first["summary"]["steps"], list[Entry]()
    if end < steps:
        found += [each for each in entries if each.stopped_at == end] or entries
    if first["has_best"]:
        found += [each for each in entries if each.keeps] or entries
    return found


def _first_scoring(folder: storage.Path, identity: Identity) -> dict[str, Any]:
    if first := workdir.read_or_empty(folder / FIRST):
        return first
    if (callbacks := callback_record.read(folder)) == INCOMPLETE:
        raise CheckpointError(f"{folder / FIRST} is missing or damaged; use another --workdir")
    return {
        "identity": vars(identity),
        "callbacks": callbacks,
        "records": list(map(with_null, read_records(folder))),
        "summary": workdir.read_summary(folder),
        "has_best": (folder / best.FILE).exists(),
    }
