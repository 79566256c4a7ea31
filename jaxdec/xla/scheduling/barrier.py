"""Barriers for XLA, which do not change which values are differentiated.

The derivative of `jax.lax.optimization_barrier` replaces missing derivatives by arrays of zeros.
If only one operand needs a gradient, JAX then also differentiates whatever computed the others,
such as frozen layers or metrics. That wastes time, and gives NaN where a derivative is infinite.
"""

import itertools
from collections.abc import Sequence
from typing import Any

import jax
from jax.extend import core
from jax.extend.mlir.dialects import sdy
from jax.interpreters import ad, batching, mlir, partial_eval


def barrier(*arrays: jax.Array) -> Sequence[jax.Array]:
    """Returns `arrays`, and makes XLA compute all of them before it uses any.

    In the backward pass, the same holds for their gradients. Unused results are left out.
    """
    return _barrier_p.bind(*arrays)


def _on_nonzero(derivatives: Sequence[Any]) -> list[Any]:
    nonzero = [x for x in derivatives if not isinstance(x, ad.Zero)]
    results = iter(barrier(*nonzero) if nonzero else ())
    return [x if isinstance(x, ad.Zero) else next(results) for x in derivatives]


def _transpose(cotangents: Sequence[Any], *inputs: Any) -> list[Any]:
    pairs = zip(_on_nonzero(cotangents), inputs, strict=True)
    return [cotangent if ad.is_undefined_primal(x) else None for cotangent, x in pairs]


def _remove_unused(used: list[bool], *arguments: Any) -> tuple[list[bool], core.JaxprEqn | None]:
    [equation] = [x for x in arguments if isinstance(x, core.JaxprEqn)]  # JAX 0.12 passes more.
    inputs = list(itertools.compress(equation.invars, used))
    outputs = list(itertools.compress(equation.outvars, used))
    return used, equation.replace(invars=inputs, outvars=outputs) if inputs else None


_barrier_p = core.Primitive("jaxdec_barrier")
_barrier_p.multiple_results = True
_barrier_p.def_impl(lambda *arrays: arrays)
_barrier_p.def_abstract_eval(lambda *types: types)
ad.primitive_jvps[_barrier_p] = lambda arrays, tangents: (barrier(*arrays), _on_nonzero(tangents))
ad.primitive_transposes[_barrier_p] = _transpose
partial_eval.dce_rules[_barrier_p] = _remove_unused
batching.primitive_batchers[_barrier_p] = lambda arrays, axes: (barrier(*arrays), axes)
mlir.register_lowering(_barrier_p, mlir.lower_fun(lambda *xs: jax.lax.optimization_barrier(xs)))


def keep_sharding(x: jax.Array) -> jax.Array:
    """Returns `x`, and keeps the uses of the result from deciding how XLA shards `x`."""
    return _keep_sharding_p.bind(x) if jax.sharding.get_abstract_mesh().auto_axes else x


_keep_sharding_p = core.Primitive("jaxdec_keep_sharding")
_keep_sharding_p.def_abstract_eval(lambda x: x)
ad.deflinear2(_keep_sharding_p, lambda cotangent, _: [cotangent])
batching.defvectorized(_keep_sharding_p)
mlir.register_lowering(
    _keep_sharding_p, lambda _, x: [sdy.propagation_barrier(x, sdy.PropagationDirection.FORWARD)]
)
