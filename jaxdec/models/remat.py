"""Gradient checkpointing that forces the backward pass to finish one block at a time."""

import contextvars
from collections.abc import Callable
from typing import Any

import jax
from flax import nnx

from jaxdec.xla.scheduling.overlap import after


def remat(call: Callable[..., jax.Array]) -> Callable[..., jax.Array]:
    """Wraps a module's method so that its activations are recomputed in the backward pass.

    `nnx.remat` orders the backward pass with optimization barriers, which XLA removes on GPUs
    before scheduling. Without the barriers, the scheduler postpones the parameter gradients of all
    blocks while gossip is in flight. Their activations thus stay in memory.

    This function enforces the order with data dependencies instead. A block is recomputed only once
    the gradient of its output is ready. The gradient of its input is passed on only once the
    gradients of its parameters are ready. Frozen parameters get no gradient.

    Args:
      call: a function (module, x, *others) → y, where y has the shape of x. The module must have no
        state other than parameters.
    """

    def apply(module: nnx.Module, x: jax.Array, *others: Any) -> jax.Array:
        graph, params = nnx.split(module)
        leaves, structure = jax.tree.flatten(params)
        context = contextvars.copy_context()  # the backward pass is traced later; see `node_mesh`

        def block(leaves: Any, x: jax.Array, others: Any) -> jax.Array:
            merged = nnx.merge(graph, jax.tree.unflatten(structure, leaves))
            return context.copy().run(call, merged, x, *others)

        def forward(*primals: Any) -> tuple[jax.Array, Any]:
            inputs = jax.custom_derivatives.custom_vjp_primal_tree_values(primals)
            trained = {i: each.value for i, each in enumerate(primals[0]) if each.perturbed}
            return block(*inputs), (trained, *inputs)

        def backward(inputs: Any, d_y: jax.Array) -> tuple[Any, Any, Any]:
            trained, leaves, x, others = inputs
            if isinstance(d_y, jax.custom_derivatives.SymbolicZero):
                return None, None, None

            def of_trained(trained: Any, *rest: Any) -> jax.Array:
                return block([trained.get(i, each) for i, each in enumerate(leaves)], *rest)

            d_trained, d_x, d_others = jax.vjp(of_trained, trained, after(d_y, x), others)[1](d_y)
            first: Any = sum(each[(0,) * each.ndim] for each in d_trained.values())
            return [d_trained.get(i) for i in range(len(leaves))], after(first, d_x), d_others

        again = jax.custom_vjp(block)
        again.defvjp(forward, backward, symbolic_zeros=True)
        return again(leaves, x, others)

    return apply
