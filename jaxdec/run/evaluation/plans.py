"""Decides which metrics of a test set are computed exactly, and which are estimated by batches."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.data.dataset import abstract_batch
from jaxdec.distributed.placement import Placement
from jaxdec.errors import print_warning
from jaxdec.run.evaluation import eval_batches
from jaxdec.run.evaluation.all_rows import AllRows, Trace
from jaxdec.run.evaluation.by_batches import ByBatches
from jaxdec.run.tasks import pooled_metrics
from jaxdec.run.tasks.objective import REPORTED, WEIGHT, Objective
from jaxdec.xla.tracing import jaxprs

# The most memory for the exact form of a test set's metrics: what all scored models keep of their
# batches, and the intermediate arrays of one, as if none were freed.
MOST_BYTES = 2**30


class Plans(NamedTuple):
    """How the metrics of a test set are computed.

    Attributes:
      exact: The plan of those that are exact, if any.
      reason: Why the others are estimates, or None if there are no others.
      bytes_per_row: If those estimates depend on which rows share a batch, the size of the loss's
        intermediate arrays for one row. Otherwise 0.
      keeps_order: Whether their batches must have consecutive rows.
      trace: The loss on all rows, if it could be traced.
    """

    exact: AllRows | None
    reason: str | None = None
    bytes_per_row: int = 0
    keeps_order: bool = True
    trace: Trace | None = None


@dataclasses.dataclass(frozen=True)
class Planner:
    """Traces a loss to make its plans, and keeps them.

    Attributes:
      objective: The model and its loss.
      mesh: The placement, if a node has several devices, for which the loss is then traced.
      known: The plans so far, which runs with this model and loss share.
      is_quiet: Whether another process explains the estimates.
    """

    objective: Objective
    mesh: Placement | None
    known: dict[Any, Any]
    is_quiet: bool = False

    def __call__(self, like: PyTree, rows: int, models: int) -> Plans:
        """Returns the plans for scoring some `models` on `rows` rows like those of a batch."""
        batch = abstract_batch(like, rows)
        key = "plans", repr(batch), models, repr(self.mesh)
        return self._once(key, lambda: self._plans(batch, abstract_batch(like, 2), models))

    def estimates(self, batch: PyTree, exact: frozenset[str] = frozenset()) -> ByBatches:
        """Returns the plan for all metrics but the `exact` ones, from batches like `batch`."""
        shapes = jax.eval_shape(lambda x: x, batch)
        find = functools.partial(pooled_metrics.find, self.objective, shapes, train=False)
        return ByBatches(self._once(("pooling", repr(shapes)), find), exact)

    def explain(self, name: str, exact: frozenset[str], reason: str) -> None:
        """Says once why metrics of the test set `name` are estimates."""
        which = f"the metrics of the test set {name}".rstrip()
        but = f", except {', '.join(sorted(exact - {WEIGHT}))}," if exact - {WEIGHT} else ""
        message = (
            f"{which}{but} are estimates from batches, because {reason}; for exact values, score "
            "the set as one batch (eval_batch), or compute them in scores="
        )
        if not self.is_quiet:
            self._once(message, lambda: print_warning(message))

    def _once[T](self, key: Any, make: Callable[[], T]) -> T:
        if key not in self.known:
            self.known[key] = make()
        return self.known[key]

    def _plans(self, batch: PyTree, few: PyTree, models: int) -> Plans:
        rows = eval_batches.row_count(batch)
        try:
            trace, overflows = self._trace(batch)
            if overflows and overflows > self._trace(few)[1]:
                return Plans(None, f"a number in the loss overflows its dtype on {rows:,} rows")
        except Exception as error:  # If the loss also fails on a batch, it is raised there.
            failure = f"{type(error).__name__}: {str(error).strip().partition('\n')[0]}"
            return Plans(None, f"the loss fails on all {rows:,} rows at once ({failure})")

        def is_possible(plan: AllRows) -> bool:
            return not plan.kernel and plan.bytes(models) <= MOST_BYTES

        if is_possible(whole := AllRows(trace, trace.outputs)):
            return Plans(whole, trace=trace)
        names: list[str] = []
        for name in sorted(trace.outputs, key=lambda name: name != REPORTED):
            names += [name] * is_possible(AllRows(trace, [*names, name]))
        exact = AllRows(trace, names) if names else None
        if whole.kernel:
            return Plans(exact, f"the model may mix rows in or before {whole.kernel}", trace=trace)
        reason = (
            f"they or the model mix rows, which on all {rows:,} would take more than "
            f"{MOST_BYTES / 2**30:g} GiB"
        )
        size = min(rows, eval_batches.MAX_EVAL_BATCH)
        usual = self._trace(abstract_batch(batch, size))[0] if size < rows else trace
        bytes_per_row = max(1, jaxprs.intermediate_bytes(usual.flow.jaxpr) // size)
        keeps_order = AllRows(trace, trace.outputs.keys() - names).divides_rows
        return Plans(exact, reason, bytes_per_row, keeps_order, trace)

    def _trace(self, batch: PyTree) -> tuple[Trace, int]:
        """Returns the trace of the loss on a batch, and how many of its constants overflow."""
        objective, pure = self.objective, self.objective.pure
        model = pure.params, pure.statistics, objective.at_step(pure.frozen, np.int32(0))
        found, overflows = [], []

        def metrics(model: PyTree, batch: PyTree) -> Any:
            def call() -> Any:
                key = jax.random.fold_in(jax.random.key(0), 0)
                params, statistics, frozen = model
                return objective(params, statistics, frozen, batch, key, train=False)[1]

            return isolated(call) if objective.spans_nodes else call()

        def trace(x: Any) -> Any:
            with np.errstate(over="call", call=lambda *_: overflows.append(1)):
                found.append(Trace(metrics, model, batch))
            return x

        if self.mesh is None:
            trace(None)
        else:
            self.mesh.lift(trace, donate_argnums=()).lower(self.mesh.abstract(np.int32(0)))
        return found[0], len(overflows)


def isolated(f: Callable[[], PyTree]) -> PyTree:
    """Calls `f` as on the only node, so that its collectives see an axis "node" of size 1.

    A score must not depend on other nodes' batches or models.
    """
    return jax.tree.map(lambda x: x[0], jax.vmap(f, axis_name="node", axis_size=1)())
