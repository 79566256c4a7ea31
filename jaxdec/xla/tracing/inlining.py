"""Replaces the jitted calls of a jaxpr by their equations, so that all variables can be read."""

from collections.abc import Callable
from typing import Any

from jax.extend import core

from jaxdec.xla import internals

# The parameter in which each of these primitives holds a function that it only calls.
_CALLS = {
    **dict.fromkeys(("closed_call", "custom_jvp_call", "custom_vjp_call"), "call_jaxpr"),
    "custom_vmap_call": "call",
    **dict.fromkeys(("composite", "jit"), "jaxpr"),
}


def inline(closed: core.ClosedJaxpr) -> tuple[core.Jaxpr, list[Any]]:
    """Returns a jaxpr without `jit` at its top level, and the constants that are its first inputs.

    >>> import jax
    >>> jaxpr, _ = inline(jax.make_jaxpr(jax.jit(jax.lax.exp))(1.0))
    >>> [each.primitive.name for each in jaxpr.eqns]
    ['exp']
    """
    return _inlined(closed, lambda x: x.params["jaxpr"] if x.primitive.name == "jit" else None)


def open_calls(closed: core.ClosedJaxpr) -> tuple[core.Jaxpr, list[Any]]:
    """Like `inline`, but also opens checkpoints, custom derivatives and JAX's `hijax` objects."""
    return _inlined(closed, called)


def called(equation: core.JaxprEqn) -> core.ClosedJaxpr | None:
    """Returns the body of an equation that `open_calls` opens, or None for any other."""
    name = "jaxpr" if internals.is_checkpoint(equation) else _CALLS.get(equation.primitive.name)
    if name is None:
        is_own = internals.is_hijax(equation) and not internals.is_users_hijax(equation)
        return internals.expanded(equation) if is_own else None
    body = internals.params_of(equation)[name]
    return body if hasattr(body, "consts") else core.ClosedJaxpr(body, [])


def _inlined(
    closed: core.ClosedJaxpr, body_of: Callable[[core.JaxprEqn], Any]
) -> tuple[core.Jaxpr, list[Any]]:
    equations: list[core.JaxprEqn] = []
    constants: dict[core.Var, Any] = {}

    def add(called: core.ClosedJaxpr, arguments: list[Any]) -> list[Any]:
        body = called.jaxpr
        renamed = {v: core.Var(v.aval) for v in body.constvars}
        constants.update(zip(renamed.values(), called.consts, strict=True))
        renamed.update(zip(body.invars, arguments, strict=True))

        def read(atoms: Any) -> list[Any]:
            return [v if isinstance(v, core.Literal) else renamed[v] for v in atoms]

        for each in body.eqns:
            if (inner := body_of(each)) is not None:
                results = add(inner, read(each.invars))
            else:  # One body may be called several times, so it needs new variables.
                results = [core.Var(v.aval) for v in each.outvars]
                equations.append(internals.with_variables(each, read(each.invars), results))
            renamed.update(zip(each.outvars, results, strict=True))
        return read(body.outvars)

    whole = closed.jaxpr
    outputs = add(closed, list(whole.invars))
    fields = {"invars": [*constants, *whole.invars], "outvars": outputs, "eqns": equations}
    return internals.replace_jaxpr(whole, constvars=[], **fields), list(constants.values())
