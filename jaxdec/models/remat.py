"""Gradient checkpointing that forces the backward pass to finish one block at a time."""

import contextvars
from collections.abc import Callable
from typing import Any

import jax
from flax import nnx

from jaxdec.xla.overlap import after


def remat(call: Callable[..., jax.Array]) -> Callable[..., jax.Array]:
    """Wraps a module's method so that its activations are recomputed in the backward pass.

    `nnx.remat` orders the backward pass with optimization barriers, which XLA removes on GPUs
    before scheduling. Without the barriers, the scheduler postpones the parameter gradients of all
    blocks while gossip is in flight. Their activations thus stay in memory.

    This function enforces the order with data dependencies instead. A block is recomputed only once
    the gradient of its output is ready. The gradient of its input is passed on only once the
    gradients of its parameters are ready.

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
