"""Decides which metrics of a test set are computed exactly, and which are estimated by batches."""

import dataclasses
import functools
import math
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.data.dataset import abstract_batch
from jaxdec.distributed.placement import Placement
from jaxdec.errors import print_warning, setting
from jaxdec.run.evaluation import eval_batches
from jaxdec.run.evaluation.all_rows import AllRows, Trace
from jaxdec.run.evaluation.by_batches import ByBatches
from jaxdec.run.tasks import pooled_metrics
from jaxdec.run.tasks.objective import REPORTED, WEIGHT, Objective
from jaxdec.xla.tracing import jaxprs

# The most memory for the exact form of a test set's metrics: what all scored models keep of their
# batches, and the intermediate arrays of one, as if none were freed.
MOST_BYTES = 2**30
# The most equations that a loop in Python may add to a trace on all rows.
MOST_EQUATIONS = 2**12
# The memory that NumPy may take to make an entry of a constant: some temporaries in float64.
_BYTES_PER_ENTRY = 32
_NOT_JOINED = "their rows are not just summed"


class Plans(NamedTuple):
    """How the metrics of a test set are computed.

    Attributes:
      exact: The plan of those that are exact, if any.
      reason: Why the others are estimates, or None if there are no others.
      bytes_per_row: If those estimates depend on which rows share a batch, the size of the loss's
        intermediate arrays for one row. Otherwise 0.
      keeps_order: Whether their batches must have consecutive rows.
      needs_pooling: Whether there may be functions of sums among the estimates.
    """

    exact: AllRows | None
    reason: str | None = None
    bytes_per_row: int = 0
    keeps_order: bool = True
    needs_pooling: bool = True


@dataclasses.dataclass(frozen=True)
class Planner:
    """Traces a loss to make its plans, and keeps them.

    Attributes:
      objective: The model and its loss.
      mesh: The placement, if a node has several devices, for which the loss is then traced.
      known: The plans so far, which runs with this model and loss share.
      few: The number of rows in a training microbatch, on which the loss is cheap to trace.
      pools: The setting `eval_pooled`.
      is_quiet: Whether another process explains the estimates.
    """

    objective: Objective
    mesh: Placement | None
    known: dict[Any, Any]
    few: int
    pools: bool
    is_quiet: bool

    def __call__(
        self, like: PyTree, rows: int, models: int, names: Collection[str] | None = None
    ) -> Plans:
        """Returns the plans for some `models` and metrics, on `rows` rows like those of a batch."""
        key = "plans", repr(abstract_batch(like, rows)), models, names and tuple(sorted(names))
        return self._once(key, lambda: self._plans(like, rows, models, names))

    def joined(self, name: str, like: PyTree, sizes: Collection[int], models: int) -> Plans:
        """Returns the plans for the test set `name`, whose batches of `sizes` the user has made.

        A metric is exact only if the batches yield the same sums whether they are joined or not.
        """
        key = "joined", name, repr(abstract_batch(like, 1)), tuple(sizes), models, self.pools
        return self._once(key, lambda: self._joined(name, like, sizes, models))

    def _joined(self, name: str, like: PyTree, sizes: Collection[int], models: int) -> Plans:
        found: list[dict[str, Any]] = []
        for rows in (*({min(sizes), max(sizes)} - {1} or (2, 3)), sum(sizes)):
            if isinstance(trace := self.trace(like, rows), str):
                return Plans(None, trace)
            plans = {k: AllRows(trace, [k]) for k in trace.outputs}
            found.append({k: x.digests for k, x in plans.items() if x.has_only_sums})
            names = {k for k, x in found[0].items() if all(x == each.get(k) for each in found)}
            if names <= {WEIGHT}:
                return Plans(None, _NOT_JOINED, needs_pooling=False)
        pooled = names.intersection(self.other_than_means(abstract_batch(like, max(sizes)))[0])
        if pooled and self.pools:
            self._say(
                f"the test metrics {_listed(name, pooled)} are computed from the sums of all "
                f"batches together; {setting('eval_pooled')}=False averages each batch's own value"
            )
        exact = self(like, sum(sizes), models, names if self.pools else names - pooled).exact
        if exact and plans.keys() - {WEIGHT} <= {*exact.names}:
            return Plans(exact)
        reason = _NOT_JOINED if self.pools else f"{setting('eval_pooled')}=False"
        return Plans(exact, reason, needs_pooling=False)

    def other_than_means(self, batch: PyTree) -> tuple[list[str], list[str]]:
        """Returns `pooled_metrics.other_than_means`."""
        find = functools.partial(pooled_metrics.other_than_means, self.objective, batch, self.few)
        return self._once(("other than means", repr(batch)), find)

    def estimates(self, batch: PyTree, exact: Collection[str], *, is_given: bool) -> ByBatches:
        """Returns the plan for all metrics but the `exact` ones, from batches like `batch`.

        `is_given` says whether the user has made the batches.
        """
        shapes = jax.eval_shape(lambda x: x, batch)
        options: Any = {"train": False, "trusts_loss": not is_given, "few": self.few}
        find = functools.partial(pooled_metrics.find, self.objective, shapes, **options)
        return ByBatches(self._once(("pooling", repr(shapes), is_given), find), frozenset(exact))

    def explain(self, name: str, exact: Collection[str], reason: str, *, is_given: bool) -> None:
        """Says once why metrics of the test set `name` come from batches."""
        which = f"the metrics of the test set {name}".rstrip()
        but = f", except {_listed('', others)}," if (others := {*exact} - {WEIGHT}) else ""
        what, remedy = "estimates from batches", "score the set as one batch (eval_batch)"
        if is_given:
            what, remedy = "means over your batches or nodes", "pass arrays or a dataset"
        self._say(
            f"{which}{but} are {what}, because {reason}; for their values on all rows, {remedy}, "
            "or compute them in scores="
        )

    def _say(self, message: str) -> None:
        if not self.is_quiet:
            self._once(message, lambda: print_warning(message))

    def _once[T](self, key: Any, make: Callable[[], T]) -> T:
        if key not in self.known:
            self.known[key] = make()
        return self.known[key]

    def _plans(self, like: PyTree, rows: int, models: int, wanted: Collection[str] | None) -> Plans:
        def is_possible(plan: AllRows) -> bool:
            return not plan.kernel and plan.bytes(models) <= MOST_BYTES

        names: list[str] = []
        exact, reason = None, _too_large(rows)
        if isinstance(trace := self.trace(like, rows), Trace):
            if is_possible(whole := AllRows(trace, wanted or trace.outputs)):
                return Plans(whole)
            weight = {WEIGHT}.intersection(whole.names)  # A mean over nodes needs it.
            for name in sorted({*whole.names} - weight, key=lambda name: name != REPORTED):
                names += [name] * is_possible(AllRows(trace, {*names, name, *weight}))
            exact = AllRows(trace, {*names, *weight}) if names else None
            if whole.kernel:
                return Plans(exact, f"the model may mix rows in or before {whole.kernel}")
        elif trace != reason:
            return Plans(None, trace)
        size = min(rows, eval_batches.MAX_EVAL_BATCH)
        if isinstance(usual := self._traced(like, size)[0], str):
            return Plans(exact, reason)
        bytes_per_row = max(1, jaxprs.intermediate_bytes(usual.flow.jaxpr) // size)
        keeps_order = AllRows(usual, usual.outputs.keys() - names).divides_rows
        return Plans(exact, reason, bytes_per_row, keeps_order)

    def trace(self, like: PyTree, rows: int) -> Trace | str:
        """Returns the loss on `rows` rows, or why there is no such trace.

        Two small traces tell beforehand what Python and NumPy would build for the large one.
        """
        small, overflows = self._traced(like, self.few)
        double = self._traced(like, 2 * self.few)[0] if rows > 2 * self.few else None
        if isinstance(small, Trace) and isinstance(double, Trace):
            (count, entries), (more, larger), factor = _size(small), _size(double), rows / self.few
            if (more - count) * factor > MOST_EQUATIONS:
                return f"the loss loops over its rows in Python, and there are {rows:,}"
            pairs = zip(entries, larger, strict=False)
            grown = sum(x * factor ** math.log2(y / x) for x, y in pairs if 0 < x < y)
            if grown * _BYTES_PER_ENTRY > MOST_BYTES:
                return _too_large(rows)
        trace, more = self._traced(like, rows)
        if more > overflows:
            return f"a number in the loss overflows its dtype on {rows:,} rows"
        twin = self._traced(like, 2 * rows)[0] if rows == self.few else small
        if isinstance(trace, Trace) and isinstance(twin, Trace):
            trace.compare(twin)
        return trace

    def _traced(self, like: PyTree, rows: int) -> tuple[Trace | str, int]:
        batch = abstract_batch(like, rows)
        return self._once(("trace", repr(batch)), lambda: self._trace(batch, rows))

    def _trace(self, batch: PyTree, rows: int) -> tuple[Trace | str, int]:
        """Returns the trace on a batch or why it fails, and how many of its constants overflow."""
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
                found.append(Trace(metrics, model, batch, self._once("tails", dict)))
            return x

        try:
            if self.mesh is None:
                trace(None)
            else:
                self.mesh.lift(trace, donate_argnums=()).lower(self.mesh.abstract(np.int32(0)))
        except Exception as error:  # If the loss also fails on a batch, it is raised there.
            failure = f"{type(error).__name__}: {str(error).strip().partition('\n')[0]}"
            return f"the loss fails on {rows:,} rows at once ({failure})", 0
        return found[0], len(overflows)


def _size(trace: Trace) -> tuple[int, list[int]]:
    """Returns the number of a trace's equations, and the size of each of its constant arrays."""
    equations = list(jaxprs.walk(trace.flow.jaxpr.eqns))
    literals: list[Any] = [v for x in equations for v in x.invars if isinstance(v, core.Literal)]
    return len(equations), [
        x.size for x in (*trace.constants, *(v.aval for v in literals)) if x.ndim
    ]


def _too_large(rows: int) -> str:
    most = f"{MOST_BYTES / 2**30:g} GiB"
    return f"they or the model mix rows, which on all {rows:,} would take more than {most}"


def _listed(test_set: str, names: Collection[str]) -> str:
    return ", ".join(f"{test_set}/{name}".lstrip("/") for name in sorted(names))


def isolated(f: Callable[[], PyTree]) -> PyTree:
    """Calls `f` as on the only node, so that its collectives see an axis "node" of size 1.

    A score must not depend on other nodes' batches or models.
    """
    return jax.tree.map(lambda x: x[0], jax.vmap(f, axis_name="node", axis_size=1)())
