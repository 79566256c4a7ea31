"""The magnitudes on which nodes agree before they all-reduce an array in 4 bits.

Each node describes its array in a few bytes, and all nodes use the maximum of each byte.

- The first byte is the exponent of the gradient's largest entry. An error that is too large for
  such a gradient stems from an earlier spike. The optimizer has clipped or skipped that spike, so
  its error must not return.
- Each further byte is the unit of a column, which is an index of the last axis. Without units, a
  few huge columns would set the scale of every block, and all other entries would round to zero.
- In a narrow array, one block spans many rows, so each row has a unit too. An entry then takes the
  smaller of its two units.
"""

import math

import jax
import jax.numpy as jnp
from jax import lax

_FEWEST_ROWS = 8  # A byte per column costs as much as two more rows.
_NARROW = 16  # With fewer columns, rows have units.
_UNIT = jnp.float8_e5m2  # Its bytes sort like its values, and it multiplies decoded values exactly.


def size(shape: tuple[int, ...]) -> int:
    """Returns the number of bytes that describe an array of this shape."""
    return 1 + sum(_counts(shape))


def _counts(shape: tuple[int, ...]) -> tuple[int, int]:
    """Returns the numbers of units for columns and for rows."""
    rows = math.prod(shape[:-1])
    if rows < _FEWEST_ROWS:
        return 0, 0
    return shape[-1], rows if shape[-1] < _NARROW else 0


def encode_magnitudes(gradient: jax.Array, error: jax.Array) -> jax.Array:
    """Returns this node's `size(gradient.shape)` bytes."""
    bits = lax.bitcast_convert_type(abs(gradient).max().astype(jnp.float32), jnp.uint32)
    exponent = (bits >> 23).astype(jnp.uint8)[jnp.newaxis]
    columns, rows = _counts(gradient.shape)
    if not columns:
        return exponent
    sizes = (abs(gradient) + abs(error)).reshape(-1, columns)
    of_rows = [_of_columns(sizes.T)] if rows else []
    return jnp.concatenate([exponent, _of_columns(sizes), *of_rows])


def _of_columns(sizes: jax.Array) -> jax.Array:
    # The peaks keep a unit from creating an outlier. Alone, they would follow a single huge row.
    peaks, shares = sizes.max(0), _safe_divide(sizes, sizes.sum(1, keepdims=True)).sum(0)
    relative = jnp.maximum(_safe_divide(peaks, peaks.max()), _safe_divide(shares, shares.max()))
    rounded = jnp.maximum(relative, float(jnp.finfo(_UNIT).tiny)).astype(_UNIT)
    return lax.bitcast_convert_type(rounded, jnp.uint8)


def _safe_divide(x: jax.Array, y: jax.Array) -> jax.Array:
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
    columns, rows = _counts(like.shape)
    if not columns:
        return jnp.ones_like(like)
    found = lax.bitcast_convert_type(agreed[1:], _UNIT).astype(like.dtype)
    of_columns = jnp.broadcast_to(found[:columns], like.shape)
    if not rows:
        return of_columns
    return jnp.minimum(of_columns, found[columns:].reshape(*like.shape[:-1], 1))
