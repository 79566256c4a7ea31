"""Turns the runs of a method into its rows of a comparison, at its best settings per condition."""

import dataclasses
import math
import numbers
from collections.abc import Collection, Sequence
from typing import Any

import numpy as np

from jaxdec.errors import ConfigError
from jaxdec.studies import conditions, criteria
from jaxdec.studies.conditions import CONDITION, group_runs, varying_fields
from jaxdec.studies.criteria import Criterion
from jaxdec.studies.outcome import RATE, SPLIT, TRAINING_LOSS, Outcome, usable

Settings = dict[str, Any]

# How a row got its settings. A table's footer shows these.
BY_TRAINING = "Tuned on the mean model's training loss."
POSTPONED = "Not tuned until all runs of a method have ended."
UNTUNED = "Not tuned, for lack of a validation loss or the mean model's training loss."


@dataclasses.dataclass(frozen=True)
class MethodResult:
    """A method in one condition, at one choice of settings.

    Attributes:
      runs: The runs to report, one per seed.
      best: The winning value of each tuned field. It is empty if a seed diverged at every setting.
      edges: The fields whose winning value is the smallest or the largest that was tried.
      scores: The mean criterion of each combination of values. It is infinite if a seed diverged.
      tried: The runs behind each entry of `scores`.
      how: The criterion, or why there was no choice.
      label: The label of the runs.
      condition: The values of the conditions in which the label's runs differ.
      undecided: The values that tell this row from the label's others in the same condition.
    """

    runs: Sequence[Outcome]
    best: Settings = dataclasses.field(default_factory=dict)
    edges: Collection[str] = ()
    scores: Sequence[tuple[Settings, float]] = ()
    how: str | None = None
    label: str = ""
    condition: Settings = dataclasses.field(default_factory=dict)
    undecided: Settings = dataclasses.field(default_factory=dict)
    tried: Sequence[Sequence[Outcome]] = ()

    @property
    def settings(self) -> Settings:
        """The tuned values, and the other settings of the runs."""
        return self.condition | (dict(self.runs[0].settings) if self.runs else {}) | self.best

    @property
    def has_only_diverged(self) -> bool:
        """Whether the tuning has found no setting with a result to report."""
        return bool(self.scores) and not self.best and not usable(self.runs)

    def name(self, without: Collection[str] = ()) -> str:
        """Returns the label, followed by the values that identify the row, `without` some."""
        values = {k: x for k, x in (self.condition | self.undecided).items() if x is not None}
        return conditions.row_name(
            self.label, {k: x for k, x in values.items() if k not in without}
        )

    def along(self, field: str) -> list["MethodResult"]:
        """Returns a row for each value of a tuned field, with the other fields at their best.

        The winner has that value in `best`. Without such a field, the result is this row.
        """
        if not self.scores or field not in self.scores[0][0]:
            return [self]
        return [
            MethodResult(
                runs,
                best=self.best if values == self.best else {},
                label=self.label,
                condition=self.condition,
                undecided={field: values[field]},
            )
            for (values, _), runs in zip(self.scores, self.tried, strict=True)
            if all(values[name] == x for name, x in self.best.items() if name != field)
        ]

    def values(self, metric: str) -> np.ndarray:
        """Returns the final value of a metric for each seed."""
        return np.array([run.final(metric) for run in self.runs], float)


def groups(runs: Sequence[Outcome]) -> list[list[Outcome]]:
    """Divides a label's runs into those that are tuned together.

    Only the conditions of the validation runs divide them, so those may be shorter than the others.
    """
    deciding = [run for run in runs if run.only_tunes] or runs
    return group_runs(runs, conditions.among(deciding, conditions.tunable(runs)))


def rows(label: str, runs: Sequence[Outcome]) -> dict[str, MethodResult]:
    """Returns a label's rows by their names. Each condition is tuned by itself.

    The runs with validation data choose among the hyperparameters in which they differ. Without
    such runs, the mean model's training loss chooses the learning rate alone.

    Raises:
      ConfigError: The runs have several validation splits, or lack the metric to tune on.
    """
    tuned = conditions.tunable(runs) if criteria.have_validation(runs) else {RATE}
    fields = conditions.among([run for run in runs if run.only_tunes], tuned)
    fields += conditions.among([run for run in runs if not run.only_tunes], tuned)
    fields += [CONDITION] * any(CONDITION in run.settings for run in runs)
    alike: dict[str, list[MethodResult]] = {}
    for group in groups(runs):
        for row in _of_group(label, group):
            condition = {x: (row.runs or group)[0].settings.get(x) for x in fields}
            placed = dataclasses.replace(row, label=label, condition=condition)
            alike.setdefault(repr(condition), []).append(placed)
    found = [
        dataclasses.replace(
            row,
            undecided={x: row.settings.get(x) for x in varying_fields(y.settings for y in each)},
        )
        for each in alike.values()
        for row in each
    ]
    return {row.name(): row for row in found}


def _of_group(label: str, runs: Sequence[Outcome]) -> list[MethodResult]:
    if criteria.have_validation(runs):
        deciding = [run for run in runs if run.only_tunes] or runs
        if len(splits := {run.settings.get(SPLIT) for run in deciding}) > 1:
            raise ConfigError(f"label={label!r} has runs with {SPLIT} in {splits}; use one value")
        reported = [run for run in runs if not run.only_tunes] or deciding
        return _tuned(deciding, reported, criteria.of_validation(deciding))
    has_rates = RATE in varying_fields(run.settings for run in runs if run.summary)
    if has_rates and (tune_on := runs[0].tune_on):
        raise ConfigError(
            f"{tune_on=} needs validation data, but {label=} has none; add runs with {SPLIT}"
        )
    alike = group_runs(runs, conditions.among(runs, {RATE}))
    return [row for each in alike for row in _tuned(each, each, Criterion(TRAINING_LOSS))]


def _tuned(
    deciding: Sequence[Outcome], reported: Sequence[Outcome], criterion: Criterion
) -> list[MethodResult]:
    if not (fields := varying_fields(run.settings for run in deciding)):
        return [MethodResult(runs) for runs in _apart(reported)]
    tried = group_runs(deciding, fields)
    hopeful = [run for runs in tried if not any(x.diverged for x in runs) for run in runs]
    has_ended = all(run.summary for run in hopeful)
    if not (has_ended and all(criterion.metric in run.metrics for run in hopeful)):
        return [MethodResult(runs, how=UNTUNED if has_ended else POSTPONED) for runs in tried]
    scores = [({x: own[0].settings.get(x) for x in fields}, _mean(own, criterion)) for own in tried]
    best, score = min(scores, key=lambda each: criterion.sign * each[1])
    if criterion.sign * score == math.inf:
        return [MethodResult(tried[0], scores=scores, tried=tried)]
    edges = [x for x in fields if _is_edge(best[x], [values[x] for values, _ in scores])]
    title = criteria.title(criterion.metric, is_validation=True)
    how = BY_TRAINING if criterion.metric == TRAINING_LOSS else f"Tuned on {title}."
    at_best = [run for run in reported if all(run.settings.get(x) == best[x] for x in fields)]
    reported_rows = _apart(at_best) or [[]]
    return [MethodResult(runs, best, edges, scores, how, tried=tried) for runs in reported_rows]


def _mean(runs: Sequence[Outcome], criterion: Criterion) -> float:
    mean = np.mean([math.nan if run.diverged else run.final(criterion.metric) for run in runs])
    return criterion.sign * math.inf if np.isnan(mean) else float(mean)


def _is_edge(value: Any, tried: Sequence[Any]) -> bool:
    grid = [x for x in tried if isinstance(x, numbers.Real) and not isinstance(x, bool)]
    return len(set(grid)) > 1 and value in (min(grid), max(grid))


def _apart(runs: Sequence[Outcome]) -> list[list[Outcome]]:
    return group_runs(runs, varying_fields(run.settings for run in runs))
