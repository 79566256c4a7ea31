"""Finds out whether a finished run has to be scored again, and what of its log then stays.

Only the scoring with which a run was trained has whole curves. The first change keeps it in
`FIRST`, and every later scoring is compared with that, so undoing an edit brings the curves back.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from jaxdec import storage
from jaxdec.config import used_objects
from jaxdec.errors import CheckpointError, ConfigError, flag, print_warning
from jaxdec.identity import record
from jaxdec.identity import saved as fingerprint
from jaxdec.identity.record import Difference, Identity
from jaxdec.loop import curves
from jaxdec.loop.curves import Record
from jaxdec.loop.reporting import callback_record
from jaxdec.loop.reporting.callback_record import EMPTY, EVERY, CallbackRecord, Entry
from jaxdec.loop.reporting.metrics import BEST_SCORES, read_records, with_null
from jaxdec.migration import callbacks as migration
from jaxdec.migration import fingerprints
from jaxdec.run.run import Run
from jaxdec.workdir import best, workdir

# The run's "identity", "callbacks", "records" and "summary" as training left them, and "has_best".
FIRST = "first_scoring.json"
# callbacks.json holds this while the other files are replaced.
INCOMPLETE = {"is_incomplete": True}


class Plan(NamedTuple):
    """How a finished run is scored again.

    Attributes:
      identity: The fields of fingerprint.json that change.
      first: The content of `FIRST`.
      records: The part of the first log that still holds.
      earlier: For each callback, the fields of its `Entry` in training, or None if it is new.
      calls: Whether each callback is called with the final model.
      scores: If `scores` is not called again, its values for the "final" and the "best" model, and
        its "record" in callbacks.json.
      score_names: What earlier `scores` have returned, or None if that is not known.
    """

    identity: dict[str, Any]
    first: dict[str, Any]
    records: list[Record]
    earlier: list[dict[str, Any] | None]
    calls: list[bool]
    scores: dict[str, dict[str, Any]] | None
    score_names: list[str] | None


class Rescoring(NamedTuple):
    """The need to score a finished run again.

    Attributes:
      reasons: What has changed.
      plan: Returns the plan, given the final model's test metrics, or raises as `find` does. All
        processes call it.
    """

    reasons: str
    plan: Callable[[Mapping[str, Any]], Plan]


def find(
    run: Run, folder: storage.Path, compared: fingerprint.Finished, on_each_disk: Callable[..., Any]
) -> Rescoring | None:
    """Returns None if the run's scores are those of `run`. All processes call this.

    Raises:
      ConfigError: The change concerns a callback that has decided the run's result, or `scores`
        that need a callback's state.
    """

    def read(content: Callable[[], Any]) -> Any:  # A new host's disk has nothing.
        return on_each_disk(lambda: workdir.read_summary(folder) and content(), CheckpointError)

    saved = read(lambda: {"callbacks": callback_record.read(folder)})["callbacks"]
    now, (old, new) = CallbackRecord(run), compared[:2]

    def compare() -> str:
        if saved == INCOMPLETE:
            return "an earlier scoring, which was interrupted"
        if _has_code(saved, old, new):
            _tell_obstacles(run, folder, saved or EMPTY, now)
        return _reasons(compared, saved, now)

    if not (reasons := run.processes.on_first(compare, ConfigError)):
        return None
    first = read(lambda: _first_scoring(folder, old))
    latest = {"callbacks": saved, "summary": read(lambda: workdir.read_summary(folder))}

    def plan(final: Mapping[str, Any] | None) -> Plan:
        decide = functools.partial(_decide, folder, compared, final, first, latest, now)
        return Plan(*run.processes.on_first(decide, ConfigError))

    plan(None)  # It refuses at once what no final value can save.
    return Rescoring(reasons, plan)


def refuse(folder: storage.Path, entry: Entry, reason: str) -> None:
    """Raises the `ConfigError` for a callback that would give the run another end or best model."""
    text = f"callback {entry.name}, which stops the run or chooses its best model ({reason})"
    fingerprint.refuse(folder, [Difference("training", text)])


def refuse_state(folder: storage.Path, paths: Sequence[used_objects.Path]) -> None:
    """Raises a `ConfigError` if `scores` would need these variables as training has left them."""
    texts = (f"scores, which need a callback's state ({used_objects.variable(x)})" for x in paths)
    fingerprint.refuse(folder, [Difference("training", x) for x in texts][:1])


def _decide(
    folder: storage.Path,
    compared: fingerprint.Finished,
    final: Mapping[str, Any] | None,
    first: dict[str, Any],
    latest: Mapping[str, Any],
    now: CallbackRecord,
) -> Plan:
    """Plans a new scoring. `latest` has the "callbacks" and the "summary" of the workdir now.

    A metric that is computed in another way counts as the same unless its `final` value differs.
    """
    old, new = Identity.from_json(first["identity"]), compared.new
    found = compared.of_scoring(old)
    changed = {name for each in found if each.part != "evaluation" for name in each.curves}
    if final is not None:
        doubted = {name for each in found if each.part == "evaluation" for name in each.curves}
        changed |= curves.contradicted(first["records"], doubted, final)
    earlier, others = _matched(first["callbacks"], old, new, now)
    same = [each for each in earlier if each is not None]
    stale = curves.find_stale(first["records"], changed, same, others)
    if not migration.are_recorded(first["callbacks"], old):  # They may have read anything.
        same = [Entry("of the run", {}, [EVERY])]

    def change(entry: Entry) -> str | None:
        if entry in others:
            new_ones = [i for i, x in enumerate(now.entries) if not earlier[i]]
            edits = (now.change(i, entry) for i in new_ones if now.entries[i].name == entry.name)
            return "it is edited or removed" + next((f": {x}" for x in edits), "")
        return next((f"it watches {x}, which has changed" for x in stale.read_by(entry)), None)

    for entry in _deciding(first, [*same, *others], compared.run.settings.steps):
        if reason := change(entry):
            refuse(folder, entry, reason)
    feeding = [each for each in (*same, *others) if each.feeds_scores]
    scores = _unchanged_scores(latest, compared.old, new, now)
    if feeding and (trained := _unchanged_scores(first, old, new, now)):
        scores = trained
        texts = (
            f"callback {x.name}, whose state scores need ({y})" for x in feeding if (y := change(x))
        )
        fingerprint.refuse(folder, [Difference("training", text) for text in texts])
    if scores is None:
        refuse_state(folder, now.state_in_scores(earlier))
    return Plan(
        fingerprints.as_complete_as(vars(new), first["identity"]),
        first,
        [with_null(each) for each in curves.without(first["records"], stale)],
        [vars(x) if x else None for x in earlier],
        [_is_called(x, stale) for x in earlier],
        scores,
        _score_names([first["callbacks"], latest["callbacks"]]),
    )


def _is_called(entry: Entry | None, stale: curves.StaleCurves) -> bool:
    """An unchanged callback is called only for numbers that it can log again without its state."""
    if entry is None or not entry.code:
        return True
    return not (entry.state or stale.logged.isdisjoint(entry.logs))


def _unchanged_scores(
    scoring: Mapping[str, Any], old: Identity, new: Identity, now: CallbackRecord
) -> dict[str, dict[str, Any]] | None:
    """Returns `Plan.scores` from the "callbacks" and "summary" of a scoring, if they still hold."""
    saved, summary = scoring["callbacks"], scoring["summary"]
    names = {f"eval/{name}" for name in saved.get("scoring", {}).get("names", ())}
    if not names or (_has_code(saved, old, new) and now.scores_change(saved)):
        return None
    return {
        "final": {name: x for name, x in summary.items() if name in names},
        "best": {name: x for name, x in summary.get(BEST_SCORES, {}).items() if name in names},
        "record": {"scoring": saved["scoring"]}
        | ({"scores": saved["scores"]} if saved["python"] == callback_record.PYTHON else {}),
    }


def _score_names(records: Sequence[Mapping[str, Any]]) -> list[str] | None:
    if any(x == INCOMPLETE or migration.scores_obstacle(x) for x in records):
        return None
    return [name for x in records for name in x.get("scoring", {}).get("names", ())]


def _tell_obstacles(
    run: Run, folder: storage.Path, saved: Mapping[str, Any], now: CallbackRecord
) -> None:
    """Names the functions of which only the code is compared, once for the runs of a study."""
    earlier = enumerate(now.match(saved)[0])
    found = {f"callback {x.name}": now.obstacle(i, x) for i, x in earlier if x is not None}
    found["scores"] = saved["scores"] and now.scores_obstacle(saved)
    text = ", ".join(f"{name} ({reason})" for name, reason in found.items() if reason)
    if text and text not in (told := run.shared.setdefault(_tell_obstacles, set())):
        told.add(text)
        print_warning(f"for {folder}, jaxdec compares the code but not the variables of {text}")


def _reasons(compared: fingerprint.Finished, saved: Mapping[str, Any], now: CallbackRecord) -> str:
    """Returns what differs from the scoring that a workdir holds now."""
    old, new, found = compared.old, compared.new, compared.of_scoring(compared.old)
    earlier, others = _matched(saved, old, new, now)
    callbacks = {x.name: "removed" for x in others if not x.is_silent}
    for i, entry in enumerate(now.entries):
        if earlier[i] is None:
            edits = (now.change(i, x) for x in others if x.name == entry.name)
            callbacks[entry.name] = next(filter(None, edits), "added")
    texts = [f"callback {name} ({change})" for name, change in callbacks.items()]
    if _has_code(saved, old, new) and (change := now.scores_change(saved or EMPTY)):
        found = [x for x in found if not x.text.startswith("scores ")]
        texts.append(f"scores ({change})")
    texts += ["the code"] * (compared.is_edited and not (found or texts))
    return fingerprint.listed([*found, *(Difference("evaluation", text) for text in texts)])


def _has_code(saved: Mapping[str, Any], old: Identity, new: Identity) -> bool:
    """Returns whether a run has recorded its callbacks, and that record has to be compared."""
    if saved and saved["python"] != callback_record.PYTHON:  # The same source has other bytecode.
        return not record.has_same_source(old, new)
    return migration.are_recorded(saved, old)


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
        raise CheckpointError(
            f"{folder / FIRST} is missing or damaged; use another {flag('workdir')}"
        )
    return {
        "identity": vars(identity),
        "callbacks": callbacks,
        "records": list(map(with_null, read_records(folder))),
        "summary": workdir.read_summary(folder),
        "has_best": (folder / best.FILE).exists(),
    }
