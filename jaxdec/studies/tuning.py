"""Turns the runs of a method into its row of a comparison, at the best of its settings."""

import dataclasses
import math
import numbers
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from jaxdec.errors import ConfigError
from jaxdec.studies.outcome import RATE, SPLIT, TRAINING_LOSS, Outcome

Settings = dict[str, Any]
VALIDATION = "validation"  # The name of the test set that `compare` tunes on.

# How a row got its settings. A table's footer shows these.
BY_VALIDATION = "Tuned on validation loss."
BY_TRAINING = "Tuned on the mean model's training loss."
POSTPONED = "Not tuned until all runs of a method have ended."
UNTUNED = "Not tuned, for lack of a validation loss or the mean model's training loss."


@dataclasses.dataclass(frozen=True)
class Row:
    """A method at one choice of settings.

    Attributes:
      runs: The runs to report, one per seed.
      best: The winning value of each tuned field.
      edges: The fields whose winning value is the smallest or the largest that was tried.
      losses: The mean loss of each combination of values. It is infinite if a seed diverged.
      how: The criterion, or why there was no choice.
    """

    runs: Sequence[Outcome]
    best: Settings = dataclasses.field(default_factory=dict)
    edges: Collection[str] = ()
    losses: Sequence[tuple[Settings, float]] = ()
    how: str | None = None

    @property
    def settings(self) -> Settings:
        """The tuned values, and the other settings of the runs."""
        return (dict(self.runs[0].settings) if self.runs else {}) | self.best

    def values(self, metric: str) -> np.ndarray:
        """Returns the final value of a metric for each seed."""
        return np.array([run.final(metric) for run in self.runs], float)


def rows(label: str, runs: Sequence[Outcome]) -> dict[str, Row]:
    """Returns a label's row by its name. Runs that differ in what is not tuned get their own rows.

    The runs with validation data choose among all settings in which they differ. Without such runs,
    the mean model's training loss chooses the learning rate alone.
    """
    if deciding := [run for run in runs if run.only_tunes]:
        if len(splits := {run.settings.get(SPLIT) for run in deciding}) > 1:
            raise ConfigError(f"label={label!r} has runs with {SPLIT} in {splits}; use one value")
        reported = [run for run in runs if not run.only_tunes] or deciding
        metric = "eval/loss" if any(splits) else _validation_loss(deciding)
        return _tuned(label, deciding, reported, metric)
    if metric := _validation_loss(runs):
        return _tuned(label, runs, runs, metric)
    found: dict[str, Row] = {}
    for name, alike in _apart(label, runs, RATE).items():
        found |= _tuned(name, alike, alike, TRAINING_LOSS)
    return found


def _validation_loss(runs: Sequence[Outcome]) -> str:
    names = sorted({name for run in runs for name in run.metrics if name.endswith("/loss")})
    return next((name for name in names if name.startswith(f"eval/{VALIDATION}/")), "")


def _tuned(
    label: str, deciding: Sequence[Outcome], reported: Sequence[Outcome], metric: str
) -> dict[str, Row]:
    if not (fields := varying(run.settings for run in deciding)):
        return {name: Row(runs) for name, runs in _apart(label, reported).items()}
    tried = _grouped(deciding, fields)
    hopeful = [run for runs in tried if not any(x.diverged for x in runs) for run in runs]
    has_ended = all(run.summary for run in hopeful)
    if not (has_ended and all(metric in run.metrics for run in hopeful)):
        how = UNTUNED if has_ended else POSTPONED
        return {name: Row(runs, how=how) for name, runs in _apart(label, deciding).items()}
    losses = [({x: runs[0].settings.get(x) for x in fields}, _loss(runs, metric)) for runs in tried]
    best, loss = min(losses, key=lambda each: each[1])
    edges = [x for x in fields if _is_edge(best[x], [values[x] for values, _ in losses])]
    how = BY_TRAINING if metric == TRAINING_LOSS else BY_VALIDATION
    candidates = reported if loss < math.inf else deciding
    at_best = [run for run in candidates if all(run.settings.get(x) == best[x] for x in fields)]
    apart = _apart(label, at_best) or {label: []}
    return {name: Row(runs, best, edges, losses, how) for name, runs in apart.items()}


def _loss(runs: Sequence[Outcome], metric: str) -> float:
    mean = np.mean([math.nan if run.diverged else run.final(metric) for run in runs])
    return math.inf if np.isnan(mean) else float(mean)


def _is_edge(value: Any, tried: Sequence[Any]) -> bool:
    grid = [x for x in tried if isinstance(x, numbers.Real) and not isinstance(x, bool)]
    return len(set(grid)) > 1 and value in (min(grid), max(grid))


def _grouped(runs: Sequence[Outcome], fields: Sequence[str]) -> list[list[Outcome]]:
    groups: dict[str, list[Outcome]] = {}
    for run in runs:
        groups.setdefault(repr([run.settings.get(x) for x in fields]), []).append(run)
    return list(groups.values())


def _apart(label: str, runs: Sequence[Outcome], *but: str) -> dict[str, list[Outcome]]:
    """Groups runs by their settings, and names each group by the values that differ."""
    fields = [x for x in varying(run.settings for run in runs) if x not in but]
    groups = _grouped(runs, fields)
    return {named(label, {x: each[0].settings.get(x) for x in fields}): each for each in groups}


def varying(settings: Iterable[Mapping[str, Any]]) -> list[str]:
    """Returns the fields that do not have one value in all of `settings`."""
    every = list(settings)
    fields = dict.fromkeys(field for each in every for field in each)
    return [x for x in fields if len({repr(each.get(x)) for each in every}) > 1]


def named(label: str, values: Mapping[str, Any]) -> str:
    """Returns the name of a row.

    >>> named("dsgd", {"topology.name": "ring", "algorithm.momentum": 0.5})
    'dsgd, topology=ring, momentum=0.5'
    """
    parts = [f"{short(field)}={value}" for field, value in values.items()]
    return ", ".join([str(label), *parts]) if parts else label


def short(field: str) -> str:
    """Returns what a table calls a config field."""
    return field.removesuffix(".name").removeprefix("algorithm.")


def default_labels(runs: Sequence[tuple[str, Mapping[str, Any]]]) -> list[str]:
    """Names runs, given their algorithms and overrides, by all that differs but seed and rate."""
    fields = set(varying(x for _, x in runs)) - {"seed", RATE, "algorithm.name"}
    if len({x.get(SPLIT) for _, x in runs} - {None}) < 2:
        fields.discard(SPLIT)
    return [named(name, {k: x[k] for k in sorted(fields & x.keys())}) for name, x in runs]
