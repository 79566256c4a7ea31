"""Tells a failed step that has done no harm from a run that has diverged."""

import collections
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec.errors import TrainingDivergedError, print_warning
from jaxdec.gossip import feedback
from jaxdec.identity import traces
from jaxdec.loop.reporting.metrics import MUST_BE_FINITE, failed_nodes, not_finite
from jaxdec.run.program import Program
from jaxdec.workdir.array_names import named_leaves
from jaxdec.xla.calls import determinism

MAX_IN_A_ROW = 10  # A run ends when this many consecutive steps of one node have failed.

_PARTS = {
    "params": "a parameter of the model",
    "statistics": "a statistic of the model",
    "opt_state": "the optimizer's state",
}
NonFinite = Mapping[str, int]  # By the name of an array: 1 if it has overflowed, 2 if it has a NaN.
_Shard = tuple[Any, np.ndarray | None]  # An array, and which of its rows count, unless all do.


class _FailedStep(NamedTuple):
    description: str
    step: int | None


class DivergenceTracker:
    """Follows the steps whose loss or gradient is not finite, and the state that they leave.

    A user's optimizer may skip such a step, which only the state can show. Built-in algorithms
    never do. The methods raise `TrainingDivergedError` if the run cannot continue.

    Args:
      program: The run's program.
      allowed: The result of `non_finite` for the state from which it starts.
      bad_columns: Returns the columns of a step's batch that are not finite, as far as is known.
    """

    def __init__(
        self,
        program: Program,
        allowed: NonFinite,
        bad_columns: Callable[[int], Sequence[str]] = lambda step: (),
    ):
        self._program, self._scored = program, program.settings.scored
        self._allowed = allowed
        self._bad_columns = bad_columns
        self._in_a_row: dict[str, list[_FailedStep]] = {}
        self._pending: list[_FailedStep] = []
        self._checked = 0  # The latest step that `check_steps` has seen.

    @property
    def needs_state(self) -> bool:
        """Whether a step has failed since the state was last checked."""
        return bool(self._pending)

    def check(self, metrics: Mapping[str, Any], whose: str, when: str) -> bool:
        """Returns whether a worker's step succeeded. `whose` and `when` describe it in messages."""
        if what := not_finite(metrics):
            self._count([whose], what, when, None)
        else:
            self._in_a_row.pop(whose, None)
        return what is None

    def check_steps(self, entries: Sequence[dict[str, list[float]]], taken: int) -> None:
        """Checks all nodes' metrics of consecutive steps, the last of which is step `taken`."""
        for step, entry in enumerate(entries, taken - len(entries) + 1):
            if step <= self._checked:
                continue
            nodes = failed_nodes(entry, self._scored)
            failed = [f"node {i}" for i in nodes]
            self._in_a_row = {x: self._in_a_row.get(x, []) for x in failed}
            if failed:
                what = not_finite({x: entry[f"train/{x}_nodes"][nodes[0]] for x in MUST_BE_FINITE})
                self._count(failed, str(what), f"step {step}", step)
        self._checked = taken

    def check_state(self, state: Any, step: int) -> None:
        """Checks the state after `step` steps. All processes must call this."""
        damage = self.damage(state)
        if self._program.processes.any(bool(damage)):
            damage = damage or "the state of another process"
        self.conclude(damage, step)

    def damage(self, state: Any) -> str:
        """Describes an array of this process that is newly non-finite, or returns ""."""
        for name, level in non_finite(state, self._scored).items():
            if level > self._allowed.get(name, 0):
                return f"{_PARTS[name.split('.')[0]]} ({name})"
        return ""

    def conclude(self, damage: str, step: int) -> None:
        """Ends the run if any process has found `damage`, or else warns of the failed steps."""
        if damage:
            raise self._error(f"{damage} is too large or not finite at step {step}")
        for failure in self._pending if self._program.processes.is_first else ():
            print_warning(f"{failure.description}; the run continues, because its state is finite")
        self._pending.clear()

    def _count(self, failed: Sequence[str], what: str, when: str, step: int | None) -> None:
        more = f" and {len(failed) - 1} more" if len(failed) > 1 else ""
        failure = _FailedStep(f"the {what} of {failed[0]}{more} is not finite at {when}", step)
        self._pending.append(failure)
        if "optimizer" not in traces.optimizers(self._program):
            raise self._error()
        for whose in failed:
            self._in_a_row.setdefault(whose, []).append(failure)
            if len(self._in_a_row[whose]) >= MAX_IN_A_ROW:
                raise self._error(
                    f"{whose} fails at {when}, for the {MAX_IN_A_ROW}th time in a row"
                )

    def _error(self, *findings: str) -> TrainingDivergedError:
        """Blames the first of the longest series of failures that goes on, or else the latest."""
        remedy = "check the data for missing values, or lower the learning rate"
        if self._program.objective.scales_loss:
            remedy += ", or use float32 instead of float16, whose largest number is 65504"
        if failures := max(self._in_a_row.values(), key=len, default=[]) or self._pending[-1:]:
            description, step = failures[0]
            findings = description, *findings
            if step is not None and (columns := self._bad_columns(step)):
                remedy = f"correct the NaN or infinity in that step's {' and '.join(columns)}"
        return TrainingDivergedError(
            f"{', and '.join(findings)}; {remedy}; earlier checkpoints are kept"
        )


def non_finite(state: Any, scored: np.ndarray | None = None) -> NonFinite:
    """Finds the arrays of a state whose shards in this process are not finite on `scored` nodes."""
    arrays, largest = _checked_arrays(state), collections.defaultdict(list)
    by_device: dict[jax.Device, list[tuple[str, _Shard]]] = collections.defaultdict(list)
    for name, x in arrays.items():
        for data, rows in _own_shards(x, scored):
            [device] = data.devices() if isinstance(data, jax.Array) else [None]
            if device is not None and device.platform != "cpu":
                by_device[device].append((name, (data, rows)))
            else:  # NumPy reads it in place, and nothing has to be compiled.
                largest[name].append(_largest(np.asarray(data), rows))
    started = [_largest_on_device([shard for _, shard in x]) for x in by_device.values()]
    for named, values in zip(by_device.values(), jax.device_get(started), strict=True):
        for (name, _), value in zip(named, values, strict=True):
            largest[name].append(value)
    found = {}
    for name, x in arrays.items():
        value = np.max([0.0, *map(float, largest[name])])
        limit = math.inf
        if name.startswith("params"):  # The square of a larger one overflows, and so will the loss.
            limit = math.sqrt(jnp.finfo(jnp.promote_types(x.dtype, "float32")).max)
        if not value < limit:
            found[name] = 1 + math.isnan(value)
    return found


def lower(state: Any, scored: np.ndarray | None) -> jax.stages.Lowered:
    """Lowers the program of `non_finite` for the shapes of a state on one accelerator."""
    return _largest_on_device.lower([(x, scored) for x in _checked_arrays(state).values()])


def _checked_arrays(state: Any) -> dict[str, Any]:
    arrays: dict[str, Any] = {}
    for part in _PARTS:
        arrays |= named_leaves({part: getattr(state, part)})
    # `skip_state` is how `optax.MultiSteps` describes its latest gradient, even a skipped one.
    # A delayed all-reduce keeps such a gradient, so that all nodes skip it in the next step.
    skipped = {"skip_state", feedback.UNSENT}
    return {k: x for k, x in arrays.items() if _is_float(x) and skipped.isdisjoint(k.split("."))}


def _is_float(x: Any) -> bool:
    return hasattr(x, "dtype") and jnp.issubdtype(x.dtype, jnp.inexact) and x.size > 0


def _own_shards(x: Any, scored: np.ndarray | None) -> list[_Shard]:
    shards = [((), x)]
    if isinstance(x, jax.Array) and len(x.sharding.device_set) > 1:
        shards = [(each.index, each.data) for each in x.addressable_shards if each.replica_id == 0]
    return [(data, None if scored is None else scored[index[:1]]) for index, data in shards]


def _largest(x: np.ndarray, rows: np.ndarray | None) -> Any:
    """Returns the largest magnitude in some rows of an array, or NaN if they have one."""
    x = x if rows is None else x[rows]
    x = abs(x) if np.iscomplexobj(x) else x
    wide = np.float32 if x.itemsize < 4 else x.dtype  # NumPy compares narrower floats slowly.
    with np.errstate(invalid="ignore"):
        most, least = (f.reduce(x, None, wide, initial=0) for f in (np.maximum, np.minimum))
        return np.maximum(most, -least)


@determinism.jit
def _largest_on_device(shards: Sequence[_Shard]) -> list[jax.Array]:
    """Like `_largest`, in one program for all arrays of a device."""

    def largest(x: jax.Array, rows: Any) -> jax.Array:
        size = jnp.abs(x).astype("float32" if x.real.itemsize < 8 else "float64")
        # The bits of magnitudes have their order, with NaN last. A maximum of floats may skip NaN.
        bits = size.view(f"uint{8 * size.itemsize}")
        where = None if rows is None else rows.reshape(-1, *[1] * (x.ndim - 1))
        return jax.lax.bitcast_convert_type(bits.max(initial=0, where=where), size.dtype)

    return [largest(*shard) for shard in shards]
