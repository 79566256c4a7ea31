"""The metrics of the runs in a comparison, and their statistics over seeds."""

import dataclasses
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np
from ml_collections import ConfigDict

from jaxdec.errors import ConfigError
from jaxdec.loop.reporting.decisions import Decisions
from jaxdec.loop.reporting.metrics import BEST_SCORES, RESTORED, comparable, history_of, with_nan

BYTES = "bytes_sent_per_node"
SECONDS = "virtual_seconds"
EPOCH = "steps_per_epoch"
TRAINING_LOSS = "train/mean_model_loss"
LAST, BEST = "last/", "best/"  # Before a metric, they name the last model and the kept one.
RATE, SPLIT = "algorithm.learning_rate", "data.validation_split"


@dataclasses.dataclass(frozen=True)
class Outcome:
    """The config and metrics of one run, without its models.

    Attributes:
      config: The run's config.
      history: Each metric as `{step: value}`.
      summary: The run's summary, which is empty unless it finished.
      settings: The values that a study has varied, by their config fields, without the seed.
      diverged: The error message if the run diverged.
      only_tunes: Whether the run has validation data and no test data.
      messages: What the run has recorded about its own algorithm or graph. See `loop.messages`.
      logged: The names of the metrics that callbacks have logged.
      tune: The fields that are tuned besides the usual hyperparameters.
      tune_on: The criterion of the tuning, if the user has chosen one.
      registered: The config groups, such as "algorithm", that name a method of the user's.
      decisions: What `KeepBest` and `EarlyStopping` have done.
      restored_step: The last step of the history that callbacks have not seen. See `RESTORED`.
      uses_kept: Whether `final` gives the scores of the kept model.
      schedule_changes: Where a restored run has changed its schedule. See `schedule_changes`.
    """

    config: ConfigDict
    history: dict[str, dict[int, Any]]
    summary: dict[str, Any]
    settings: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    diverged: str | None = None
    only_tunes: bool = False
    messages: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    logged: Collection[str] = ()
    tune: Collection[str] = ()
    tune_on: str | None = None
    registered: Collection[str] = ()
    decisions: Decisions = dataclasses.field(default_factory=Decisions)
    restored_step: int = 0
    uses_kept: bool = False
    schedule_changes: Sequence[Mapping[str, Any]] = ()

    @property
    def seed(self) -> int:
        """The run's seed."""
        return self.config.seed

    @property
    def learning_rate(self) -> float | None:
        """The run's learning rate, if a study has set it."""
        return self.settings.get(RATE)

    @property
    def is_validated(self) -> bool:
        """Whether a validation split has replaced the run's test set."""
        return self.settings.get(SPLIT) is not None

    @property
    def steps(self) -> int:
        """The step at which the run finished, or else the last one with recorded metrics."""
        return self.summary.get("steps", max(map(max, self.history.values()), default=0))

    @property
    def metrics(self) -> set[str]:
        """The names of the recorded metrics."""
        scores = (name for name in self.summary if name.startswith(("eval/", "train/")))
        return {*self.history, *scores}

    @property
    def bytes_per_step(self) -> float:
        """The bytes that a node sent per step, or NaN before the first evaluation."""
        step = self.steps if BYTES in self.summary else max(self.history.get(BYTES, [1]))
        return self.final(BYTES) / step

    def per_step(self, unit: str) -> float:
        """Returns the mean number of "steps", "epochs", "examples" or "tokens" in a step."""
        if unit == "steps":
            return 1.0
        if unit == "epochs":
            if length := self.summary.get(EPOCH):
                return 1 / length
            raise ConfigError(
                "x='epochs' cannot be shown, because a run is unfinished, or has not recorded the "
                "size of its training data; use x='examples'"
            )
        size = self.config.get("batch_size", np.nan)
        speed = self.summary.get("steps_per_second") or self.final("examples_per_second") / size
        if (count := self.final(f"{unit}_per_second") / speed if speed else 0) > 0:
            return round(count, 6)
        if unit == "examples" and size > 0:
            return size
        raise ConfigError(
            f"x={unit!r} cannot be shown, because a run has counted none; use x="
            f"{'examples' if size > 0 else 'steps'!r}"
        )

    def bytes_at(self, steps: Sequence[int]) -> np.ndarray:
        """Returns the bytes that a node had sent by each of `steps`.

        They are recorded at evaluations, interpolated between them, and NaN after the last one.
        """
        sent = {0: 0.0} | self.history.get(BYTES, {})
        return np.interp(steps, list(sent), list(sent.values()), right=np.nan)

    @property
    def is_clocked(self) -> bool:
        """Whether the run trained on the virtual clock."""
        return SECONDS in self.history or SECONDS in self.summary

    def seconds_at(self, steps: Sequence[int]) -> list[float]:
        """Returns the virtual times of the records at `steps`. One from before training has 0."""
        return [self.history[SECONDS].get(step, 0.0) for step in steps]

    def first_step(self, metric: str, is_good: Callable[[float], bool]) -> float | None:
        """Returns the first step at which a metric is good, or None if there is none.

        It is NaN if the metric's curve lacks earlier values, at which that may have happened.
        """
        curve = {} if self.diverged else self.history.get(metric, {})
        step = min((step for step, value in curve.items() if is_good(value)), default=None)
        begin, evaluations = min(curve, default=0), self.history.get("consensus_distance", {})
        gaps = [t for t in evaluations if t not in curve and t < (step or np.inf)]
        # A callback need not log at every evaluation.
        is_cut = bool(curve and gaps) and (
            len(curve) == 1 if metric in self.logged else metric.startswith("eval/")
        )
        if step == begin and self.config.get("restore"):  # It may lack the earlier steps.
            is_cut |= begin > max(self.config.eval_every, self.config.log_every)
        return np.nan if is_cut else step

    def final(self, metric: str) -> float:
        """Returns the value of a metric that a table reports, or NaN if it was never recorded.

        The prefixes `LAST` and `BEST` select a model. Costs are always those of the whole run.
        """
        if metric not in self.history and metric.startswith((LAST, BEST)):
            name = metric.partition("/")[2]
            return self._last(name) if metric.startswith(LAST) else self._kept(name)
        return self._kept(metric) if self._is_kept(metric) else self._last(metric)

    def final_step(self, metric: str) -> int:
        """Returns the step to which `final(metric)` belongs."""
        return (self._is_kept(metric) and self.decisions.kept_step) or self.steps

    def _is_kept(self, metric: str) -> bool:
        if metric not in self.history and metric.startswith(BEST):
            return True
        is_score = metric.startswith(("eval/", "consensus_distance")) or metric in self.logged
        return self.uses_kept and is_score and bool(self.summary)

    def _kept(self, metric: str) -> float:
        if (step := self.decisions.kept_step) == self.steps:
            return self._last(metric)
        if metric in (scores := with_nan(self.summary.get(BEST_SCORES, {}))):
            return scores[metric]
        return np.nan if step is None else self.history.get(metric, {}).get(step, np.nan)

    def _last(self, metric: str) -> float:
        if metric in self.summary:  # A crash or a copy may have cut off the history.
            return with_nan(self.summary)[metric]
        values = self.history.get(metric)
        return values[max(values)] if values else np.nan


def comparable_history(records: Sequence[dict[str, Any]]) -> dict[str, dict[int, Any]]:
    """Returns `Outcome.history` for a log, without the scores from before a change of scoring."""
    return history_of(map(comparable, records))


def restored_step(records: Sequence[dict[str, Any]]) -> int:
    """Returns `Outcome.restored_step` for a log."""
    return max((each["step"] for each in records if RESTORED in each), default=0)


def usable(outcomes: Sequence[Outcome]) -> list[Outcome]:
    """Selects the runs whose metrics are averaged over seeds.

    Returns the finished runs. If no run has finished, returns the runs that have logged some
    metrics and have not diverged.
    """
    finished = [each for each in outcomes if each.summary]
    return finished or [each for each in outcomes if each.history and not each.diverged]


def status(outcomes: Sequence[Outcome]) -> str:
    """Describes a variant's runs that ended before their last step, such as "1 of 3 diverged"."""
    counts = {
        "diverged": sum(run.diverged is not None for run in outcomes),
        "unfinished": sum(not (run.summary or run.diverged) for run in outcomes),
        "stopped early": sum(run.steps < run.config.steps for run in outcomes if run.summary),
    }
    return ", ".join(f"{n} of {len(outcomes)} {what}" for what, n in counts.items() if n)


def mean_and_error(values: Sequence[Any]) -> tuple[np.ndarray, np.ndarray]:
    """Returns the mean over seeds (the first axis) and its standard error.

    With a single seed, the standard error is NaN.
    """
    with np.errstate(invalid="ignore"):
        mean = np.mean(values, axis=0)
        if len(values) == 1:
            return mean, np.full_like(mean, np.nan)
        return mean, np.std(values, axis=0, ddof=1) / np.sqrt(len(values))
