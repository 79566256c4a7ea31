"""The magnitudes on which nodes agree before they all-reduce an array in 4 bits.

Each node describes its array in a few bytes, and all nodes use the maximum of each byte.

- The first byte is the exponent of the gradient's largest entry. An error that is too large for
  such a gradient stems from an earlier spike. The optimizer has clipped or skipped that spike, so
  its error must not return.
- Each further byte is the unit of a column, which is an index of the last axis. Without units, a
  few huge columns would set the scale of every block, and all other entries would round to zero.
"""

import math

import jax
import jax.numpy as jnp
from jax import lax

_FEWEST_ROWS = 8  # A byte per column costs as much as two more rows.
_UNIT = jnp.float8_e5m2  # Its bytes sort like its values, and it multiplies decoded values exactly.


def columns(shape: tuple[int, ...]) -> int:
    """Returns the number of units for an array of this shape."""
    return shape[-1] if math.prod(shape[:-1]) >= _FEWEST_ROWS else 0


def described(gradient: jax.Array, error: jax.Array) -> jax.Array:
    """Returns this node's `1 + columns(gradient.shape)` bytes."""
    bits = lax.bitcast_convert_type(abs(gradient).max().astype(jnp.float32), jnp.uint32)
    exponent = (bits >> 23).astype(jnp.uint8)[jnp.newaxis]
    if not columns(gradient.shape):
        return exponent
    sizes = (abs(gradient) + abs(error)).reshape(-1, gradient.shape[-1])
    # The peaks keep a unit from creating an outlier. Alone, they would follow a single huge row.
    peaks, shares = sizes.max(0), _divided(sizes, sizes.sum(1, keepdims=True)).sum(0)
    relative = jnp.maximum(_divided(peaks, peaks.max()), _divided(shares, shares.max()))
    rounded = jnp.maximum(relative, float(jnp.finfo(_UNIT).tiny)).astype(_UNIT)
    return jnp.concatenate([exponent, lax.bitcast_convert_type(rounded, jnp.uint8)])


def _divided(x: jax.Array, y: jax.Array) -> jax.Array:
    """Returns x / y for 0 ≤ x ≤ y, or 0 where y is zero or not finite."""
    is_usable = (y > 0) & jnp.isfinite(y)
    return jnp.where(is_usable, x, 0) / jnp.where(is_usable, y, 1)


def without_spike(agreed: jax.Array, error: jax.Array, n: int) -> jax.Array:
    """Returns `error`, or zeros if it is too large for the gradients of all `n` nodes."""
    power_of_two = lax.bitcast_convert_type(agreed[0].astype(jnp.uint32) << 23, jnp.float32)
    # The two hops leave at most (1 + n) / 14 of the largest entry. This limit is n / 4 to n / 2.
    return jnp.where(abs(error).max().astype(jnp.float32) > n / 2 * power_of_two, 0, error)


def units(agreed: jax.Array, like: jax.Array) -> jax.Array:
    """Returns the unit of each entry of an array."""
    if not columns(like.shape):
        return jnp.ones_like(like)
    found = lax.bitcast_convert_type(agreed[1:], _UNIT)
    return jnp.broadcast_to(found.astype(like.dtype), like.shape)
