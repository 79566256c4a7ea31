"""Finds out which columns (named arrays) of a batch a loss function uses."""

from typing import Any

import jax

from jaxdec.data.dataset import Batch, abstract_batch
from jaxdec.data.normalize import columns
from jaxdec.run.tasks.objective import Objective
from jaxdec.xla import internals


def columns_read(objective: Objective, rows: int, batch: Batch, train: bool) -> set[str]:
    """Returns the names of the batch's arrays that affect the loss, its metrics or model state.

    Args:
      objective: The model and its loss, which are traced and not run.
      rows: The number of examples to trace with.
      batch: Examples that provide the structure and the shapes.
      train: Whether to trace training or evaluation.
    """

    def outputs(batch: Batch, *model: Any) -> Any:
        params, statistics, frozen = model
        return objective(params, statistics, frozen, batch, jax.random.key(0), train=train)

    pure = objective.pure
    model = pure.params, pure.statistics, pure.frozen
    jaxpr = jax.make_jaxpr(outputs)(abstract_batch(batch, rows), *model).jaxpr
    _, used = internals.dce_jaxpr(jaxpr)
    return {column for column, is_used in zip(columns(batch), used, strict=False) if is_used}
