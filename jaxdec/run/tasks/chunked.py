"""Sums a language model's loss over a few positions at a time, so that its logits need not fit.

Each chunk's gradient is computed together with its loss, so no logits are stored or recomputed.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero, zero_from_primal

Sums = dict[str, jax.Array]
Score = Callable[[jax.Array, jax.Array], Sums]  # Of logits and labels. It ignores negative labels.


@functools.partial(jax.custom_jvp, nondiff_argnums=(0, 1))
def sums(
    score: Score,
    budgets: tuple[int, int],
    head_VxD: jax.Array,
    features_BxTxD: jax.Array,
    labels_BxT: jax.Array,
) -> Sums:
    """Returns `score(features @ head.T, labels)`, computed in chunks.

    `budgets` has the most logits in a chunk, without and with a gradient of the output layer.
    """
    chunks = cut(budgets[0], head_VxD, features_BxTxD, labels_BxT)
    each = jax.lax.map(lambda chunk: score(_logits(head_VxD, chunk[0]), chunk[1]), chunks)
    return jax.tree.map(jnp.sum, each)


@functools.partial(sums.defjvp, symbolic_zeros=True)
def _jvp(score: Score, budgets: tuple[int, int], primals: Any, tangents: Any) -> tuple[Sums, Sums]:
    head, features, labels = primals
    trains_head = not isinstance(tangents[0], SymbolicZero)
    shapes = jax.eval_shape(lambda: score(_logits(head, features), labels))
    # The compiler removes the gradients of those sums that the caller does not differentiate.
    names = [name for name, x in shapes.items() if jnp.issubdtype(x.dtype, jnp.floating)]
    # The loss scale is applied after this gradient, most of whose entries float16 would lose.
    # Those of the logits are at most 1, so they cannot overflow with this factor.
    factor = 2.0**15 if head.dtype == jnp.float16 else None

    def add_chunk(d_head: Sums, chunk: tuple[jax.Array, jax.Array]) -> Any:
        x, y = chunk
        logits = _logits(head, x)
        d_head, d_x = dict(d_head), {}
        for name in names:
            d_logits = jax.grad(lambda z, k: score(z, y)[k])(logits, name)
            d_logits = (factor * d_logits if factor else d_logits).astype(head.dtype)
            d_x[name] = jnp.einsum(
                "btv,vd->btd", d_logits, head, preferred_element_type="float32" if factor else None
            )
            if trains_head:
                d_head[name] += jnp.einsum(
                    "btv,btd->vd", d_logits, x, preferred_element_type=jnp.float32
                )
        return d_head, (score(logits, y), d_x)

    zeros = jnp.zeros_like(features, jnp.float32, shape=head.shape)
    chunks = cut(budgets[trains_head], *primals)
    d_head, (each, d_chunks) = jax.lax.scan(
        add_chunk, dict.fromkeys(names if trains_head else (), zeros), chunks
    )
    totals = jax.tree.map(jnp.sum, each)
    changes = zero_from_primal(totals)
    for name in names:
        d_features = joined(d_chunks[name], features)
        changes[name] = sum(
            jnp.sum(jnp.float32(gradient) * jnp.float32(tangent))
            for gradient, tangent in zip((d_head.get(name), d_features), tangents, strict=False)
            if not isinstance(tangent, SymbolicZero)
        )
        if factor:
            changes[name] /= factor
    return totals, changes


def _logits(head_VxD: jax.Array, x_BxTxD: jax.Array) -> jax.Array:
    return jnp.einsum("btd,vd->btv", x_BxTxD, head_VxD).astype(jnp.float32)


def cut(
    budget: int, head_VxD: jax.Array, features_BxTxD: jax.Array, labels_BxT: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Cuts features and labels along the positions, and stacks the chunks on a leading axis."""
    rows, length = labels_BxT.shape
    longest = max(1, budget // (rows * len(head_VxD)))
    size = 2 ** (longest.bit_length() - 1)  # A power of two divides most sequence lengths.
    count = -(-length // size)

    def stacked(x: jax.Array, fill: int) -> jax.Array:
        padding = [(0, 0), (0, -length % count), (0, 0)][: x.ndim]
        x = jnp.pad(x, padding, constant_values=fill)
        return x.reshape(rows, count, -1, *x.shape[2:]).swapaxes(0, 1)

    return stacked(features_BxTxD, 0), stacked(labels_BxT, -1)


def joined(chunks: jax.Array, features_BxTxD: jax.Array) -> jax.Array:
    """Undoes `cut` for an array that is shaped like the chunks of the features."""
    rows, length, width = features_BxTxD.shape
    return chunks.swapaxes(0, 1).reshape(rows, -1, width)[:, :length]
