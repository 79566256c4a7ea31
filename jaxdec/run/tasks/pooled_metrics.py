"""Finds the metrics of a loss that are functions of sums over its rows, for a `Pooling`.

Such a function reads sums, means and numbers such as the batch size. To learn which of these add
up over batches, they are evaluated in two traces, of which one has twice the rows and sums.
"""

import functools
from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jaxdec._typing import PyTree
from jaxdec.data.dataset import abstract_batch
from jaxdec.data.normalize import leading_sizes
from jaxdec.run.tasks import wide
from jaxdec.run.tasks.objective import REPORTED, WEIGHT, Objective
from jaxdec.run.tasks.pooling import Pooling
from jaxdec.run.tasks.row_flow import Flow
from jaxdec.run.tasks.row_links import Cut
from jaxdec.xla.tracing import jaxprs
from jaxdec.xla.tracing.inlining import inline

# The most numbers that a metric may need from a training step, and from a test batch.
MOST_TRAINING_SUMS, MOST_TEST_SUMS = 2**9, 2**20
_CASTS = ("convert_element_type", "copy", "stop_gradient")
_LINEAR = (
    *("add", "sub", "neg", "reduce_sum", "reshape", "squeeze", "slice", "transpose"),
    *("concatenate", "stack", "broadcast_in_dim", *_CASTS, *jaxprs.SUMS),
)


def find(
    objective: Objective, batch: PyTree, *, train: bool, trusts_loss: bool = True, few: int = 0
) -> Pooling | None:
    """Returns the pooling of batches like `batch`, or None if all metrics are averaged over them.

    A training metric that grows with the batch, such as a count, stays a mean over batches. With
    `trusts_loss`, the reported loss counts as a mean even if it mixes rows. The traces have
    multiples of `few` rows, by default of the batch's.
    """
    loss, names, powers = _of_sums(objective, batch, few, train=train, trusts_loss=trusts_loss)
    pooled = {k for k in names if loss.pooling([k], powers)}
    if train and (every := loss.pooling(pooled, powers)):
        pooled -= every.growing()
    return loss.pooling(pooled, powers)


def other_than_means(objective: Objective, batch: PyTree, few: int) -> tuple[list[str], list[str]]:
    """Returns the test metrics that are no plain means: the functions of sums, and the others."""
    loss, names, powers = _of_sums(objective, batch, few, train=False, trusts_loss=False)
    if loss.weight is not None:  # A sum that is divided by a guarded weight has no power.
        names = [
            k for k in names if loss.metrics[k] not in loss.linear or id(loss.metrics[k]) in powers
        ]
    varying = (k for k, x in loss.metrics.items() if not loss.flow.is_fixed(x))
    return names, [k for k in varying if not loss.is_of_sums(loss.metrics[k])]


def _of_sums(
    objective: Objective, batch: PyTree, few: int, *, train: bool, trusts_loss: bool
) -> tuple["_Loss", list[str], dict[int, int]]:
    """Returns a trace, its functions of sums that are no plain means, and `_Loss.powers`."""
    sizes = leading_sizes(batch)
    trace = functools.partial(_Loss, objective, train=train, trusts_loss=trusts_loss)

    def traced(factor: int) -> _Loss | None:
        if len(sizes) != 1 or not all(x.ndim for x in jax.tree.leaves(batch)):
            return None
        try:
            return trace(abstract_batch(batch, factor * min(sizes[0], few or sizes[0])))
        except Exception:  # It needs its batch size. Any other error recurs with that, below.
            return None

    loss = (first := traced(2)) or trace(batch)
    names = [k for k, x in loss.metrics.items() if loss.is_of_sums(x)]
    names = [k for k in names if not (train and loss.metrics[k] in loss.linear)]
    powers = loss.powers(first and traced(4), names) if names else {}
    return loss, [k for k in names if powers.get(id(loss.metrics[k])) != 0], powers


class _Loss:
    """The metrics of a loss, traced on one batch.

    Attributes:
      metrics: The variable of each metric, except the weight and any constant.
      weight: That of the weight, if there is one.
      flow: How its variables depend on the rows.
      linear: The variables that are linear in sums over the rows, or in the reported loss.
    """

    def __init__(self, objective: Objective, batch: PyTree, *, train: bool, trusts_loss: bool):
        def metrics(
            batch: PyTree, key: Any, step: Any, params: Any, state: Any, frozen: Any
        ) -> Any:
            frozen = objective.at_step(frozen, step)
            return objective(params, state, frozen, batch, key, train=train)[1]

        pure, key = objective.pure, jax.eval_shape(jax.random.key, 0)
        trace = jax.make_jaxpr(metrics, axis_env=[("node", 1)], return_shape=True)
        closed, names = trace(batch, key, np.int32(0), pure.params, pure.statistics, pure.frozen)
        self._jaxpr, constants = inline(closed)
        self._constants = dict(zip(self._jaxpr.invars, constants, strict=False))
        self._most = MOST_TRAINING_SUMS if train else MOST_TEST_SUMS
        self._makers: dict[Any, Any] = {v: x for x in self._jaxpr.eqns for v in x.outvars}
        columns = self._jaxpr.invars[len(constants) :][: len(jax.tree.leaves(batch))]
        if len(sizes := leading_sizes(batch)) == 1 and all(v.aval.shape for v in columns):  # type: ignore[attr-defined]
            cuts = [Cut(0) if v in columns else None for v in self._jaxpr.invars]
            self.flow = flow = Flow(self._jaxpr, cuts, sizes[0], fixes_mixed=train)
        else:
            self.flow = flow = Flow(self._jaxpr, [None] * len(self._jaxpr.invars), 1)
            readers = [x for x in self._jaxpr.eqns if set(jaxprs.inputs_of(x)) & set(columns)]
            later = jaxprs.descendants(readers, self._jaxpr.eqns)
            flow.mixed.update(columns, jaxprs.outputs_of([*readers, *later]))
        outputs = dict(zip(sorted(names), self._jaxpr.outvars, strict=True))
        self.weight = self._unguarded(outputs.pop(WEIGHT, None))
        self.metrics: dict[str, Any] = {k: x for k, x in outputs.items() if isinstance(x, core.Var)}
        self._reported = self._uncast(outputs[REPORTED])
        self._sums = {v for v, merge in flow.merges.items() if merge == "sum"}
        self.linear, self._functions = set(self._sums), set[Any]()
        for each in self._jaxpr.eqns:
            varying = [v for v in each.invars if not flow.is_fixed(v)]
            is_sum = each.primitive.name in jaxprs.SUMS and self.linear.issuperset(varying)
            is_local = not jaxprs.axes_within(each) and each.primitive.name != "shard_map"
            is_pure = is_sum or (is_local and not each.effects)
            if varying and is_pure and all(map(self.is_of_sums, varying)):
                (self.linear if self._is_linear(each) else self._functions).update(each.outvars)
            elif trusts_loss and varying and any(v is self._reported for v in each.outvars):
                self.linear.add(self._reported)

    def is_of_sums(self, variable: Any) -> bool:
        """Returns whether a variable is computed from sums and from the reported loss."""
        return variable in self.linear or variable in self._functions

    def _is_linear(self, equation: Any) -> bool:
        name, operands = equation.primitive.name, equation.invars
        varying = [v for v in operands if not self.flow.is_fixed(v)]
        if name == "div" and len(varying) == 2:  # The log multiplies by the weight again.
            by_weight = self.flow.are_alike(self._unguarded(operands[1]), self.weight)
            return by_weight and operands[0] in self.linear
        old, new = operands[-1].aval.dtype, equation.outvars[0].aval.dtype
        is_exact = not jnp.issubdtype(new, jnp.inexact)
        rounds = new == "bool" or (is_exact and (name == "div" or jnp.issubdtype(old, jnp.inexact)))
        if rounds or not self.linear.issuperset(varying):
            return False
        if name in ("div", "select_n"):
            return self.flow.is_fixed(operands[name == "div"])
        return len(varying) == 1 if name in ("mul", "dot_general") else name in _LINEAR

    def _uncast(self, atom: Any) -> Any:
        made = self._makers.get(atom) if isinstance(atom, core.Var) else None
        return self._uncast(made.invars[0]) if made and made.primitive.name in _CASTS else atom

    def _unguarded(self, atom: Any) -> Any:
        """Returns a variable without the casts and the maximum that keep a divisor from being 0."""
        atom = self._uncast(atom)
        made = self._makers.get(atom) if isinstance(atom, core.Var) else None
        if made and made.primitive.name == "max" and self.flow.is_fixed(made.invars[1]):
            return self._unguarded(made.invars[0])
        return atom

    def powers(self, larger: "_Loss | None", names: Collection[str]) -> dict[int, int]:
        """Returns the power of the batch size with which each operand grows, by its id.

        It has only those that do grow like a power. `larger` has twice the rows. Without such a
        trace of the same equations, only the reported loss and the constants count, as means.
        """
        ours, theirs = self._atoms(), larger._atoms() if larger else []
        if not larger or self._primitives() != larger._primitives():
            return {id(x): 0 for x in ours if self.flow.is_fixed(x) or x is self._reported}
        twins = dict(zip(map(id, ours), theirs, strict=True))
        atoms, leaves, equations = self._linear_part(names, twins)
        rng, known = np.random.default_rng(0), {*map(id, equations)}
        values = [rng.uniform(100, 200, (1, *v.aval.shape)) for v in leaves]
        doubled = [x * (1 + (v in self._sums)) for v, x in zip(leaves, values, strict=True)]
        pairs = zip(self._jaxpr.eqns, larger._jaxpr.eqns, strict=True)
        own = wide.function(equations, leaves, atoms, list(self._constants.items()))(values, 1)
        other = wide.function(
            [twin for each, twin in pairs if id(each) in known],
            [twins[id(v)] for v in leaves],
            [twins[id(v)] for v in atoms],
            list(larger._constants.items()),
        )(doubled, 1)
        found = {}
        for atom, x, y in zip(atoms, own, other, strict=True):
            for power in (2, -1, 1, 0) if np.all(x > 0) else (1, 0):
                if np.allclose(x.astype(float) * 2.0**power, y, rtol=1e-5, atol=0):
                    found[id(atom)] = power
        return found

    def _atoms(self) -> list[Any]:
        return [v for each in self._jaxpr.eqns for v in (*each.invars, *each.outvars)]

    def _primitives(self) -> list[Any]:
        return [(x.primitive, len(x.invars), len(x.outvars)) for x in self._jaxpr.eqns]

    def _linear_part(
        self, names: Collection[str], twins: dict[int, Any]
    ) -> tuple[list[Any], list[Any], list[Any]]:
        """Returns the linear and fixed operands behind metrics, with their inputs and equations."""
        flow, of_model = self.flow, set(self._jaxpr.invars) - self._constants.keys()
        scaled = set[Any]()  # Rows that the batch size has entered. Their sums do not add up.
        for each in self._jaxpr.eqns:
            if not of_model.isdisjoint(jaxprs.inputs_of(each)):
                of_model.update(each.outvars)
            numbers: list[Any] = [v for v in each.invars if isinstance(v, core.Literal)]
            numbers = [v for v in numbers if jnp.issubdtype(v.aval.dtype, jnp.inexact)]
            counts = any(not np.array_equal(v.val, twins[id(v)].val, True) for v in numbers)
            if counts or not scaled.isdisjoint(jaxprs.inputs_of(each)):
                scaled.update(v for v in each.outvars if v not in flow.mixed)
        atoms: dict[int, Any] = {}
        leaves, equations = [], dict[int, Any]()

        @functools.cache
        def is_known(variable: Any) -> bool:
            made: Any = self._makers.get(variable)
            is_alike = _is_alike(variable, twins)
            is_input = variable in of_model and flow.is_fixed(variable)
            is_mean = variable is self._reported and not all(
                flow.is_fixed(v) or self.is_of_sums(v) for v in made.invars
            )
            if variable in self._sums or is_input or is_mean:
                is_sum = variable in self._sums
                found = is_alike and not (is_sum and variable in scaled)
                leaves.extend([variable] * found)
            elif found := variable in self._constants:
                pass
            else:
                operands = [is_known(v) for v in jaxprs.inputs_of(made)]
                numbers = [v for v in made.invars if isinstance(v, core.Literal)]
                atoms.update((id(v), v) for v in numbers if _is_alike(v, twins))
                is_pure = made.primitive.name in jaxprs.SUMS or not made.effects
                found = all(operands) and variable not in self._functions and is_pure
                equations.update({id(made): made} if found else {})
            atoms.update({id(variable): variable} if found and is_alike else {})
            return found

        for name in names:
            is_known(self.metrics[name])
        return list(atoms.values()), leaves, [x for x in self._jaxpr.eqns if id(x) in equations]

    def pooling(self, names: Collection[str], powers: dict[int, int]) -> Pooling | None:
        """Returns the pooling of some metrics, or None if they need more than a few sums."""
        metrics = {name: self.metrics[name] for name in sorted(names)}
        needed, equations = {id(v): v for v in metrics.values()}, []
        for each in reversed(self._jaxpr.eqns):
            if any(id(v) in needed and id(v) not in powers for v in each.outvars):
                operands = jaxprs.inputs_of(each)
                if not all(self.flow.is_fixed(v) or self.is_of_sums(v) for v in operands):
                    return None
                equations.append(each)
                for v in each.outvars:
                    needed.pop(id(v), None)
                needed |= {id(v): v for v in each.invars}
        if not needed.keys() <= powers.keys():
            return None
        sums = [(v, powers[i]) for i, v in needed.items() if isinstance(v, core.Var) or powers[i]]
        if not 0 < jaxprs.size_of([v for v, _ in sums]) <= self._most:
            return None
        return Pooling(metrics, equations[::-1], sums)


def _is_alike(atom: Any, twins: dict[int, Any]) -> bool:
    """Returns whether an operand is a real array of the same shape in both traces."""
    is_real = any(jnp.issubdtype(atom.aval.dtype, x) for x in (jnp.floating, jnp.integer, bool))
    return is_real and atom.aval.shape == twins[id(atom)].aval.shape
