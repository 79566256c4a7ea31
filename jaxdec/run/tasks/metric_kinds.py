"""Sorts the metrics of a loss into means, functions of sums, and those that couple examples."""

from collections.abc import Collection
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.data.dataset import abstract_batch
from jaxdec.run.tasks.coupling import Form, Forms, Kind, of_constant
from jaxdec.run.tasks.objective import REPORTED, WEIGHT, Objective
from jaxdec.run.tasks.pooling import Pooling
from jaxdec.xla import internals
from jaxdec.xla.tracing import jaxprs
from jaxdec.xla.tracing.inlining import inline

# The most numbers that a metric may need from a training step, and from a test batch.
MOST_TRAINING_SUMS, MOST_TEST_SUMS = 2**9, 2**20
_PRIMES = (251, 257, 263)  # Four times one of them is about `MAX_EVAL_BATCH`.


class MetricKinds(NamedTuple):
    """How the metrics of several batches combine. Those that it does not name are means.

    Attributes:
      pooling: Computes the metrics that are functions of sums, if there are any.
      coupled: The metrics that depend on which examples share a batch.
      has_groups: Whether the loss divides the batch by position, as into pairs or halves.
      bytes_per_row: The size of the loss's intermediate arrays, per example.
    """

    pooling: Pooling | None
    coupled: frozenset[str] = frozenset()
    has_groups: bool = False
    bytes_per_row: int = 0


def find(objective: Objective, batch: PyTree, *, train: bool) -> MetricKinds:
    """Traces the loss on batches like `batch`, in training or in evaluation.

    A training metric that grows with the batch, such as a count, stays a mean over batches.
    """
    pure = objective.pure
    arrays = pure.params, pure.statistics, pure.frozen, abstract_batch(batch, 1)
    sizes = [x.size for x in jax.tree.leaves(arrays)]
    prime = min(_PRIMES, key=lambda p: sum(size % p == 0 for size in sizes))

    def traced(batch: PyTree) -> _Loss | None:
        try:
            return _Loss(objective, batch, prime, train=train)
        except Exception:  # The loss needs certain batches. Any other error recurs in the run.
            return None

    if (loss := traced(abstract_batch(batch, 4 * prime))) is None:
        loss = traced(batch)
        return MetricKinds(None if loss is None else _of_reported_loss(loss))
    forms = loss.forms()
    others = {k for k, x in loss.metrics.items() if not _is_mean(forms[x])}
    pooled = {k for k in others if loss.can_pool(forms, k)}
    if pooled and (larger := traced(abstract_batch(batch, 8 * prime))):
        # A number that the loss derives from the batch size must have been recognized as that.
        pooled = {k for k in pooled if loss.numbers(k) == larger.numbers(k)}
    coupled = (others - pooled) | {k for k, x in loss.metrics.items() if forms[x].uses_means}
    if forms.coupled_means:  # An estimated loss still determines its perplexity.
        forms = loss.forms(means=forms.coupled_means)
        pooled |= {k for k in others if loss.is_of_means(forms, k)}
    if train and pooled:
        pooled -= loss.pooling(forms, pooled).growing()
    pooling = loss.pooling(forms, pooled) if pooled else None
    size = max(1, jaxprs.intermediate_bytes(loss.jaxpr) // (4 * prime))
    return MetricKinds(pooling, frozenset(coupled), bool(coupled) and loss.has_groups(), size)


def _is_mean(form: Form) -> bool:
    return form.kind <= Kind.SUMMED and form.degree == 0


def _of_reported_loss(loss: "_Loss") -> Pooling | None:
    """Pools the functions of the reported loss, which needs no knowledge of the examples' axis."""
    known = dict.fromkeys(loss.examples, Form(Kind.COUPLED))
    forms = Forms(loss.jaxpr, known | {loss.metrics[REPORTED]: Form(Kind.SUMMED)}, 2**61 - 1)
    pooled = {name for name in loss.metrics if loss.is_of_means(forms, name)}
    return loss.pooling(forms, pooled) if pooled else None


class _Loss:
    """The metrics of a loss, traced on one batch.

    Attributes:
      jaxpr: The trace, without jitted calls.
      metrics: Its output for each metric, except the weight.
      examples: Its inputs for the batch.
    """

    def __init__(self, objective: Objective, batch: PyTree, prime: int, *, train: bool):
        def metrics(
            batch: PyTree, key: Any, step: Any, params: Any, state: Any, frozen: Any
        ) -> Any:
            frozen = objective.at_step(frozen, step)
            return objective(params, state, frozen, batch, key, train=train)[1]

        pure, key = objective.pure, jax.eval_shape(jax.random.key, 0)
        trace = jax.make_jaxpr(metrics, axis_env=[("node", 1)], return_shape=True)
        closed, names = trace(batch, key, np.int32(0), pure.params, pure.statistics, pure.frozen)
        self.jaxpr, constants = inline(closed)
        self._constants = dict(zip(self.jaxpr.invars, constants, strict=False))
        self.examples = self.jaxpr.invars[len(constants) :][: len(jax.tree.leaves(batch))]
        self.metrics = dict(zip(sorted(names), self.jaxpr.outvars, strict=True))
        self._weight, self._prime = self.metrics.pop(WEIGHT, None), prime
        self._most = MOST_TRAINING_SUMS if train else MOST_TEST_SUMS

    def forms(self, means: Collection[Any] = ()) -> Forms:
        """Analyzes the loss. The variables in `means` count as means over the examples."""
        known = {v: of_constant(x, self._prime) for v, x in self._constants.items()}
        known |= dict.fromkeys(self.examples, Form(Kind.SEPARATE))
        known |= dict.fromkeys(means, Form(Kind.SUMMED))
        return Forms(self.jaxpr, known, self._prime, self._weight)

    def can_pool(self, forms: Forms, name: str) -> bool:
        """Returns whether a metric can be computed outside the loss, from a few sums."""
        equations, sums = self._after_sums(forms, [name])
        are_sums = all(
            forms[x].kind in (Kind.ZERO, Kind.FIXED, Kind.SUMMED)
            and forms[x].degree in (0, 1)
            and any(
                jnp.issubdtype(x.aval.dtype, each) for each in (jnp.floating, jnp.integer, bool)
            )
            for x in sums
        )
        is_pure = not any(each.effects or jaxprs.axes_within(each) for each in equations)
        return are_sums and is_pure and 0 < jaxprs.size_of(sums) <= self._most

    def is_of_means(self, forms: Forms, name: str) -> bool:
        """Returns whether a metric is a function of means, and can be computed from these."""
        return forms[self.metrics[name]][:2] == (Kind.FUNCTION, 0) and self.can_pool(forms, name)

    def pooling(self, forms: Forms, names: Collection[str]) -> Pooling:
        equations, sums = self._after_sums(forms, names)
        metrics = {name: self.metrics[name] for name in sorted(names)}
        return Pooling(self.jaxpr, metrics, equations, [(x, forms[x].degree == 1) for x in sums])

    def _after_sums(self, forms: Forms, names: Collection[str]) -> tuple[list[Any], list[Any]]:
        """Returns the equations that compute metrics from sums, and the operands that they need."""
        needed = {id(self.metrics[name]): self.metrics[name] for name in sorted(names)}
        equations = []
        for each in reversed(self.jaxpr.eqns):
            made = [v for v in each.outvars if id(v) in needed and forms[v].kind == Kind.FUNCTION]
            if made:
                equations.append(each)
                for v in each.outvars:
                    needed.pop(id(v), None)
                needed |= {id(v): v for v in each.invars}
        varying = (x for x in needed.values() if isinstance(x, core.Var) or forms[x].degree != 0)
        return equations[::-1], list(varying)

    def numbers(self, name: str) -> set[str]:
        """Returns the real constants of a metric, except those that are known to count examples."""
        part = internals.replace_jaxpr(self.jaxpr, outvars=[self.metrics[name]])
        live, is_read = internals.dce_jaxpr(part)
        atoms = (v for each in jaxprs.walk(live.eqns) for v in each.invars)
        values = [v.val for v in atoms if isinstance(v, core.Literal)]
        values += [x for x, used in zip(self._constants.values(), is_read, strict=False) if used]
        return {
            str(np.asarray(x).ravel()[0])
            for x in values
            if jnp.issubdtype(jnp.result_type(x), jnp.floating)
            and (np.ndim(x) == 0 or (np.size(x) and np.size(x) % self._prime == 0))
            and of_constant(x, self._prime).degree == 0
        }

    def has_groups(self) -> bool:
        """Returns whether some array has an axis for only a half or a quarter of the examples."""
        results = jaxprs.outputs_of(jaxprs.walk(self.jaxpr.eqns))
        lengths = {n for v in results for n in getattr(v.aval, "shape", ())}
        return not lengths.isdisjoint((self._prime, 2 * self._prime))
