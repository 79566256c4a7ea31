"""Scores the final checkpoint of a finished run again, and replaces its scores in the workdir."""

import functools
import json
from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Console

from jaxdec import storage
from jaxdec.config.task import Lines
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.identity import saved as fingerprint
from jaxdec.loop import scoring_changes
from jaxdec.loop.callbacks import Callback, EarlyStopping, KeepBest, Progress, watched
from jaxdec.loop.curves import Record
from jaxdec.loop.data_order import DataOrder
from jaxdec.loop.reporting import callback_record
from jaxdec.loop.reporting.callback_record import CallbackRecord, Entry
from jaxdec.loop.reporting.callback_runner import CallbackRunner, seen_by_callbacks
from jaxdec.loop.reporting.metrics import (
    BEST_SCORES,
    LOGGED,
    MARKS,
    RunLog,
    history_of,
    logged_by_callbacks,
    read_records,
    with_nan,
    with_null,
    write_records,
)
from jaxdec.loop.results.running import RunningNodes
from jaxdec.loop.scoring_changes import Plan
from jaxdec.loop.store import Store
from jaxdec.loop.weight_revision import WeightRevision
from jaxdec.run import device_memory, loss_weights
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.run.run import Run
from jaxdec.workdir import best, workdir
from jaxdec.workdir.estimates import OF_NODES
from jaxdec.workdir.state import TrainState


def score_again(store: Store, rescoring: scoring_changes.Rescoring) -> None:
    """Sets the store's records and summary, and saves them. All processes call this.

    Raises:
      ConfigError: A callback has decided by a metric whose value has changed, a new one would have
        stopped the run or kept an earlier model, or a file of the user's is in the way.
    """
    run, folder, step = store.run, store.folder, store.summary["steps"]
    assert folder is not None
    start, log = store.final_state(), RunLog(None, step, Console(quiet=True), quiet=True)
    if loss_weights.are_revised(run):  # The mean model has the weights that training ended with.
        run = WeightRevision(run, step, start.revision).run
    state, evaluation = start.state, run.evaluator.create()
    if run.program.recalibrate_batches:
        DataOrder(run.data, step, start.position).skip_used()
    scores = _test_metrics(run, evaluation, state)
    plan = rescoring.plan(scores)
    record, known = CallbackRecord(run), plan.scores
    record.resume([Entry(**each) if each else None for each in plan.earlier])
    with device_memory.explaining_function("scores"):
        scores |= (
            with_nan(known["final"]) if known else run.evaluator.final_scores(evaluation, state)
        )
    scores = {name: x for name, x in scores.items() if name.startswith("eval/")}
    log.history, others = _without_last_scores(list(map(with_nan, plan.records)), step)
    log.evaluation(step, others | scores)

    before_callbacks = len(log.history)
    runner = CallbackRunner(_called(run, plan), run.evaluator, None, log, record=record)
    if any(plan.calls):
        weights = run.program.node_weights(state)
        mean = functools.partial(evaluation.mean_model, *state.evaluated, weights)
        runner(step, mean, nodes=RunningNodes(run.program, state))
    trained_best = store.read_best(folder) if plan.first["has_best"] else None
    records = _with_first_values(log.history, before_callbacks)
    lines = {name: x for name, x in scores.items() if isinstance(x, Lines)}

    def check() -> bool:
        is_earlier = trained_best is not None and trained_best.step != step
        has_new_best = _check_decisions(run, folder, plan, record.entries, log.history, is_earlier)
        record.settle()
        new = [None if old else x for old, x in zip(plan.earlier, record.entries, strict=True)]
        scoring_changes.refuse_state(folder, record.state_in_scores(new))
        _check_files(run, folder, plan, records, lines)
        return has_new_best

    has_new_best = run.processes.on_first(check, ConfigError)
    store.records, store.summary = records, _summary(plan, log, records)
    if not has_new_best:
        store.summary |= _best_scores(runner, trained_best, records, step, known and known["best"])
    record.settle()
    content = record.to_json() | (known["record"] if known else {})
    kept = runner.best if has_new_best else None
    store.on_each_disk(lambda: _save(store, plan, content, lines, kept), CheckpointError)


def evaluate(run: Run, evaluation: Evaluation, state: TrainState) -> dict[str, Any]:
    """Returns the test metrics of a state, and its `Task.scores`."""
    scores = _test_metrics(run, evaluation, state)
    with device_memory.explaining_function("scores"):
        return scores | run.evaluator.final_scores(evaluation, state)


def _test_metrics(run: Run, evaluation: Evaluation, state: TrainState) -> dict[str, Any]:
    with device_memory.explaining_evaluation(run.evaluator):
        return evaluation(*state.evaluated, int(state.step), run.program.node_weights(state))


def _called(run: Run, plan: Plan) -> list[Callback]:
    """Returns the callbacks, with one that does nothing in the place of those that are skipped."""
    if run.settings.traits.has_workers and not run.processes.is_first:
        return []  # Of asynchronous workers, only the first calls them.
    pairs = zip(run.task.callbacks, plan.calls, strict=True)
    return [callback if is_called else lambda _: None for callback, is_called in pairs]


def _without_last_scores(records: Sequence[Record], step: int) -> tuple[list[Record], Record]:
    """Returns a log without its evaluation of `step`, and what that has besides test metrics."""
    kept, others = [], Record()
    for each in records:
        is_scored = any(name.startswith("eval/") or name == "consensus_distance" for name in each)
        if each["step"] == step and is_scored and LOGGED not in each:
            names = (k for k in each if k not in ("step", *MARKS) and not k.startswith("eval/"))
            others |= {name: each[name] for name in names}
        else:
            kept.append(each)
    return kept, others


def _with_first_values(records: Sequence[Record], count: int) -> list[Record]:
    """Keeps the numbers that unchanged callbacks logged in training, when they had their state."""
    step, known = records[count - 1]["step"], logged_by_callbacks(records[:count])
    again = {name for name, values in known.items() if step in values}
    new = ({k: x for k, x in each.items() if k not in again} for each in records[count:])
    return [*records[:count], *(each for each in new if each.keys() - {"step", LOGGED})]


def _check_decisions(
    run: Run,
    folder: storage.Path,
    plan: Plan,
    entries: Sequence[Entry],
    records: Sequence[Record],
    has_earlier_best: bool,
) -> bool:
    """Returns whether a new callback has kept the final model, and refuses its other decisions.

    The built-in callbacks can be replayed on the log. Another one that stops or keeps the final
    model might have done so at an earlier evaluation.
    """
    history, has_new_best = seen_by_callbacks(records), False
    *steps, last = history["consensus_distance"]
    for callback, entry, earlier in zip(run.task.callbacks, entries, plan.earlier, strict=True):
        is_built_in = isinstance(callback, EarlyStopping | KeepBest)
        metric = watched(callback.metric, history) if is_built_in else None
        if earlier is not None:
            has_stopped = earlier["stopped_at"] not in (None, run.settings.steps)
            has_decided = earlier["keeps"] or has_stopped
            if metric and has_decided and metric not in earlier["reads"]:
                scoring_changes.refuse(folder, entry, f"it watches {metric} now")
            continue
        has_curve = metric is not None and min(history.get(metric, [last])) <= min([*steps, last])
        if isinstance(callback, EarlyStopping):
            differs = has_curve and any(_stops(callback, history, each) for each in steps)
        elif isinstance(callback, KeepBest):
            differs = not (has_curve and entry.keeps)
        else:
            differs = bool(steps) and (entry.keeps or entry.stopped_at is not None)
        if differs:
            scoring_changes.refuse(folder, entry, "it is new or edited, and needs earlier models")
        if entry.keeps and has_earlier_best:
            scoring_changes.refuse(folder, entry, "it would replace the best model of training")
        has_new_best |= entry.keeps
    return has_new_best


def _check_files(
    run: Run,
    folder: storage.Path,
    plan: Plan,
    records: Sequence[Record],
    lines: Mapping[str, Lines],
) -> None:
    """Refuses to overwrite a file that no earlier scoring has written."""
    paths = _plots(folder, records) - _drawn_plots(folder) if run.draws_plots else set()
    if plan.score_names is not None and run.settings.model_name is None:
        names = {name.removeprefix("eval/") for name in lines} - set(plan.score_names)
        paths |= {folder / f"{name}.txt" for name in names}
    if taken := sorted(str(path) for path in paths if path.exists()):
        raise ConfigError(
            f"scoring the run in {folder} again would overwrite {taken[0]}; move that file away, "
            "or rename the metric"
        )


def _plots(folder: storage.Path, records: Sequence[Record]) -> set[storage.Path]:
    """Returns those files in plots/ that have the name of a curve in a log."""
    if not (files := list(folder.glob("plots/*.png"))):
        return set()
    from jaxdec.loop.reporting import plots  # It takes a second, and a study's runs have no plots.

    stems = plots.of_curves(records).keys()
    return {path for path in files if path.stem in stems}


def _drawn_plots(folder: storage.Path) -> set[storage.Path]:
    """Returns the plots that jaxdec has drawn of a workdir's log."""
    is_drawn = (folder / "plots/consensus_distance.png").exists()
    return _plots(folder, read_records(folder)) if is_drawn else set()


def _stops(callback: EarlyStopping, history: Mapping[str, dict[int, Any]], step: int) -> bool:
    names = {"consensus_distance", "train/loss", watched(callback.metric, history)} & history.keys()
    until = {name: {t: x for t, x in history[name].items() if t <= step} for name in names}
    callback(progress := Progress(step, {k: x for k, x in until.items() if x}, lambda: None))
    return progress.stops


def _summary(plan: Plan, log: RunLog, records: Sequence[Record]) -> dict[str, Any]:
    former, earlier = plan.first["summary"], logged_by_callbacks(plan.first["records"])
    metrics = {name for name, values in earlier.items() if former.get(name) == values[max(values)]}
    metrics |= {BEST_SCORES, "train/loss", *(name for name in former if name.startswith("eval/"))}
    summary = with_nan({name: x for name, x in former.items() if name not in metrics})
    summary |= {k: x for k, x in log.final_scores().items() if k.startswith(("eval/", "train/"))}
    logged = {name: values[max(values)] for name, values in logged_by_callbacks(records).items()}
    return summary | {name: x for name, x in logged.items() if name not in summary}


def _best_scores(
    runner: CallbackRunner,
    kept: best.Best | None,
    records: Sequence[Record],
    step: int,
    of_task: Record | None,
) -> dict[str, Any]:
    """Returns the summary's entry with those scores of a kept model that the log lacks.

    `of_task` has its `Task.scores`, if they are known.
    """
    if kept is None or kept.step == step:
        return {}
    known = {name for name, values in history_of(records).items() if kept.step in values}
    scores = {
        name: float(x)
        for name, x in runner.evaluate(kept).items()
        if name.startswith("eval/") and not name.endswith(OF_NODES) and name not in known
    }
    return {
        BEST_SCORES: with_null(scores | (runner.final_scores(kept) if of_task is None else of_task))
    }


def _save(
    store: Store,
    plan: Plan,
    callbacks: Mapping[str, Any],
    lines: Mapping[str, Lines],
    kept: best.Best | None,
) -> None:
    """Replaces the scores on one disk. If that is interrupted, the next call repeats it."""
    folder = store.folder
    assert folder is not None
    if not workdir.has_begun(folder):
        return
    storage.write_whole(folder / scoring_changes.FIRST, json.dumps(plan.first))
    workdir.write_json(folder / callback_record.FILE, scoring_changes.INCOMPLETE)
    # The consensus distance goes last, since it shows that the other plots are jaxdec's.
    plots = sorted(_drawn_plots(folder), key=lambda path: path.stem == "consensus_distance")
    outdated = [folder / workdir.TRAINING_LOSS, *plots]
    with storage.as_checkpoint_error(f"removing the former scores in {folder}"):
        for path in outdated + [folder / best.FILE] * (not plan.first["has_best"]):
            path.unlink(missing_ok=True)
    write_records(folder / "metrics.jsonl", store.records)
    for name, each in lines.items():
        each.save(folder, name)
    if kept is not None:
        best.write(folder, kept)
        best.finish(folder)
    workdir.write_json(folder / "summary.json", with_null(store.summary))
    workdir.record_source(folder, store.run.config)
    content = workdir.read_or_empty(folder / fingerprint.FILE) | plan.identity
    fingerprint.write(folder, json.dumps(content))
    storage.write_whole(folder / callback_record.FILE, json.dumps(callbacks))
