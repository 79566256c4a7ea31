"""Tells a step that the optimizer has skipped from a run that has diverged."""

import collections
import functools
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.errors import TrainingDivergedError, print_warning
from jaxdec.training.identity import probes
from jaxdec.training.reporting.metrics import check_finite, failed_nodes, finite
from jaxdec.training.run import Run

MAX_IN_A_ROW = 10  # A run ends when this many consecutive steps of one node have failed.


class Failures:
    """Counts the steps whose loss or gradient is not finite.

    Its methods raise `TrainingDivergedError` if the optimizer does not skip such steps, or if a
    node has `MAX_IN_A_ROW` of them in a row.
    """

    def __init__(self, run: Run):
        self._run = run
        self._in_a_row: collections.Counter[str] = collections.Counter()
        self._checked = 0  # The latest step that `check_steps` has seen.

    def check(self, metrics: Mapping[str, Any], whose: str, when: str) -> bool:
        """Returns whether a worker's step succeeded. `whose` and `when` describe it in messages."""
        try:
            check_finite(metrics, whose, when)
        except TrainingDivergedError:
            if not self._optimizer_skips:
                raise
            self._count([whose], when)
            return False
        del self._in_a_row[whose]
        return True

    def check_steps(self, entries: Sequence[dict[str, list[float]]], taken: int) -> None:
        """Checks all nodes' metrics of consecutive steps, the last of which is step `taken`."""
        for step, entry in enumerate(entries, taken - len(entries) + 1):
            if step <= self._checked:
                continue
            failed = [f"node {i}" for i in failed_nodes(entry)]
            self._in_a_row = collections.Counter({x: self._in_a_row[x] for x in failed})
            if failed and self._optimizer_skips:
                self._count(failed, f"step {step}")
            elif failed:
                finite([entry], step)
        self._checked = taken

    def _count(self, failed: Sequence[str], when: str) -> None:
        self._in_a_row.update(failed)
        [(whose, count)] = self._in_a_row.most_common(1)
        if count >= MAX_IN_A_ROW:
            raise TrainingDivergedError(
                f"the loss or gradient of {whose} is not finite at {when}, for the {count}th time "
                "in a row; check the data, or lower the learning rate; earlier checkpoints are kept"
            )
        if self._run.processes.is_first:
            more = f" and {len(failed) - 1} more" if len(failed) > 1 else ""
            print_warning(
                f"the loss or gradient of {failed[0]}{more} is not finite at {when}; the run "
                "continues, because its optimizer skips such steps"
            )

    @functools.cached_property
    def _optimizer_skips(self) -> bool:
        run = self._run
        optimizer = probes.optimizers(run).get("optimizer")
        if optimizer is None:
            return False
        # If the trial fails, `check_parameters` and `MAX_IN_A_ROW` still end a diverged run.
        return probes.attempt(probes.probe_skipping, optimizer, run.model.params).get("skips", True)


def check_parameters(run: Run, params: PyTree, step: int) -> None:
    """Raises `TrainingDivergedError` on all processes if some node's parameters are not finite."""

    def is_valid(x: Any) -> Any:
        # On a CPU, NumPy reads an array in place, and nothing has to be compiled.
        xp: Any = np if isinstance(x, np.ndarray) or x.device.platform == "cpu" else jnp
        return ~xp.isnan(x).any() if run.objective.has_infinite else xp.isfinite(x).all()

    valid = [is_valid(shard) for x in jax.tree.leaves(params) for shard in _own_shards(x)]
    if run.processes.any(not all(valid)):
        raise TrainingDivergedError(
            f"a parameter of the model is not finite at step {step}; lower the learning rate, or "
            "check the data; earlier checkpoints are kept"
        )


def _own_shards(x: jax.Array | np.ndarray) -> list[Any]:
    if isinstance(x, np.ndarray):
        return [x]
    return [shard.data for shard in x.addressable_shards if shard.replica_id == 0]
