"""Makes an optimizer compute its matrix products one after another.

Optimizers such as Muon multiply each parameter's momentum by itself, for which a sharded matrix
must be gathered. The parameters are independent, so XLA would gather all of them at once.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend import core

from jaxdec.xla import passes
from jaxdec.xla.scheduling.barrier import barrier
from jaxdec.xla.tracing.jaxpr_edit import (
    bodies_of,
    evaluate,
    is_in,
    make_equation,
    with_bodies,
    with_inputs,
)
from jaxdec.xla.tracing.jaxprs import inputs_of, variables, work_of


def with_sequential_products(f: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a version of `f` in which each matrix product waits for the previous one."""

    def sequential(*args: Any, **kwargs: Any) -> Any:
        closed, shapes = jax.make_jaxpr(lambda: f(*args, **kwargs), return_shape=True)()
        if passes.understands("sequential_products", closed.jaxpr):
            closed = core.ClosedJaxpr(_chain(closed.jaxpr), closed.consts)
        return evaluate(closed, shapes)

    return sequential


def _chain(jaxpr: core.Jaxpr) -> core.Jaxpr:
    """Passes the operands of each product through a barrier with the previous product's results.

    XLA removes unused values from a barrier, so it takes the results that are still needed, and
    all later equations read them from the barrier.
    """
    last_use = {v: i for i, each in enumerate(jaxpr.eqns) for v in inputs_of(each)}
    last_use |= dict.fromkeys(variables(jaxpr.outvars), len(jaxpr.eqns))
    equations, renamed = [], dict[Any, Any]()
    results: dict[Any, None] = {}  # The values computed from the previous product, in order.
    for i, each in enumerate(jaxpr.eqns):
        equation = each
        if _matrices(each.outvars) and work_of(each):
            if needed := [v for v in results if last_use.get(v, -1) >= i]:
                new = {v: core.Var(v.aval) for v in (*needed, *_matrices(inputs_of(each)))}
                old = [renamed.get(v, v) for v in new]
                equations.append(make_equation(barrier, old, list(new.values())))
                renamed |= new
            if bodies := bodies_of(each):
                equation = with_bodies(each, map(_chain, bodies))
            results = dict.fromkeys(_matrices(each.outvars))
        elif any(v in results for v in inputs_of(each)):
            results |= dict.fromkeys(_matrices(each.outvars))
        equations.append(with_inputs(equation, renamed))
    outputs = [renamed[v] if is_in(v, renamed) else v for v in jaxpr.outvars]
    return jaxpr.replace(eqns=equations, outvars=outputs)


def _matrices(variables: Sequence[Any]) -> list[Any]:
    return [v for v in variables if v.aval.ndim > 1]
