"""The arithmetic of the integer wire formats, for JAX's arrays and for the peers' NumPy arrays.

Each function takes an array whose rows are blocks of `BLOCK` entries.
"""

from typing import Any

import numpy as np

BLOCK = 256
LARGEST_INTEGERS = {"int8": 127, "int4": 7}
# Entries below this share of a block's largest are small. Otherwise, an entry that is large in
# every round would be clipped each time, and error feedback would pile up the rest.
_SMALL_SHARE = 0.2
_MAX_GAIN = 1.5  # With any gain below 2, the error is smaller than the block in norm.


def scales_of(blocks: Any, largest: int) -> tuple[Any, Any]:
    """Returns the scale that makes each row's largest magnitude `largest`, and its divisor.

    The divisor is the scale, or 1 for a row of zeros.
    """
    xp = blocks.__array_namespace__()
    scales = (abs(blocks).max(1) / largest).astype(np.float32)
    return scales, xp.where(scales > 0, scales, xp.ones_like(scales))


def two_levels(blocks: Any, *sizes: int) -> tuple[Any, Any]:
    """Returns which entries of each row are large, and each row's small and large magnitude.

    Entries above their row's root mean square are large. The magnitudes are the means of the two
    kinds, times a gain with which the error is orthogonal to the row. Without it, an eighth of
    every update would arrive a round late. The rows hold arrays with the given `sizes`, each padded
    with zeros to whole rows.
    """
    xp = blocks.__array_namespace__()
    values = abs(blocks)
    largest = values.max(1, keepdims=True)
    values /= xp.where(largest > 0, largest, 1)
    rows, used, end = xp.arange(len(blocks))[:, np.newaxis], BLOCK, 0
    for size in sizes:
        end += -(-size // BLOCK)
        used = xp.where(rows == end - 1, BLOCK - -size % BLOCK, used)
    used = xp.astype(used, values.dtype)
    energy = _dots(values, values)
    is_large = values > xp.maximum(xp.sqrt(energy / used), _SMALL_SHARE)
    large = is_large.astype(values.dtype)
    count = _dots(large, large)
    sums = xp.concatenate([_dots(values, 1 - large), _dots(values, large)], 1)
    means = sums / xp.maximum(xp.concatenate([used - count, count], 1), 1)
    kept = _dots(sums, means)
    gain = xp.minimum(energy / xp.where(kept > 0, kept, 1), _MAX_GAIN)
    return is_large, largest * gain * means


def _dots(x: Any, y: Any) -> Any:
    """Returns the dot product of each pair of rows, as a column."""
    if isinstance(x, np.ndarray):  # NumPy does not fuse a product with its sum.
        return np.vecdot(x, y)[:, np.newaxis]
    return (x * y).sum(1, keepdims=True)
