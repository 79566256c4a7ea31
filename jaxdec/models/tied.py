"""The output layer of a language model with tied embeddings."""

from typing import Any

import jax
import jax.numpy as jnp

from jaxdec.xla.scheduling.overlap import after


@jax.custom_vjp
def tied_logits(x_BxTxD: jax.Array, embedding_VxD: jax.Array) -> jax.Array:
    """Returns the logits `x @ embedding.T`, and computes the embedding's gradient early.

    With a plain matrix product, the compiler may postpone the embedding's gradient to the end of
    the backward pass. Computing it needs the gradient of the logits, which is the largest array of
    the step. That array would have to stay in memory until the end. A frozen embedding gets no
    gradient.

    >>> x, embedding = jnp.ones((1, 2, 3)), jnp.ones((5, 3))
    >>> tied_logits(x, embedding).shape
    (1, 2, 5)
    """
    return jnp.einsum("btd,vd->btv", x_BxTxD, embedding_VxD)


def _forward(x: Any, embedding: Any) -> tuple[jax.Array, Any]:
    inputs = x.value if embedding.perturbed else None, embedding.value
    return tied_logits(x.value, embedding.value), inputs


def _backward(inputs: Any, d_logits: jax.Array) -> tuple[jax.Array | None, jax.Array | None]:
    x_BxTxD, embedding_VxD = inputs
    if isinstance(d_logits, jax.custom_derivatives.SymbolicZero):
        return None, None
    d_embedding = None if x_BxTxD is None else jnp.einsum("btv,btd->vd", d_logits, x_BxTxD)
    d_x = jnp.einsum("btv,vd->btd", d_logits, embedding_VxD)
    if d_embedding is None:
        return d_x, None
    return after(d_embedding[0, 0], d_x), d_embedding


tied_logits.defvjp(_forward, _backward, symbolic_zeros=True)
