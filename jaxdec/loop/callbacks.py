"""Callbacks that run after each evaluation, including `EarlyStopping` and `KeepBest`."""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Collection, Mapping
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np

from jaxdec import errors
from jaxdec.config.metric_names import OF_TEST, on_test, on_validation


class NodeReader(Protocol):
    """Copies the model or the optimizer state of one of the nodes in `held`."""

    held: tuple[int, ...]

    def model(self, node: int) -> Any: ...

    def optimizer_state(self, node: int) -> Any: ...


class _BestSoFar(NamedTuple):
    """What `_since_best` knows about a metric after reading the history up to `step`."""

    step: int
    best: float = math.inf
    since_best: int = 0
    unused: float | None = None  # The latest value, if no evaluation has counted it.


class Progress:
    """The state of a run after an evaluation, as passed to each callback.

    Attributes:
      step: The number of completed steps.
      metrics: The latest value of every training and test metric.
      history: Every metric as `{step: value}` in the order of the steps, including those before a
        resume. Test metrics from before a change of the scoring, such as another `eval_examples`,
        are left out. The run keeps adding to it, so copy what you want to keep or change.
      logged: The numbers that callbacks have passed to `log` at this step.
      stops: Whether a callback has called `stop`.
      keeps_model: Whether a callback has called `keep_model`.
      outdated_until: The step of the last evaluation before a change of the scoring, or -1.
    """

    outdated_until = -1

    def __init__(
        self,
        step: int,
        history: dict[str, dict[int, Any]],
        model: Callable[[], Any],
        reader: NodeReader | None = None,
        reserved: Collection[str] = (),
    ):
        self.step, self.history, self._model = step, history, model
        self._reader, self._reserved = reader, reserved
        self.logged: dict[str, float] = {}
        self.metrics = {name: values[next(reversed(values))] for name, values in history.items()}
        self.stops = self.keeps_model = False
        self._watches: dict[Any, _BestSoFar] = {}  # A run keeps them for as long as `history`.

    @functools.cached_property
    def model(self) -> Any:
        """The mean model in evaluation mode."""
        return self._model()

    @property
    def nodes(self) -> tuple[int, ...]:
        """The nodes that this process trains, and can read. With one process, that is all nodes."""
        return self._open_reader().held

    def node(self, i: int) -> Any:
        """Returns a copy of the model of node `i` in evaluation mode, like `Result.node`.

        Raises:
          ConfigError: Another process trains that node, or the callback has returned.
        """
        return self._open_reader().model(i)

    def optimizer_state(self, i: int) -> Any:
        """Returns a copy of the optimizer state of node `i`, like `Result.optimizer_state`.

        Raises:
          ConfigError: Another process trains that node, or the callback has returned.
        """
        return self._open_reader().optimizer_state(i)

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Adds numbers to the run's history, logs and plots. Later callbacks can watch them.

        Raises:
          ConfigError: A value is not one real number, or the run uses its name itself.
        """
        for name, value in metrics.items():
            is_free = isinstance(name, str) and name not in self._reserved
            if not is_free or name.startswith("train/") or name.endswith("_nodes"):
                raise errors.ConfigError(
                    f"progress.log cannot use the name {name!r}; choose a string that the run does "
                    "not log itself, without the prefix 'train/' and the suffix '_nodes'"
                )
            number = np.asarray(value)
            if number.ndim or not np.can_cast(number.dtype, float, "same_kind"):
                raise errors.ConfigError(
                    f"progress.log got {name}={number.dtype}{list(number.shape)}; pass one real "
                    "number for each name"
                )
            self.logged[name] = self.metrics[name] = float(number)
            self.history.setdefault(name, {})[self.step] = float(number)

    def _open_reader(self) -> NodeReader:
        if self._reader is None:
            raise errors.ConfigError(
                f"the nodes of step {self.step} are gone, because training has continued; read "
                "them inside the callback"
            )
        return self._reader

    def _close(self) -> None:
        """Ends the access to the nodes, whose arrays the next step overwrites."""
        self._reader = None

    def stop(self) -> None:
        """Ends the run at this step on all hosts. A callback can also do so by returning True."""
        self.stops = True

    def keep_model(self) -> None:
        """Keeps the current mean model as `Result.best`, and saves it in the workdir."""
        self.keeps_model = True


type Callback = Callable[[Progress], object]
type Mode = Literal["min", "max"]


@dataclasses.dataclass(frozen=True)
class EarlyStopping:
    """A callback that stops a run when a metric no longer improves.

    It has no state of its own, so it works across a resume and can be shared by several runs.

    Attributes:
      metric: The metric to watch, by default "eval/loss". Such a name means the validation data if
        the run has any, and otherwise the test set. "eval/test/loss" always means the test set.
      patience: The run stops after this many evaluations in a row without improvement.
      min_delta: The smallest change that counts as an improvement.
      mode: Whether lower ("min") or higher ("max") is better. It can be omitted for a metric whose
        name ends in "loss" or "accuracy".

    Examples:
      >>> import numpy as np, optax, jaxdec
      >>> x = np.ones(128, "f")
      >>> result = jaxdec.fit(
      ...     np.zeros((), "f"), lambda w, x: ((w - x) ** 2).mean(), train=x, test=-x,
      ...     optimizer=optax.sgd(0.01), nodes=2, eval_every=10, verbose=False,
      ...     callbacks=[jaxdec.EarlyStopping("eval/loss", patience=2), jaxdec.KeepBest()],
      ... )
      >>> result.summary["steps"], result.best.summary["steps"]
      (30, 10)
    """

    metric: str | None = None
    patience: int = 3
    min_delta: float = 0.0
    mode: Mode | None = None

    def __post_init__(self) -> None:
        _sign(self.metric, self.mode)
        if self.patience < 1 or self.min_delta < 0:
            raise errors.ConfigError(f"{self} needs patience >= 1 and min_delta >= 0")

    def __call__(self, progress: Progress) -> None:
        metric = _watched_in(progress, self.metric)
        # A kept model that was scored again may still have statistics of an earlier recalibration.
        after = progress.outdated_until if metric.startswith("eval/") else -1
        count = _since_best(progress, metric, self.mode, self.min_delta, after)
        if count is not None and count >= self.patience:
            progress.stop()


@dataclasses.dataclass(frozen=True)
class KeepBest:
    """A callback that keeps the mean model with the best metric as `Result.best`.

    `EarlyStopping` has an example.

    Attributes:
      metric: The metric to watch, as in `EarlyStopping`.
      mode: Whether lower ("min") or higher ("max") is better, as in `EarlyStopping`.
    """

    metric: str | None = None
    mode: Mode | None = None

    def __post_init__(self) -> None:
        _sign(self.metric, self.mode)

    def __call__(self, progress: Progress) -> None:
        if _since_best(progress, _watched_in(progress, self.metric), self.mode) == 0:
            progress.keep_model()


def is_built_in(callback: Callback) -> bool:
    """Returns whether a callback runs none of the user's code."""
    return type(callback) in (EarlyStopping, KeepBest)


def watched(metric: str | None, recorded: Collection[str]) -> str:
    """Returns the name among the `recorded` metrics that a callback's `metric` stands for.

    >>> both = ["eval/loss", "eval/validation/loss"]
    >>> watched("eval/loss", both), watched("eval/test/loss", both), watched(None, ["eval/loss"])
    ('eval/validation/loss', 'eval/loss', 'eval/loss')
    """
    metric = "eval/loss" if metric is None else metric
    return on_validation(metric, recorded) or on_test(metric, recorded)


def _watched_in(progress: Progress, metric: str | None) -> str:
    """Like `watched`. It refuses a metric that the test set has, but the validation data lacks."""
    name = watched(metric, progress.history)
    is_of_default_set = name.startswith("eval/") and name.count("/") == 1
    is_own = name in progress._reserved  # Otherwise a callback has logged it.
    if (
        name == metric
        and is_of_default_set
        and is_own
        and on_validation("eval/loss", progress.history)
    ):
        raise errors.ConfigError(
            f"a callback watches {metric=}, which the validation data lacks; watch another metric, "
            f"or {OF_TEST + name.removeprefix('eval/')!r} to let the test set decide"
        )
    return name


def _sign(metric: str | None, mode: Mode | None) -> int:
    """Returns 1 if the metric should be minimized, and -1 if it should be maximized."""
    name = watched(metric, ())
    if mode == "min" or (mode is None and name.endswith("loss")):
        return 1
    if mode == "max" or (mode is None and name.endswith("accuracy")):
        return -1
    raise errors.ConfigError(
        f"mode={mode!r} does not say whether {name!r} should fall or rise; use 'min' or 'max'"
    )


def _since_best(
    progress: Progress, metric: str, mode: Mode | None, min_delta: float = 0, after: int = -1
) -> int | None:
    """Counts the evaluations since the metric last improved. NaN is never an improvement.

    Training metrics have their own interval, so an evaluation may have no new value. It then does
    not count. The result is None if that holds for the latest evaluation.
    """
    if metric.startswith("train/") and "train/loss" not in progress.history:
        return None
    scalars = [name for name in progress.history if not name.endswith("_nodes")]
    if metric not in scalars:
        raise errors.ConfigError(
            f"a callback watches metric={metric!r}, which this run has not recorded; "
            + errors.suggestion(metric, scalars)
        )
    values, evaluations = progress.history[metric], progress.history["consensus_distance"]
    key, is_new = (metric, mode, min_delta, after), False
    watch = progress._watches.get(key, _BestSoFar(after))
    for step in sorted({*_steps_after(watch.step, values), *_steps_after(watch.step, evaluations)}):
        progress._watches[key] = watch  # The latest step can still get values, so it is read again.
        _, best, count, value = watch
        value = _sign(metric, mode) * values[step] if step in values else value
        if step in evaluations:
            is_new = value is not None
            if value is not None:
                best, count = (value, 0) if value < best - min_delta else (best, count + 1)
            value = None
        watch = _BestSoFar(step, best, count, value)
    return watch.since_best if is_new else None


def _steps_after(step: int, values: dict[int, Any]) -> list[int]:
    return list(itertools.takewhile(lambda each: each > step, reversed(values)))
