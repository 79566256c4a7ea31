"""Copies the logged metrics of the run that `restore` names into the run that continues it."""

from typing import Any

from jaxdec import storage
from jaxdec.config import serialization
from jaxdec.errors import CheckpointError
from jaxdec.identity import record, traces
from jaxdec.identity import saved as fingerprint
from jaxdec.identity.record import Identity
from jaxdec.loop import curves
from jaxdec.loop.curves import Record
from jaxdec.loop.reporting import callback_record, scoring
from jaxdec.loop.reporting.callback_record import CallbackRecord
from jaxdec.loop.reporting.metrics import LOGGED, RESTORED, history_of, read_records, with_null
from jaxdec.run.run import Run
from jaxdec.workdir import workdir


def inherited(run: Run, source: storage.Path, step: int) -> tuple[list[Record], dict[str, Any]]:
    """Returns the records of `source` up to `step` that hold for `run`. All processes call this.

    A run with another loss or other training data gets none. The callbacks see the records only if
    they are the source's and have not stopped it. The second result is then its callbacks.json.
    """

    def read() -> dict[str, Any]:
        return workdir.read_or_empty(source / fingerprint.FILE)

    old = Identity.from_json(run.processes.on_first(read, CheckpointError))
    is_built_in = run.settings.model_name is not None
    new = Identity() if is_built_in else record.run_identity(run, old)

    def select() -> tuple[list[Record], dict[str, Any]]:
        config = workdir.read_config(source, str(source))
        if (changed := _changed_metrics(run, config, old, new)) is None:
            return [], {}
        records = [each for each in read_records(source) if each["step"] <= step]
        saved = callback_record.read(source)
        saved = saved if "callbacks" in saved else dict(callback_record.EMPTY)
        earlier, others = CallbackRecord(run).match(saved)
        stale = curves.find_stale(records, changed, [x for x in earlier if x is not None], others)
        has_stopped = step == (workdir.read_summary(source) or {}).get("steps") != config["steps"]
        goes_on = all(earlier) and not (others or any(stale) or has_stopped)
        stale.own.update(() if is_built_in else _of_scores(records, new))
        stale.own.update(() if run.config.clock.enabled else ["virtual_seconds"])
        marks = {} if goes_on else {RESTORED: 1}
        kept = [with_null(each) | marks for each in curves.without(records, stale)]
        return kept, saved if goes_on else {}

    records, callbacks = run.processes.on_first(select, CheckpointError)
    return records, callbacks


def _changed_metrics(
    run: Run, config: dict[str, Any], old: Identity, new: Identity
) -> list[str] | None:
    """Returns `Difference.curves` since a run with `config`, or None if that had another task."""
    own = serialization.fields_of(run.config)
    fields = {*scoring.fields(run.program, run.data), "scored_nodes"}
    changed = ["eval/"] * any(config[name] != own[name] for name in fields)
    if run.settings.model_name is not None:
        anywhere = {"data_dir": None, "workers": None}
        tasks = [
            (x["task"]["file"], x["data"] | anywhere, x["label_smoothing"]) for x in (config, own)
        ]
        return changed if tasks[0] == tasks[1] else None
    if old.code is None:
        return None
    found = [x for x in record.differences(_of_task(old), _of_task(new)) if x.is_known or x.is_seen]
    if any(x.is_known and x.part == "training" for x in found):
        return None
    return changed + [name for each in found for name in each.curves]


def _of_task(identity: Identity) -> Identity:
    """Returns a record without the optimizer, the graph and the weights, which may change."""
    code = {part: x for part, x in (identity.code or {}).items() if part in record.SCORING}
    code["training"] = {traces.LOSS: (identity.code or {})["training"].get(traces.LOSS, {})}
    data: Any = {name: vars(identity)[name] for name in ("nodes", "data", "own_tests")}
    return Identity(code, identity.environment, **data)


def _of_scores(records: list[Record], identity: Identity) -> set[str]:
    """Returns the test metrics that the loss does not report. Only a final model has those."""
    tests = (identity.code or {}).get("evaluation", {}).values()
    reported = {each["prefix"] + name for each in tests for name in each.get("each", ())}
    names = history_of(each for each in records if LOGGED not in each)
    return {x for x in names if x.startswith("eval/") and not {x, curves.measure(x)} & reported}
