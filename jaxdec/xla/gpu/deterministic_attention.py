"""Lets a deterministic program have several equal layers of cuDNN's attention.

XLA builds one cuDNN graph for all equal backward kernels, but sets `force_deterministic` only on
the first. The others then find no graph when they run. They do if all have the setting from the
start. In a program that is not deterministic, it would cause the same fault.
"""

import dataclasses
import functools
import json
from collections.abc import Callable
from typing import Any

import jax
from jax.extend import core
from jax.interpreters import mlir

from jaxdec.xla import internals
from jaxdec.xla.tracing.jaxpr_edit import evaluate
from jaxdec.xla.tracing.jaxprs import walk

is_marking = jax.make_user_context(False)  # Whether `with_marked_kernels` is tracing.


@dataclasses.dataclass(frozen=True)
class _Marked:
    """Stands in for the seed of a backward kernel, because the primitive has no such setting."""

    seed: int


def with_marked_kernels(f: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function like `f`, which must be compiled as deterministic."""

    @functools.wraps(f)
    def marked(*args: Any, **kwargs: Any) -> Any:
        with is_marking(True):
            closed, shapes = jax.make_jaxpr(lambda: f(*args, **kwargs), return_shape=True)()
        return evaluate(core.ClosedJaxpr(_mark(closed.jaxpr), closed.consts), shapes)

    return marked


def _is_unmarked(equation: core.JaxprEqn) -> bool:
    is_backward = equation.primitive.name == "dot_product_attention_bwd_wrapper"
    return is_backward and not isinstance(equation.params["seed"], _Marked)


def _mark(jaxpr: core.Jaxpr) -> core.Jaxpr:
    if not any(map(_is_unmarked, walk(jaxpr.eqns))):
        return jaxpr
    return internals.replace_jaxpr(jaxpr, eqns=list(map(_mark_equation, jaxpr.eqns)))


def _mark_equation(equation: core.JaxprEqn) -> core.JaxprEqn:
    if _is_unmarked(equation):
        _register_lowering()
        return internals.with_params(equation, seed=_Marked(equation.params["seed"]))

    def mark(x: Any) -> Any:
        return _mark(x) if isinstance(x, core.Jaxpr) else x.replace(jaxpr=_mark(x.jaxpr))

    bodies = {
        name: jax.tree.map(mark, value)
        for name, value in internals.params_of(equation).items()
        if any(True for _ in core.jaxprs_in_params({name: value}))
    }
    return internals.with_params(equation, **bodies) if bodies else equation


@functools.cache
def _register_lowering() -> None:
    """Extends JAX's rule to marked kernels. It lowers all others as before."""
    primitive, plain = internals.cudnn_backward_kernel()

    def lower(context: Any, *operands: Any, seed: Any, **params: Any) -> Any:
        if not isinstance(seed, _Marked):
            return plain(context, *operands, seed=seed, **params)
        gradients = plain(context, *operands, seed=seed.seed, **params)
        attributes = gradients[0].owner.operands[0].owner.attributes  # Before the transposition.
        config = json.loads(attributes["backend_config"].value)
        config["cudnn_fmha_backend_config"]["force_deterministic"] = True
        attributes["backend_config"] = mlir.ir.StringAttr.get(json.dumps(config))
        return gradients

    mlir.register_lowering(primitive, lower, platform="cuda")
