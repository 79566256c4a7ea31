"""Gradient checkpointing that forces the backward pass to finish one block at a time."""

import contextvars
from collections.abc import Callable
from typing import Any

import jax
from flax import nnx

from jaxdec.xla.overlap import after


def remat(call: Callable[..., jax.Array]) -> Callable[..., jax.Array]:
    """Wraps a module's method so that the backward pass recomputes it from its inputs.

    `nnx.remat` orders the backward pass with optimization barriers, which XLA removes on GPUs
    before scheduling. While gossip is in flight, the scheduler then postpones the parameter
    gradients of all blocks and keeps their activations alive. This version uses data dependencies
    instead: recomputation waits for the gradient of the output y, and the gradient of the input x
    waits for the parameter gradients.

    Args:
      call: a function (module, x, *others) → y, where y has the shape of x. The module must have no
        state other than parameters.
    """

    def apply(module: nnx.Module, x: jax.Array, *others: Any) -> jax.Array:
        graph, params = nnx.split(module)
        context = contextvars.copy_context()  # the backward pass is traced later; see `node_mesh`

        def block(params: Any, x: jax.Array, others: Any) -> jax.Array:
            return context.copy().run(call, nnx.merge(graph, params), x, *others)

        def forward(*inputs: Any) -> tuple[jax.Array, Any]:
            return block(*inputs), inputs

        def backward(inputs: Any, d_y: jax.Array) -> tuple[Any, jax.Array, Any]:
            params, x, others = inputs
            x = after(d_y, x)
            d_params, d_x, d_others = jax.vjp(block, params, x, others)[1](d_y)
            first = [each[(0,) * each.ndim] for each in jax.tree.leaves(d_params)]
            return d_params, after(sum(first), d_x), d_others

        again = jax.custom_vjp(block)
        again.defvjp(forward, backward)
        return again(params, x, others)

    return apply
