"""The quantizer of the wire format "int2", for JAX's arrays and for the peers' NumPy arrays."""

from typing import Any

# Entries below this share of a block's largest are small. Otherwise, an entry that is large in
# every round would be clipped each time, and error feedback would pile up the rest.
_SMALL_SHARE = 0.2
_MAX_GAIN = 1.5  # With any gain below 2, the error is smaller than the block in norm.


def two_levels(blocks: Any, size: int) -> tuple[Any, Any]:
    """Returns which entries of each row are large, and each row's small and large magnitude.

    Entries above their row's root mean square are large. The magnitudes are the means of the two
    kinds, times a gain with which the error is orthogonal to the row. Without it, an eighth of
    every update would arrive a round late. All but the first `size` entries are padding.
    """
    xp = blocks.__array_namespace__()
    values = abs(blocks)
    largest = values.max(1, keepdims=True)
    values = values / xp.where(largest > 0, largest, 1)
    is_used = xp.pad(xp.ones(size, bool), (0, blocks.size - size)).reshape(blocks.shape)
    energy = (values**2).sum(1, keepdims=True)
    rms = xp.sqrt(energy / is_used.sum(1, values.dtype, keepdims=True))
    is_large = values > xp.maximum(rms, _SMALL_SHARE)
    kinds = is_used & ~is_large, is_large
    sums = xp.stack([(values * kind).sum(1) for kind in kinds], 1)
    means = sums / xp.maximum(xp.stack([kind.sum(1, values.dtype) for kind in kinds], 1), 1)
    kept = (sums * means).sum(1, keepdims=True)
    gain = xp.minimum(energy / xp.where(kept > 0, kept, 1), _MAX_GAIN)
    return is_large, largest * gain * means
