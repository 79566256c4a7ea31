"""Causal attention in memory that is linear in the length, as in FlashAttention (arXiv 2205.14135).

Queries and keys are cut into blocks, and a loop visits one pair of blocks at a time. Only the
result and the logarithm of each softmax's denominator are kept for the backward pass, which
recomputes the scores and the masks of dropout.

In the shapes, N is the number of blocks and S their size, B the batch size, H the number of
key-value heads, and D the head size. R = G · S counts the queries of the G heads that share a
key-value head.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from jaxdec.xla.tracing import flops

# Small blocks skip more of a packed row, and large ones need fewer turns of the loop.
MIN_BLOCK, MAX_BLOCK = 128, 512
_LOWEST = -1e30  # Below any score, and far above the value of a hidden one.


def block_size(length: int) -> int:
    """Returns the number of queries and keys in a block, for rows of `length` tokens.

    >>> [block_size(length) for length in (200, 1920, 2048, 8192)]
    [128, 256, 256, 512]
    """
    return min(max(2 ** (length - 1).bit_length() // 8, MIN_BLOCK), MAX_BLOCK)


def attend_in_blocks(
    q: jax.Array,
    k: jax.Array,
    v: jax.Array,
    reach: jax.Array,
    dropout: float = 0.0,
    key: jax.Array | None = None,
) -> jax.Array:
    """Computes softmax(q kᵀ / √D) v, where query t sees the keys t − reach[t], …, t.

    A pair of blocks is skipped if no query of the one sees a key of the other.

    Args:
      q: The queries, [batch, length, heads, head size].
      k: The keys, which may have fewer heads.
      v: The values, like `k`.
      reach: How many earlier tokens each query sees, [batch, length].
      dropout: The dropout rate of the attention weights.
      key: The PRNG key, which only dropout needs.

    Returns:
      An array like `q`.
    """
    batch, length, _, head_size = q.shape
    size, kv_heads = block_size(length), k.shape[2]
    count = -(-length // size)

    def cut(x: jax.Array) -> jax.Array:
        x = jnp.pad(x, [(0, 0), (0, -length % size), *[(0, 0)] * (x.ndim - 2)])
        return x.reshape(batch, count, size, *x.shape[2:]).swapaxes(0, 1)

    def by_head(x: jax.Array) -> jax.Array:
        x = cut(x).transpose(0, 1, 3, 2, 4)
        return x.reshape(count, batch, kv_heads, -1, head_size)

    index = jax.lax.broadcasted_iota(jnp.int32, (batch, count * size), 1)
    first_NxBxS = cut(index[:, :length] - reach)
    is_padding = index.reshape(batch, count, size).swapaxes(0, 1) >= length
    first_NxBxS = jnp.where(is_padding, count * size, first_NxBxS)
    earliest_N = _least_of_mapped(first_NxBxS.min(axis=(1, 2)))
    out = _attend(dropout, key, by_head(q), by_head(k), by_head(v), first_NxBxS, earliest_N)
    out = out.reshape(count, batch, -1, size, head_size).transpose(1, 0, 3, 2, 4)
    return out.reshape(batch, count * size, -1, head_size)[:, :length]


@jax.custom_batching.custom_vmap
def _least_of_mapped(x: jax.Array) -> jax.Array:
    """Returns `x`, or its minimum over the mapped axis under `vmap`.

    A `cond` whose predicate is mapped would compute both branches, and thus skip nothing.
    """
    return x


@_least_of_mapped.def_vmap
def _(size: int, is_mapped: Any, x: jax.Array) -> tuple[jax.Array, bool]:
    return _least_of_mapped(x.min(axis=0)), False


def _over_pairs(
    compute: Callable[..., Any],
    merge: Callable[..., Any],
    start: Any,
    skipped: Callable[[], Any],
    is_seen: jax.Array,
    data: jax.Array,
) -> Any:
    """Folds `merge(total, i, j, compute(i, j))` over the blocks of queries i and keys j ≤ i.

    Unless `is_seen[i, j]`, `skipped()` stands for `compute(i, j)`. The totals stay outside
    the `cond`, where XLA updates them in place. `data` is an activation that `compute` reads.
    """

    def visit(total: Any, pair: Any) -> tuple[Any, None]:
        i, j, is_needed = pair
        found = jax.lax.cond(is_needed, functools.partial(compute, i, j), skipped)
        return merge(total, i, j, found), None

    i, j = np.tril_indices(len(is_seen))
    # The masks are the same in all layers. If they did not seem to depend on `data`, JAX would
    # move them out of the loop over layers, and keep those of all pairs in memory.
    pairs, _ = jax.lax.optimization_barrier(((i, j, is_seen[i, j]), data))
    with jax.named_scope(flops.ATTENTION):
        return jax.lax.scan(visit, start, pairs)[0]


def _is_seen(earliest_N: jax.Array, size: int) -> jax.Array:
    ends = (np.arange(len(earliest_N)) + 1) * size
    return earliest_N[:, jnp.newaxis] < ends[np.newaxis]


def _product(subscripts: str, x: jax.Array, y: jax.Array) -> jax.Array:
    return jnp.einsum(subscripts, x.astype(y.dtype), y, preferred_element_type=jnp.float32)


def _scores(q: jax.Array, k: jax.Array, first: jax.Array, i: Any, j: Any) -> jax.Array:
    """Returns the masked scores [B, H, R, S] of query block `i` and key block `j`."""
    *_, size, head_size = k.shape
    scores = _product("bhrd,bhsd->bhrs", q[i], k[j]) / math.sqrt(head_size)
    first_BxR = jnp.tile(first[i], (1, q.shape[3] // size))
    shape = (len(first_BxR), 1, *scores.shape[2:])
    query = i * size + jax.lax.broadcasted_iota(jnp.int32, shape, 2) % size
    key = j * size + jax.lax.broadcasted_iota(jnp.int32, shape, 3)
    seen = (first_BxR[:, jnp.newaxis, :, jnp.newaxis] <= key) & (key <= query)
    return jnp.where(seen, scores, jnp.finfo(jnp.float32).min)


def _apply_dropout(weights: jax.Array, dropout: float, key: Any, i: Any, j: Any) -> jax.Array:
    """Applies the mask of dropout that belongs to query block `i` and key block `j`."""
    if not dropout:
        return weights
    own = jax.random.fold_in(jax.random.fold_in(key, i), j)
    return nnx.Dropout(dropout)(weights, rngs=own)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def _attend(
    dropout: float, key: Any, q: jax.Array, k: jax.Array, v: jax.Array, first: Any, earliest: Any
) -> jax.Array:
    """Attends with `q` [N, B, H, R, D] to `k` and `v` [N, B, H, S, D].

    `first` [N, B, S] is the first key that each query sees, and `earliest` [N] that of each block.
    """
    return _forward(dropout, key, q, k, v, first, earliest)[0]


def _forward(
    dropout: float, key: Any, q: jax.Array, k: jax.Array, v: jax.Array, first: Any, earliest: Any
) -> Any:
    def nothing(like: jax.Array) -> tuple[jax.Array, ...]:
        """The largest score, the sum of weights and the weighted sum of values, over no keys."""
        zeros = jnp.zeros_like(like, jnp.float32)
        return zeros[..., :1] + _LOWEST, zeros[..., :1], zeros

    def compute(i: Any, j: Any) -> tuple[jax.Array, ...]:
        scores = _scores(q, k, first, i, j)
        most = jnp.maximum(scores.max(axis=-1, keepdims=True), _LOWEST)
        weights = jnp.exp(scores - most)
        values = _product("bhrs,bhsd->bhrd", _apply_dropout(weights, dropout, key, i, j), v[j])
        return most, weights.sum(axis=-1, keepdims=True), values

    def merge(total: Any, i: Any, j: Any, new: Any) -> Any:
        old = [x[i] for x in total]
        most = jnp.maximum(old[0], new[0])
        of_old, of_new = jnp.exp(old[0] - most), jnp.exp(new[0] - most)
        merged = most, *(of_old * x + of_new * y for x, y in zip(old[1:], new[1:], strict=True))
        return tuple(_with(x, i, y) for x, y in zip(total, merged, strict=True))

    is_seen = _is_seen(earliest, k.shape[3])
    most, weight, out = _over_pairs(compute, merge, nothing(q), lambda: nothing(q[0]), is_seen, q)
    weight = jnp.where(weight > 0, weight, 1)  # Padding sees no key.
    out = (out / weight).astype(v.dtype)
    return out, (key, q, k, v, first, earliest, out, most + jnp.log(weight))


def _backward(dropout: float, saved: Any, d_out: jax.Array) -> tuple[Any, ...]:
    key, q, k, v, first, earliest, out, log_sum = saved
    mean = jnp.sum(d_out.astype(jnp.float32) * out.astype(jnp.float32), axis=-1, keepdims=True)

    def zeros(*like: jax.Array) -> tuple[jax.Array, ...]:
        return tuple(jnp.zeros_like(x, jnp.float32) for x in like)

    def compute(i: Any, j: Any) -> tuple[jax.Array, ...]:
        weights = jnp.exp(_scores(q, k, first, i, j) - log_sum[i])
        d_weights = _apply_dropout(_product("bhrd,bhsd->bhrs", d_out[i], v[j]), dropout, key, i, j)
        d_scores = weights * (d_weights - mean[i]) / math.sqrt(q.shape[-1])
        return (
            _product("bhrs,bhsd->bhrd", d_scores, k[j]),
            _product("bhrs,bhrd->bhsd", d_scores, q[i]),
            _product("bhrs,bhrd->bhsd", _apply_dropout(weights, dropout, key, i, j), d_out[i]),
        )

    def merge(total: Any, i: Any, j: Any, new: Any) -> Any:
        return tuple(_with(x, n, x[n] + y) for x, n, y in zip(total, (i, j, j), new, strict=True))

    is_seen = _is_seen(earliest, k.shape[3])
    found = _over_pairs(compute, merge, zeros(q, k, v), lambda: zeros(q[0], k[0], v[0]), is_seen, q)
    return None, *(d.astype(x.dtype) for d, x in zip(found, (q, k, v), strict=True)), None, None


_attend.defvjp(_forward, _backward)


def _with(blocks: jax.Array, i: Any, block: jax.Array) -> jax.Array:
    return jax.lax.dynamic_update_index_in_dim(blocks, block, i, 0)
