"""Replaces the jitted calls of a jaxpr by their equations, so that all variables can be read."""

from typing import Any

from jax.extend import core

from jaxdec.xla import internals


def inline(closed: core.ClosedJaxpr) -> tuple[core.Jaxpr, list[Any]]:
    """Returns a jaxpr without `jit` at its top level, and the constants that are its first inputs.

    >>> import jax
    >>> jaxpr, _ = inline(jax.make_jaxpr(jax.jit(jax.lax.exp))(1.0))
    >>> [each.primitive.name for each in jaxpr.eqns]
    ['exp']
    """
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
            if each.primitive is core.primitives.jit_p:
                results = add(each.params["jaxpr"], read(each.invars))
            else:  # One body may be called several times, so it needs new variables.
                results = [core.Var(v.aval) for v in each.outvars]
                equations.append(each.replace(invars=read(each.invars), outvars=results))
            renamed.update(zip(each.outvars, results, strict=True))
        return read(body.outvars)

    whole = closed.jaxpr
    outputs = add(closed, list(whole.invars))
    fields = {"invars": [*constants, *whole.invars], "outvars": outputs, "eqns": equations}
    return internals.replace_jaxpr(whole, constvars=[], **fields), list(constants.values())
