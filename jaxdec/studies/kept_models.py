"""Decides whether a method's scores are those of its kept models or of its last ones."""

import dataclasses
from collections.abc import Collection, Sequence

from jaxdec.config.metric_names import OF_VALIDATION
from jaxdec.studies import criteria
from jaxdec.studies.outcome import Outcome


def select(runs: Sequence[Outcome]) -> list[Outcome]:
    """Returns a label's runs, with the scores of their kept models if validation data chose all.

    Runs that only tune for others keep their last scores, as the others may have nothing else.
    """
    reported = [run for run in runs if not run.only_tunes]
    finished = [run for run in reported or runs if run.summary]
    uses_kept = bool(finished) and not any(map(_obstacle, finished))
    return [
        dataclasses.replace(run, uses_kept=uses_kept and not (reported and run.only_tunes))
        for run in runs
    ]


def description(runs: Sequence[Outcome]) -> str:
    """Says which models a label's finished runs report, without the full stop."""
    if runs[0].uses_kept:
        metrics = sorted({name for run in runs for name in run.decisions.kept_by})
        titles = (criteria.title(name, is_validation=True) for name in metrics)
        return f"Scores of the models kept by {' and '.join(titles)}"
    obstacles = filter(None, map(_obstacle, runs))
    reason = next(obstacles, "validation data did not choose the kept models of all settings")
    return f"Scores of the last models, because {reason}"


def _obstacle(run: Outcome) -> str | None:
    """Returns why the kept model of a finished run cannot be reported, or None if it can."""
    step, metrics = run.decisions.kept_step, run.decisions.kept_by
    if step is None:
        return "none was kept"
    if _has_test_metric(run, metrics):
        return "the test set chose the kept ones"
    if others := [name for name in metrics if not _is_of_validation(run, name)]:
        return f"{others[0]} chose the kept ones, and may not be of validation data"
    if not any(_is_best(run, name, step) for name in metrics):
        return "it is unknown which data chose the kept ones"
    return None


def _is_of_validation(run: Outcome, metric: str) -> bool:
    if metric in run.logged:  # Only the user knows which data a callback reads.
        return run.tune_on is not None and criteria.parse(run.tune_on).metric == metric
    return metric.startswith("eval/" if run.is_validated else OF_VALIDATION)


def _has_test_metric(run: Outcome, metrics: Collection[str]) -> bool:
    evaluated = (x for x in metrics if x.startswith("eval/") and x not in run.logged)
    return not all(_is_of_validation(run, name) for name in evaluated)


def is_stopped_by_test(run: Outcome) -> bool:
    """Returns whether `EarlyStopping` has ended a run by a metric of the test set."""
    return run.steps < run.config.steps and _has_test_metric(run, run.decisions.stopped_by)


def _is_best(run: Outcome, metric: str, step: int) -> bool:
    """Returns whether a metric can have chosen a step.

    A restored run inherits a model that other data may have chosen, and has none of the other
    restored steps to choose from.
    """
    curve, start = run.history.get(metric, {}), run.restored_step
    if step not in curve:
        return False
    rivals = [x for t, x in curve.items() if (t <= start) == (step <= start)]
    return not (any(x < curve[step] for x in rivals) and any(x > curve[step] for x in rivals))
