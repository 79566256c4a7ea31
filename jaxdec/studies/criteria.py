"""Says which metric chooses a method's settings, and whether a metric should fall or rise."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from ml_collections import ConfigDict

from jaxdec import errors
from jaxdec.config import factories, used_code
from jaxdec.config.metric_names import OF_TEST, OF_VALIDATION, on_validation
from jaxdec.config.task import VALIDATION
from jaxdec.loop.curves import measure
from jaxdec.studies.outcome import BEST, LAST, Outcome

_GLOBAL = (*factories.ALL_REDUCING, "slowmo")  # They average over all nodes on any graph.


class Criterion(NamedTuple):
    """A metric, with the sign 1 if lower values are better, and -1 if higher ones are."""

    metric: str
    sign: int = 1


def usual_sign(metric: str) -> int | None:
    """Returns the sign of a loss, an accuracy or the consensus distance, and otherwise None."""
    if measure(metric).endswith(("loss", "consensus_distance")):
        return 1
    return -1 if measure(metric).endswith("accuracy") else None


def title(metric: str, *, is_validation: bool) -> str:
    """Returns what a table calls a metric. With `is_validation`, a split has replaced the test set.

    >>> title("eval/loss_node_mean", is_validation=False)
    'test loss of nodes'
    """
    if metric.startswith((f"{LAST}eval/", f"{BEST}eval/")):
        model, _, name = metric.partition("/")
        return f"{model} {title(name, is_validation=is_validation)}"
    if metric.startswith("eval/") and metric.count("/") == 1:
        metric = metric.replace("eval", VALIDATION if is_validation else "test", 1)
    return re.sub("[/_]", " ", metric.removeprefix("eval/").replace("_node_mean", " of nodes"))


def parse(tune_on: object) -> Criterion:
    """Returns the criterion that the argument `tune_on` states, or raises a `ConfigError`.

    >>> parse("eval/accuracy").sign, parse("min:eval/error")
    (-1, Criterion(metric='eval/error', sign=1))
    """
    if not isinstance(tune_on, str):
        raise errors.ConfigError(f"{tune_on=} must name a metric, such as 'eval/accuracy'")
    direction, _, metric = tune_on.partition(":")
    if direction in ("min", "max"):
        return Criterion(metric, 1 if direction == "min" else -1)
    if sign := usual_sign(tune_on):
        return Criterion(tune_on, sign)
    raise errors.ConfigError(
        f"{tune_on=} does not say whether that metric should fall or rise; use 'min:{tune_on}' or "
        f"'max:{tune_on}'"
    )


def check(tune_on: object) -> None:
    """Raises a `ConfigError` unless a study may be tuned on `tune_on`."""
    if (metric := parse(tune_on).metric).startswith(OF_TEST):
        raise errors.ConfigError(
            f"{tune_on=} would let the test set choose; use "
            f"'eval/{metric.removeprefix(OF_TEST)}', which means the validation data"
        )


def have_validation(runs: Sequence[Outcome]) -> bool:
    """Returns whether some of the runs were evaluated on validation data."""
    return any(run.only_tunes or _validation_loss(run) for run in runs)


def of_validation(runs: Sequence[Outcome]) -> Criterion:
    """Returns the criterion for runs with validation data.

    Raises:
      ConfigError: `tune_on` names no metric of a finished run's validation.
    """
    finished = [run for run in runs if run.summary]
    if tune_on := runs[0].tune_on:
        metric, sign = parse(tune_on)
        recorded = [_recorded(run, metric) for run in finished]
        return Criterion(recorded[0] if recorded else metric, sign)
    loss = next(filter(None, map(_validation_loss, runs)), "eval/loss")
    return Criterion(loss + "_node_mean" * (bool(finished) and all(map(_is_personal, finished))))


def _validation_loss(run: Outcome) -> str | None:
    return on_validation("eval/loss", run.metrics)


def _recorded(run: Outcome, metric: str) -> str:
    """Returns the name under which a run has the metric on its validation data."""
    names = [name for name in sorted(run.metrics) if not name.endswith("_nodes")]
    if not run.is_validated:  # The other evaluations are those of the test data.
        if found := on_validation(metric, names):
            return found
        validated = [
            x.replace(OF_VALIDATION, "eval/", 1) for x in names if x.startswith(OF_VALIDATION)
        ]
        names = [x for x in names if not x.startswith("eval/") or x in run.logged] + validated
    if metric not in names:
        raise errors.ConfigError(
            f"tune_on={run.tune_on!r} names no metric of the validation runs; "
            + errors.suggestion(metric, names)
        )
    return metric


def _is_personal(run: Outcome) -> bool:
    """Returns whether each node keeps its own model, and is evaluated only on its own data."""
    losses = [x for x in run.metrics if re.fullmatch("eval/(.*/)?loss", x) and x not in run.logged]
    # Only data that belongs to the nodes has this metric.
    is_own = bool(losses) and all(f"{name}_worst_tenth" in run.metrics for name in losses)
    return is_own and "algorithm" in run.config and not _resets_nodes(run.config)


def _resets_nodes(config: ConfigDict) -> bool:
    """Returns whether a global average replaces the nodes' models."""
    name = config.outer.name if config.local_steps else config.algorithm.name
    if name == factories.OWN or name in used_code.registered_in_config(config):
        return False  # The user's method may exchange only a part of the model.
    is_complete = config.topology.name == "complete" and not config.topology.lazy
    return is_complete or bool(config.topology.mean_every) or name in _GLOBAL
