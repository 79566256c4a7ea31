"""Counts the bytes that a traced optimizer update sends."""

import collections
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jaxdec.run.optimizer.chosen_rounds import GossipCall, GossipCalls
from jaxdec.xla.calls import determinism
from jaxdec.xla.tracing.jaxpr_edit import as_function
from jaxdec.xla.tracing.jaxprs import (
    GATHERS,
    SUMS,
    ancestors,
    axes_within,
    axis_names,
    bytes_of,
    inputs_of,
    is_collective,
    jaxprs_of,
    walk,
)

# The index of a call of gossip, or None for another message, and whether it is a `ppermute`.
_Source = tuple[int | None, bool]
# Collectives: their source, their bytes, and how often they run.
_Counted = list[tuple[_Source, float, Any]]


class UpdateTraffic:
    """The communication of an update.

    A collective counts as often as its loop runs, and in the steps that take its branch. If that
    depends on more than the step, the count is an estimate. See `warnings`.

    Args:
      update: The update, whose first input is the step.
      calls: The calls of gossip that were recorded while it was traced.
      axis: The axis along which bytes are counted.
      n: The size of that axis.

    Attributes:
      branches: Whether some communication is inside a `lax.cond` or `lax.switch`.
    """

    def __init__(self, update: core.ClosedJaxpr, calls: GossipCalls, axis: str, n: int):
        self._update = update
        self._calls = calls
        self._axis = axis
        self._n = n
        self._estimates: set[str] = set()
        self.branches = any(map(_is_branch, walk(update.jaxpr.eqns)))

    def by_call(self, steps: np.ndarray) -> list[tuple[GossipCall | None, np.ndarray]]:
        """Returns the bytes that a node sends in `steps`, averaged over nodes.

        They are listed by the call of gossip that sends them, which is None for other messages.
        """
        sizes: list[tuple[_Source, float]] = []

        def count(step: Any) -> list[Any]:
            found = self._count(step)
            sizes[:] = [(source, size) for source, size, _ in found]
            return [times for _, _, times in found]

        counts = determinism.jit(jax.vmap(count))(np.int32(steps)) if self.branches else count(None)
        sent: dict[_Source, np.ndarray] = collections.defaultdict(lambda: np.zeros(len(steps)))
        for (source, size), times in zip(sizes, counts, strict=True):
            sent[source] += size * np.asarray(times, float)
        return [
            (None if index is None else self._calls.recorded[index]._replace(by_links=by_links), x)
            for (index, by_links), x in sent.items()
        ]

    def shares(self, gradients: int) -> tuple[float, float]:
        """Returns the fractions of the bytes that wait for the gradient, and that go to neighbours.

        The gradient is in the `gradients` inputs after the step. A branch waits as a whole.
        """
        jaxpr = self._update.jaxpr
        late, sent = set(jaxpr.invars[1 : 1 + gradients]), np.zeros((2, 2))
        for equation in jaxpr.eqns:
            if waits := not late.isdisjoint(inputs_of(equation)):
                late.update(equation.outvars)
            for each in filter(is_collective, walk([equation])):
                if self._axis in axis_names(each):
                    sent[int(waits), int(each.primitive.name == "ppermute")] += _bytes(
                        each, self._n
                    )
        total = sent.sum() or 1
        return float(sent[1].sum() / total), float(sent[:, 1].sum() / total)

    def warnings(self) -> list[str]:
        """Returns a message for each reason why `by_call` is not exact."""
        sources: list[_Source] = []
        jax.eval_shape(lambda t: sources.extend(x[0] for x in self._count(t)), np.int32(0))
        messages = sorted(self._estimates)
        participation = self._calls.settings.participation
        if participation < 1 and any(index is None for index, _ in sources):
            messages.append(
                f"with participation={participation}, the optimizer's messages outside the rounds "
                "of its gossip, as from lax.pmean or another Gossip, read absent nodes too, and "
                "their bytes count for all nodes; use gossip.on(topology) for a second graph"
            )
        return messages

    def _count(self, step: Any) -> _Counted:
        jaxpr = self._update.jaxpr
        known = dict(zip(jaxpr.constvars, self._update.consts, strict=True))
        return self._within(jaxpr, known | {jaxpr.invars[0]: step}, None)

    def _within(self, jaxpr: core.Jaxpr, known: dict[Any, Any], call: int | None) -> _Counted:
        """Counts the communication in a jaxpr, which is part of the call of gossip `call`.

        `known` has the variables that depend only on the step. It gains those that select branches.
        """
        branching = [each for each in jaxpr.eqns if any(map(_is_branch, walk([each])))]
        for equation in ancestors(branching, jaxpr.eqns):
            _evaluate(jaxpr, equation, known)
        sizes: dict[_Source, float] = collections.defaultdict(float)
        nested = []
        for equation in filter(axes_within, jaxpr.eqns):
            own = self._calls.at(str(equation.source_info.name_stack)) if call is None else call
            if not is_collective(equation):
                nested += self._nested(equation, known, own)
            elif self._axis in axis_names(equation):
                sizes[own, equation.primitive.name == "ppermute"] += _bytes(equation, self._n)
        return [(source, size, 1) for source, size in sizes.items()] + nested

    def _nested(self, equation: core.JaxprEqn, known: dict[Any, Any], call: int | None) -> _Counted:
        name = equation.primitive.name
        operands = [v.val if isinstance(v, core.Literal) else known.get(v) for v in equation.invars]
        bodies = []
        for body in jaxprs_of(equation):
            given = operands[name == "cond" :] if name in ("cond", "jit") else []
            inner = {v: x for v, x in zip(body.invars, given, strict=False) if x is not None}
            bodies.append(self._within(body, inner, call))
        if name == "while" and any(bodies):
            self._estimates.add(
                "the optimizer communicates in a loop of unknown length, so the bytes sent count "
                "only one trip; give lax.fori_loop or lax.scan a Python int as its length"
            )
        if name != "cond":
            factors = [equation.params["length"] if name == "scan" else 1] * len(bodies)
        elif operands[0] is not None:
            factors = [jnp.int32(operands[0] == i) for i in range(len(bodies))]
        else:
            factors = self._largest(bodies)
        return [
            (source, size, factor * times)
            for factor, counted in zip(factors, bodies, strict=True)
            for source, size, times in counted
        ]

    def _largest(self, branches: list[_Counted]) -> list[int]:
        """Returns 1 for the branch that sends most, and 0 for the others."""
        is_fixed = all(isinstance(times, int) for each in branches for _, _, times in each)
        totals = [sum(size * (n if is_fixed else 1) for _, size, n in each) for each in branches]
        if not is_fixed or not np.allclose(totals, totals[0], rtol=1e-12):
            self._estimates.add(
                "the optimizer communicates in a branch that depends on more than the step, so the "
                "bytes sent count the side that sends most; decide by phase, step or key to get "
                "an exact count"
            )
        return [int(i == np.argmax(totals)) for i in range(len(branches))]


def _evaluate(jaxpr: core.Jaxpr, equation: core.JaxprEqn, known: dict[Any, Any]) -> None:
    """Adds the results of an equation to `known`, if that has all its inputs."""
    inputs = list(dict.fromkeys(inputs_of(equation)))
    if not (axes_within(equation) or equation.effects) and all(v in known for v in inputs):
        function = as_function(jaxpr, [equation], inputs, equation.outvars)
        known.update(zip(equation.outvars, function(*map(known.get, inputs)), strict=True))


def _is_branch(equation: core.JaxprEqn) -> bool:
    return equation.primitive.name == "cond" and any(map(is_collective, walk([equation])))


def _bytes(equation: core.JaxprEqn, n: int) -> float:
    name, params = equation.primitive.name, equation.params
    size = bytes_of([v for v in equation.invars if isinstance(v.aval, jax.core.ShapedArray)])
    if name == "ppermute":
        return size * sum(sender != receiver for sender, receiver in params["perm"]) / n
    groups = len(params.get("axis_index_groups") or [None])
    if name in SUMS | {"pmax", "pmin"}:
        return 2 * (n - groups) / n * size
    if name in GATHERS:
        return (n / groups - 1) * size
    if name in ("all_to_all", "reduce_scatter"):
        return (n - groups) / n * size
    return size
