"""Helpers for creating, changing and evaluating jaxprs and their equations."""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import jax
from jax.extend import core
from jax.extend.core import primitives

from jaxdec.xla import internals
from jaxdec.xla.scheduling import barrier
from jaxdec.xla.tracing.jaxprs import free_inputs, jaxprs_of, outputs_of

# The parameter in which each of these primitives holds its body.
_BODIES = {
    primitives.jit_p: "jaxpr",
    primitives.scan_p: "jaxpr",
    primitives.while_p: "body_jaxpr",
    primitives.cond_p: "branches",
}
# These primitives are bound to functions, and not to the jaxprs that their equations hold.
_BOUND_TO_FUNCTIONS = "closed_call", "custom_jvp_call", "custom_vjp_call", "shard_map"


def bodies_of(equation: core.JaxprEqn) -> list[core.Jaxpr]:
    """Returns the bodies of a jitted call, checkpoint, loop or conditional, and otherwise []."""
    name, params = _body_name(equation), internals.params_of(equation)
    return [] if name is None else list(core.jaxprs_in_params({name: params[name]}))


def _body_name(equation: core.JaxprEqn) -> str | None:
    return "jaxpr" if internals.is_checkpoint(equation) else _BODIES.get(equation.primitive)


def with_bodies(equation: core.JaxprEqn, bodies: Iterable[core.Jaxpr]) -> core.JaxprEqn:
    """Returns `equation` with replacements for the jaxprs that `bodies_of` lists."""
    name, new = _body_name(equation), iter(bodies)
    assert name is not None
    replaced = jax.tree.map(
        lambda old: next(new) if isinstance(old, core.Jaxpr) else old.replace(jaxpr=next(new)),
        internals.params_of(equation)[name],
    )
    return internals.with_params(equation, **{name: replaced})


def with_inputs(equation: core.JaxprEqn, new: dict[Any, Any]) -> core.JaxprEqn:
    """Returns `equation` with each input that is a key of `new` replaced by its value."""
    return equation.replace(invars=[new[v] if is_in(v, new) else v for v in equation.invars])


def make_equation(f: Callable[..., Any], inputs: list[Any], outputs: list[Any]) -> core.JaxprEqn:
    """Returns the equation `outputs = f(*inputs)`, for a function that calls one primitive."""
    # JAX caches traces by function, and would reuse one that was made for another mesh.
    [equation] = jax.make_jaxpr(lambda *xs: f(*xs))(*(v.aval for v in inputs)).eqns
    return equation.replace(invars=inputs, outvars=outputs)


def as_function(
    whole: core.Jaxpr, equations: Sequence[core.JaxprEqn], inputs: list[Any], outputs: list[Any]
) -> Callable[..., list[Any]]:
    """Returns a function that computes `outputs` from `inputs` with some equations of `whole`."""
    effects = set[Any]().union(*(each.effects for each in equations))
    part = internals.replace_jaxpr(
        whole, constvars=[], invars=inputs, outvars=outputs, eqns=list(equations), effects=effects
    )
    return core.jaxpr_as_fun(core.ClosedJaxpr(part, []))


def apply(equation: core.JaxprEqn, operands: Sequence[Any], **changed: Any) -> list[Any]:
    """Applies an equation's primitive to operands, with some of its parameters `changed`."""
    if equation.primitive.name.startswith(_BOUND_TO_FUNCTIONS):
        inputs: list[Any] = [core.Var(v.aval) for v in equation.invars]
        own = [equation.replace(invars=inputs)]
        return as_function(jaxprs_of(equation)[0], own, inputs, equation.outvars)(*operands)
    results = equation.primitive.bind(*operands, **equation.params | changed)
    return list(results) if equation.primitive.multiple_results else [results]


def evaluate(closed: core.ClosedJaxpr, shapes: Any, *args: Any) -> Any:
    """Runs a jaxpr on the leaves of `args`, and structures its results like `shapes`."""
    results = core.jaxpr_as_fun(closed)(*jax.tree.leaves(args))
    return jax.tree.unflatten(jax.tree.structure(shapes), results)


class OrderedInterpreter:
    """Evaluates the equations of a jaxpr in an order of the caller's, with barriers between them.

    Attributes:
      values: The latest value of each variable.
    """

    def __init__(self, jaxpr: core.Jaxpr, consts: Sequence[Any], arguments: Sequence[Any]):
        self._jaxpr, self._done = jaxpr, set[int]()
        self.values: dict[Any, Any] = dict(zip(jaxpr.constvars, consts, strict=True))
        self.values |= zip(jaxpr.invars, arguments, strict=True)

    def run(self, equations: Sequence[core.JaxprEqn]) -> None:
        """Evaluates equations whose other inputs are known."""
        needs = free_inputs(equations)
        f = as_function(self._jaxpr, equations, needs, outputs_of(equations))
        self.finish(equations, f(*(self.values[v] for v in needs)))

    def finish(self, equations: Sequence[core.JaxprEqn], results: Sequence[Any]) -> None:
        """Records the results of equations."""
        self.values.update(zip(outputs_of(equations), results, strict=True))
        self._done.update(map(id, equations))

    def barrier(self, together: Sequence[Any]) -> None:
        """Makes every later use of one of these variables wait for all of them."""
        together = list(dict.fromkeys(together))
        found = barrier.barrier(*(self.values[v] for v in together))
        self.values.update(zip(together, found, strict=True))

    def remaining(self) -> list[core.JaxprEqn]:
        """Returns the equations that have not been evaluated."""
        return [each for each in self._jaxpr.eqns if id(each) not in self._done]

    def results(self) -> list[Any]:
        """Returns the jaxpr's results."""
        outputs = self._jaxpr.outvars
        return [v.val if isinstance(v, core.Literal) else self.values[v] for v in outputs]


def is_in(v: Any, variables: Collection[Any]) -> bool:
    """Returns `v in variables`, and False for a literal, which cannot be hashed."""
    return not isinstance(v, core.Literal) and v in variables
