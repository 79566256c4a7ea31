"""Lets cuDNN compute the kernel gradients of simulated nodes' convolutions as weight gradients.

`vmap` of a kernel's gradient makes the nodes feature groups. XLA then runs a forward convolution
whose window is the whole image. It recognizes a weight gradient if the nodes are batch groups.
"""

import functools
from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend import core

from jaxdec.xla import internals
from jaxdec.xla.tracing.jaxpr_edit import bodies_of, evaluate, make_equation, with_bodies
from jaxdec.xla.tracing.jaxprs import walk


def with_batch_groups(
    f: Callable[..., Any], platform: str, disable_passes: Collection[str]
) -> Callable[..., Any]:
    """Returns a function like `f`, whose vmapped kernel gradients use batch groups on a GPU."""
    if platform != "gpu" or "kernel_gradients" in disable_passes:
        return f

    def rewritten(*args: Any) -> Any:
        closed, shapes = jax.make_jaxpr(f, return_shape=True)(*args)
        return evaluate(core.ClosedJaxpr(_rewrite(closed.jaxpr), closed.consts), shapes, *args)

    return rewritten


def _rewrite(jaxpr: core.Jaxpr) -> core.Jaxpr:
    if not any(map(_is_kernel_gradient, walk(jaxpr.eqns))):
        return jaxpr  # JAX lowers a jaxpr only once, however often it occurs.
    return internals.replace_jaxpr(jaxpr, eqns=list(map(_rewrite_equation, jaxpr.eqns)))


def _rewrite_equation(equation: core.JaxprEqn) -> core.JaxprEqn:
    if _is_kernel_gradient(equation):
        replacement = jax.jit(functools.partial(_convolve, **equation.params))
        return make_equation(replacement, equation.invars, equation.outvars)
    bodies = bodies_of(equation)
    return with_bodies(equation, map(_rewrite, bodies)) if bodies else equation


def _is_kernel_gradient(equation: core.JaxprEqn) -> bool:
    """Returns whether a convolution would be a weight gradient without its feature groups."""
    if equation.primitive is not lax.conv_general_dilated_p:
        return False
    params = equation.params
    batch, feature, *_ = params["dimension_numbers"].lhs_spec
    sums_over_examples = feature < batch  # Differentiation exchanges the roles of these axes.
    is_dense = {*params["window_strides"], *params["lhs_dilation"]} == {1}
    return params["feature_group_count"] > 1 and sums_over_examples and is_dense


def _convolve(
    x: jax.Array, cotangent: jax.Array, *, feature_group_count: int, **params: Any
) -> jax.Array:
    """Moves the groups from the feature axis of `x` to its batch axis. The result is the same."""
    batch, feature, *_ = params["dimension_numbers"].lhs_spec
    groups, shape = feature_group_count, list(x.shape)
    x = x.reshape(*shape[:feature], groups, shape[feature] // groups, *shape[feature + 1 :])
    shape[batch], shape[feature] = shape[batch] * groups, shape[feature] // groups
    x = jnp.moveaxis(x, feature, batch).reshape(shape)
    params["batch_group_count"] = groups
    return lax.conv_general_dilated(x, cotangent, **params)
