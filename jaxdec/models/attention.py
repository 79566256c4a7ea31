"""Attention and dropout-key helpers for the language models."""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
from flax import nnx


def attend(
    q_BxQxHxD: jax.Array,
    k_BxKxHxD: jax.Array,
    v_BxKxHxD: jax.Array,
    seen_BxQxK: jax.Array,
    drop: Callable[[jax.Array], jax.Array] = lambda weights: weights,
) -> jax.Array:
    """Computes softmax(q kᵀ / √D) v for each head, with the softmax in float32.

    Args:
      q_BxQxHxD: queries.
      k_BxKxHxD: keys.
      v_BxKxHxD: values.
      seen_BxQxK: the attention mask, True where a query may attend to a key. A fully masked query
        gets the mean of all values.
      drop: dropout for the attention weights.

    Returns:
      [B, Q, H, D] in v's dtype.

    >>> q = k = jnp.zeros((1, 2, 1, 1))
    >>> v = jnp.array([1.0, 3.0]).reshape(1, 2, 1, 1)
    >>> attend(q, k, v, jnp.tri(2, dtype=bool)[jnp.newaxis]).ravel().tolist()
    [1.0, 2.0]
    """
    scores = jnp.einsum("bqhd,bkhd->bhqk", q_BxQxHxD, k_BxKxHxD, preferred_element_type=jnp.float32)
    seen = jnp.broadcast_to(seen_BxQxK[:, jnp.newaxis], scores.shape)
    # A finite value avoids NaNs in rows that are entirely padding.
    unseen = jnp.finfo(jnp.float32).min
    scores = jnp.where(seen, scores / math.sqrt(q_BxQxHxD.shape[-1]), unseen)
    weights = drop(nnx.softmax(scores)).astype(v_BxKxHxD.dtype)
    return jnp.einsum("bhqk,bkhd->bqhd", weights, v_BxKxHxD)


def dropout_key(drop: nnx.Dropout, rngs: nnx.Rngs | jax.Array | None) -> jax.Array | None:
    """Returns the dropout key for one forward pass, or None if `rngs` is None.

    Raises:
      ValueError: dropout is active, but `rngs` is None.

    >>> dropout_key(nnx.Dropout(0.0), None) is None
    True
    """
    if rngs is None and drop.rate and not drop.deterministic:
        raise ValueError(
            f"dropout={drop.rate} needs a PRNG key in training mode: pass "
            "rngs=jax.random.key(...) or nnx.Rngs, or call model.eval() first"
        )
    return rngs.dropout() if isinstance(rngs, nnx.Rngs) else rngs


def split_key(key: jax.Array | None, count: int) -> list[jax.Array | None]:
    """Splits `key` into `count` keys, or returns `count` Nones if `key` is None.

    >>> split_key(None, 2)
    [None, None]
    """
    return [None] * count if key is None else list(jax.random.split(key, count))
