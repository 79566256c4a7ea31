"""Counts the bytes that a traced optimizer update sends."""

import collections
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from jaxdec.gossip.gossip import period_in
from jaxdec.xla.jaxpr_edit import as_function
from jaxdec.xla.jaxprs import (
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


class Traffic:
    """The communication of an update.

    A collective counts as often as its loop runs, and in the steps that take its branch. If the
    branch depends on more than the step, the one that sends most counts. A `while_loop` counts
    once.

    Args:
      update: The update, whose first input is the step.
      axis: The axis along which bytes are counted.
      n: The size of that axis.

    Attributes:
      periods: The values of `every` in the calls of gossip, and 1 for other communication.
      branches: Whether some communication is inside a `lax.cond` or `lax.switch`.
    """

    def __init__(self, update: core.ClosedJaxpr, axis: str, n: int):
        self._update = update
        self._axis = axis
        self._n = n
        self.periods = frozenset(_periods(update.jaxpr, 1))
        self.branches = any(map(_is_branch, walk(update.jaxpr.eqns)))

    def by_period(self, steps: np.ndarray) -> dict[int, np.ndarray]:
        """Returns for each period the bytes that a node sends in `steps`, averaged over nodes."""
        calls: list[tuple[int, float]] = []

        def count(step: Any) -> list[Any]:
            jaxpr = self._update.jaxpr
            known = dict(zip(jaxpr.constvars, self._update.consts, strict=True))
            found = list(self._calls(jaxpr, known | {jaxpr.invars[0]: step}, 1))
            calls[:] = [(period, size) for period, size, _ in found]
            return [times for _, _, times in found]

        counts = jax.jit(jax.vmap(count))(np.int32(steps)) if self.branches else count(None)
        sent: dict[int, np.ndarray] = collections.defaultdict(lambda: np.zeros(len(steps)))
        for (period, size), times in zip(calls, counts, strict=True):
            sent[period] += size * np.asarray(times, float)
        return dict(sent)

    def _calls(
        self, jaxpr: core.Jaxpr, known: dict[Any, Any], period: int
    ) -> list[tuple[int, float, Any]]:
        """Returns (period, bytes, how often it runs) for the communication in a jaxpr.

        `known` has the variables that depend only on the step. It gains those that select branches.
        """
        branching = [each for each in jaxpr.eqns if any(map(_is_branch, walk([each])))]
        for equation in ancestors(branching, jaxpr.eqns):
            _evaluate(jaxpr, equation, known)
        sizes: dict[int, float] = collections.defaultdict(float)
        nested = []
        for equation in jaxpr.eqns:
            own = _period(equation, period)
            if not is_collective(equation):
                nested += self._nested_calls(equation, known, own)
            elif self._axis in axis_names(equation):
                sizes[own] += _bytes(equation, self._n)
        return [(own, size, 1) for own, size in sizes.items()] + nested

    def _nested_calls(
        self, equation: core.JaxprEqn, known: dict[Any, Any], period: int
    ) -> list[tuple[int, float, Any]]:
        name = equation.primitive.name
        if not axes_within(equation):
            return []
        operands = [v.val if isinstance(v, core.Literal) else known.get(v) for v in equation.invars]
        bodies = []
        for body in jaxprs_of(equation):
            given = operands[name == "cond" :] if name in ("cond", "jit") else []
            inner = {v: x for v, x in zip(body.invars, given, strict=False) if x is not None}
            bodies.append(self._calls(body, inner, period))
        if name != "cond":
            factors = [equation.params["length"] if name == "scan" else 1] * len(bodies)
        elif operands[0] is not None:
            factors = [jnp.int32(operands[0] == i) for i in range(len(bodies))]
        else:
            most = np.argmax([sum(size for _, size, _ in calls) for calls in bodies])
            factors = [int(i == most) for i in range(len(bodies))]
        return [
            (own, size, factor * times)
            for factor, calls in zip(factors, bodies, strict=True)
            for own, size, times in calls
        ]


def _evaluate(jaxpr: core.Jaxpr, equation: core.JaxprEqn, known: dict[Any, Any]) -> None:
    """Adds the results of an equation to `known`, if that has all its inputs."""
    inputs = list(dict.fromkeys(inputs_of(equation)))
    if not (axes_within(equation) or equation.effects) and all(v in known for v in inputs):
        function = as_function(jaxpr, [equation], inputs, equation.outvars)
        known.update(zip(equation.outvars, function(*map(known.get, inputs)), strict=True))


def _is_branch(equation: core.JaxprEqn) -> bool:
    return equation.primitive.name == "cond" and any(map(is_collective, walk([equation])))


def _period(equation: core.JaxprEqn, enclosing: int) -> int:
    return period_in(str(equation.source_info.name_stack)) or enclosing


def _periods(jaxpr: core.Jaxpr, enclosing: int) -> Iterator[int]:
    for equation in jaxpr.eqns:
        if is_collective(equation):
            yield _period(equation, enclosing)
        for body in jaxprs_of(equation):
            yield from _periods(body, _period(equation, enclosing))


def _bytes(equation: core.JaxprEqn, n: int) -> float:
    size = bytes_of([v for v in equation.invars if isinstance(v.aval, jax.core.ShapedArray)])
    if equation.primitive.name in SUMS | {"pmax", "pmin"}:
        return 2 * (n - 1) / n * size
    if equation.primitive.name in GATHERS:
        return (n - 1) * size
    if equation.primitive.name == "all_to_all":
        return (n - 1) / n * size
    return size * len(equation.params.get("perm", range(n))) / n
