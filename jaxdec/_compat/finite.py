"""The checks of metrics that `training.reporting.metrics` had."""

from collections.abc import Mapping
from typing import Any

from jaxdec.errors import TrainingDivergedError
from jaxdec.training.reporting.metrics import failed_nodes, not_finite


def finite(entries: list[dict[str, list[float]]], taken: int) -> list[dict[str, list[float]]]:
    """Returns the metrics of the steps up to `taken`, or raises if one of these has failed."""
    for step, entry in enumerate(entries, taken - len(entries) + 1):
        if nodes := failed_nodes(entry):
            first = {x: entry[f"train/{x}_nodes"][nodes[0]] for x in ("loss", "gradient_norm")}
            check_finite(first, f"node {', '.join(map(str, nodes))}", f"step {step}")
    return entries


def check_finite(metrics: Mapping[str, Any], whose: str, when: str) -> None:
    """Raises `TrainingDivergedError` if a worker's loss or gradient norm is not finite."""
    if what := not_finite(metrics):
        raise diverged(what, whose, when)


def diverged(what: str, whose: str, when: str) -> TrainingDivergedError:
    """Returns the error for a quantity that is not finite."""
    return TrainingDivergedError(
        f"the {what.replace('_', ' ')} of {whose} is not finite at {when}; lower the "
        "learning rate, or warm up for longer; earlier checkpoints are kept"
    )
