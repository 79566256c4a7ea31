"""Computes what a loss returns on all test rows at once, while the model sees one batch at a time.

The loss is traced on all rows. Its head is what provably treats the rows separately, and runs on
batches. These yield sums, maxima and the like, and for a formula such as a median a few numbers for
each row. The tail is the rest, and runs once, on the host.
"""

import functools
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError
from jaxdec.run.evaluation.eval_batches import row_count
from jaxdec.run.evaluation.tally import ROWS, Parts
from jaxdec.run.tasks import row_batches, row_digests, wide
from jaxdec.run.tasks.objective import Objective
from jaxdec.run.tasks.row_flow import Flow, Schedule
from jaxdec.run.tasks.row_links import Cut
from jaxdec.workdir import scale_state
from jaxdec.xla import internals
from jaxdec.xla.tracing import jaxprs
from jaxdec.xla.tracing.inlining import open_calls

# The prefixes of the primitives that need the model's devices.
_ON_DEVICES = ("cudnn_fusion", "dot_product_attention", "ffi_call", "pallas_call", "shard_map")
# What is kept of each row is held in batches, joined, stacked over the models, and by the tail.
_COPIES = 4


class WrongPlanError(ConfigError):
    """The real batches of a test set contradict the trace of its loss."""

    def __init__(self, plan: "AllRows", reason: str):
        super().__init__(f"the test set cannot be scored, because {reason}; pad it to one shape")
        self.plan, self.reason = plan, reason


class Trace:
    """A loss on all rows of a test set.

    Args:
      metrics: A function of a model's arrays and a batch.
      model: The shapes of those arrays.
      batch: The shapes of all rows.
      programs: The compiled tails, which the traces of one loss share.

    Attributes:
      flow: How its variables depend on the rows.
      constants: The values of its first inputs.
      outputs: The variable or literal of each metric.
      columns: Its inputs for the batch.
      sent: The variables that do not depend on the rows, and that a tail gets from the head,
        because they are smaller than the arrays of the model from which they come.
      steady: The ids of the equations whose `wide.extent` is known not to grow with the rows.
    """

    def __init__(self, metrics: Callable[..., Any], model: PyTree, batch: PyTree, programs: Any):
        closed, names = jax.make_jaxpr(metrics, return_shape=True)(model, batch)
        jaxpr, self.constants = open_calls(closed)
        jaxpr = internals.dce_jaxpr(jaxpr, instantiate=True)[0]
        self.outputs = dict(zip(sorted(names), jaxpr.outvars, strict=True))
        start = len(jaxpr.invars) - len(jax.tree.leaves(batch))
        self.columns: list[Any] = jaxpr.invars[start:]
        cuts = [None] * start + [Cut(0)] * len(self.columns)
        self.flow = Flow(jaxpr, cuts, row_count(batch))
        self.sent = set(jaxpr.invars[len(self.constants) : start])
        costs = {v: _bytes(v) for v in self.sent}
        for each in jaxpr.eqns:
            if cost := sum(costs.get(v, 0) for v in jaxprs.inputs_of(each)):
                for v in filter(self.flow.is_fixed, each.outvars):
                    costs[v] = min(cost, _bytes(v))
                    self.sent.update([v] * (_bytes(v) <= cost and not each.effects))
        self.programs, self.steady = programs, set[int]()

    def compare(self, twin: "Trace") -> None:
        """Sets `steady`, given a trace on another number of rows."""
        ours, theirs = self.flow.jaxpr.eqns, twin.flow.jaxpr.eqns
        if [x.primitive for x in ours] == [x.primitive for x in theirs]:
            pairs = zip(ours, theirs, strict=True)
            self.steady = {id(x) for x, y in pairs if wide.extent(x) == wide.extent(y)}

    @functools.cached_property
    def digests(self) -> dict[Any, row_digests.Digest]:
        """The digest of each variable that a tail may get from the head."""
        head = AllRows(self, self.outputs).head
        return dict(zip((v for v, _ in head.outputs), row_digests.of_outputs(head), strict=True))


class AllRows:
    """The `Plan` that gives some metrics of a `Trace` exactly.

    Attributes:
      names: The metrics.
      is_checked: Whether real rows have confirmed that the head treats them separately.
    """

    def __init__(self, trace: Trace, names: Collection[str]):
        self._trace, self.names, self.is_checked = trace, sorted(names), False
        flow = trace.flow
        needed = dict.fromkeys(jaxprs.variables(trace.outputs[name] for name in self.names))
        self._tail: list[Any] = []
        for each in reversed(flow.jaxpr.eqns):
            is_read = any(v in needed and not self._is_from_head(v) for v in each.outvars)
            may_write = jaxprs.has_reference(v for v in jaxprs.inputs_of(each) if v in needed)
            prints = (
                each.effects and id(each) not in flow.steps and len(names) == len(trace.outputs)
            )
            if is_read or may_write or prints:
                self._tail.append(each)
                needed |= dict.fromkeys(jaxprs.inputs_of(each))
        self._tail.reverse()
        made = {v for each in self._tail for v in each.outvars}
        self._kept = [v for v in needed if self._is_from_head(v) and v not in made]
        kinds = (ROWS if v in flow.cuts else flow.merges.get(v, "same") for v in self._kept)
        self._keys = [(kind, str(i)) for i, kind in enumerate(kinds)]

    @functools.cached_property
    def head(self) -> Schedule:
        """What runs on the batches."""
        flow = self._trace.flow
        return Schedule(flow, [(v, flow.cuts.get(v)) for v in self._kept], self._trace.constants)

    @property
    def digests(self) -> tuple[row_digests.Digest, ...]:
        """A value that is equal for plans whose heads compute the same from a batch."""
        return tuple(self._trace.digests[v] for v in self._kept)

    @property
    def has_only_sums(self) -> bool:
        """Whether the rows meet only in sums, and are treated alike wherever they are."""
        are_sums = all(kind in ("sum", "same") for kind, _ in self._keys)
        return are_sums and not self.kernel and not any(x.has_positions for x in self.digests)

    def _is_from_head(self, variable: Any) -> bool:
        flow = self._trace.flow
        return variable in flow.cuts or variable in flow.merges or variable in self._trace.sent

    def bytes(self, models: int) -> float:
        """Returns the memory for what several models keep, and for the intermediates of one."""
        flow = self._trace.flow
        kept = sum(_bytes(v) * (_COPIES if v in flow.cuts else 1) for v in self._kept)
        results = (v for each in jaxprs.walk(self._tail) for v in each.outvars)
        arrays = [v for v in results if isinstance(v.aval, jax.core.ShapedArray)]
        # Each iteration of a loop over the rows counts, which bounds its time as well.
        loops = [each for each in self._tail if each.params.get("length", 0) >= flow.rows]
        return (
            models * kept + jaxprs.bytes_of(arrays) + jaxprs.bytes_written(loops) + self.head.bytes
        )

    @property
    def kernel(self) -> str | None:
        """A part of the tail that the host cannot run, such as an accelerator's kernel."""
        if jaxprs.has_reference(jaxprs.free_inputs(self._tail)):
            return "a reference"
        names = (each.primitive.name for each in jaxprs.walk(self._tail))
        return next((name for name in names if name.startswith(_ON_DEVICES)), None)

    @property
    def divides_rows(self) -> bool:
        """Whether the tail divides the rows by their position, as into pairs or halves."""
        names, cuts = ("reshape", "slice", "split"), self._trace.flow.cuts
        dividing = (each for each in self._tail if each.primitive.name in names)
        return any(v in cuts for each in dividing for v in jaxprs.variables(each.invars[:1]))

    def __call__(
        self, objective: Objective, model: PyTree, batch: PyTree, numbers: jax.Array
    ) -> dict[str, Any]:
        params, statistics, frozen = model
        arrays = jax.tree.leaves((params, scale_state.without_loss_scale(statistics), frozen))
        return self._of_batch(arrays, jax.tree.leaves(batch), numbers)

    def _of_batch(self, model: list[Any], columns: list[Any], numbers: jax.Array) -> dict[str, Any]:
        flow, size = self._trace.flow, len(columns[0])
        traced = [((size, *v.aval.shape[1:]), v.aval.dtype) for v in self._trace.columns]
        if [(x.shape, x.dtype) for x in columns] != traced:
            raise WrongPlanError(self, "its rows differ in shape")
        window = row_batches.Window(flow.rows, size, numbers[1], numbers[2])
        found = row_batches.run(self.head, window, [*model, *columns])
        for i, v in enumerate(self._kept):
            if cut := flow.cuts.get(v):
                by_row = jnp.moveaxis(found[i], cut.axis, 0).reshape(cut.outer, size, -1)
                found[i] = by_row.swapaxes(0, 1).reshape(size, -1)
        return {name: x for (_, name), x in zip(self._keys, found, strict=True)}

    def parts(self, outputs: Mapping[str, Any], count: int) -> Parts:
        found = {}
        for kind, name in self._keys:
            x = outputs[name]
            if kind == ROWS:
                x = np.array(x[..., :count, :])
            elif isinstance(x, tuple):
                wrapped, rough = x
                period = 2.0 ** (8 * wrapped.dtype.itemsize)
                x = wrapped + period * np.round((rough.astype(float) - wrapped) / period)
            elif kind in ("sum", "prod"):
                x = x.astype(np.promote_types(x.dtype, float))
            found[kind, name] = x
        return found

    def metrics(self, totals: Parts, models: int) -> dict[str, np.ndarray]:
        flow, inputs = self._trace.flow, [totals[key] for key in self._keys]
        for i, v in enumerate(self._kept):
            if cut := flow.cuts.get(v):
                shape = list(v.aval.shape)
                moved = shape.pop(cut.axis), *shape
                by_row = inputs[i].reshape(models, flow.rows, cut.outer, -1).swapaxes(1, 2)
                inputs[i] = np.moveaxis(by_row.reshape(models, *moved), 1, cut.axis + 1)
        found = zip(self.names, self._compiled_tail(inputs, models), strict=True)
        return {name: x.astype(float) for name, x in found}

    @functools.cached_property
    def _compiled_tail(self) -> Callable[[Sequence[np.ndarray], int], list[np.ndarray]]:
        trace, read = self._trace, set(jaxprs.free_inputs(self._tail))
        outputs = [trace.outputs[name] for name in self.names]
        read.update(jaxprs.variables(outputs))
        flow = trace.flow
        constants = [
            x for x in zip(flow.jaxpr.invars, trace.constants, strict=False) if x[0] in read
        ]

        def grows(v: Any) -> bool:
            if not jnp.issubdtype(v.aval.dtype, jnp.integer) or flow.merges.get(v) in (
                "sum",
                "prod",
            ):
                return flow.merges.get(v) in ("sum", "prod")
            return trace.digests[v].has_positions if v in self._kept else flow.rows in v.aval.shape

        steady = {id(v) for v in (*self._kept, *dict(constants)) if not grows(v)} | trace.steady
        return wide.function(self._tail, self._kept, outputs, constants, steady, trace.programs)

    def check(self, batch: PyTree, count: int, parts_of: Callable[[PyTree, int], Parts]) -> None:
        """Checks that the parts of half a batch stay the same if its other rows are replaced.

        Args:
          batch: A padded batch.
          count: Its number of real rows.
          parts_of: Computes the parts of the first rows of a batch.

        Raises:
          WrongPlanError: They do not.
        """

        def replaced(x: Any) -> Any:
            rows = np.asarray(x)[np.arange(len(x)) % half]
            if not isinstance(x, jax.Array):
                return rows
            return jax.device_put(rows, x.sharding if x.committed else None)

        if half := count // 2:
            first, second = parts_of(batch, half), parts_of(jax.tree.map(replaced, batch), half)
            for key, x in first.items():
                x, y = np.asarray(x, complex), np.asarray(second[key], complex)
                scale = np.abs(x).max(initial=0, where=np.isfinite(x))
                if not np.allclose(x, y, 0, 1e-2 * scale, equal_nan=True):
                    raise WrongPlanError(self, "a row's results depend on its batch")
        self.is_checked = True


def _bytes(variable: core.Var) -> float:
    """Returns the size of an array on the host, which cannot hold random keys."""
    is_key = jnp.issubdtype(variable.aval.dtype, jax.dtypes.extended)  # type: ignore[attr-defined]
    return math.inf if is_key else jaxprs.bytes_of([variable])
