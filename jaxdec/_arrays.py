"""The kind, size, device, alignment and mean of arrays."""

import contextlib
import math
import mmap
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree

_ALIGNMENT = 64
# Spreads node indices over all bits, so that no node gets a neighbouring seed such as `key=1`.
_SPREAD = 0x9E3779B9
_SEED_SPREAD = 0x85EBCA6B  # The same for the run's seed.


def is_key(x: Any) -> bool:
    """Returns whether `x` is an array of typed PRNG keys, or the `ShapeDtypeStruct` of one."""
    return hasattr(x, "dtype") and jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key)


def shape_and_dtype(x: Any) -> tuple[Any, Any]:
    """Returns the shape and dtype of an array, or `()` and the type of a Python value."""
    return getattr(x, "shape", ()), getattr(x, "dtype", type(x))


def key_mask(node: Any, seed: Any = 0) -> jax.Array:
    """Returns the bits in which a node's PRNG keys differ from those of node 0 with seed 0."""
    of_seed = jnp.uint32(seed % 2**32 if isinstance(seed, int) else seed) * jnp.uint32(_SEED_SPREAD)
    return jnp.asarray(node).astype(jnp.uint32) * jnp.uint32(_SPREAD) + of_seed


def tree_bytes(tree: PyTree) -> int:
    """Returns the bytes of all arrays in a pytree. They may be `ShapeDtypeStruct`s."""
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))


def default_device() -> jax.Device:
    """Returns the device on which JAX creates arrays, which `jax.default_device` may have set."""
    chosen = jax.default_device.value  # It may be None, or the name of a platform.
    return chosen if isinstance(chosen, jax.Device) else jax.local_devices(backend=chosen)[0]


def aligned_empty(shape: tuple[int, ...], dtype: Any) -> np.ndarray:
    """Like `np.empty`, but XLA can use the array on a CPU without copying it.

    >>> x = aligned_empty((1000, 3), np.float32)
    >>> jax.device_put(x).unsafe_buffer_pointer() == x.ctypes.data
    True
    """
    size = math.prod(shape) * np.dtype(dtype).itemsize
    memory = np.empty(size + _ALIGNMENT, np.uint8)
    start = -memory.ctypes.data % _ALIGNMENT
    return memory[start : start + size].view(dtype).reshape(shape)


def mapped_zeros(size: int, dtype: Any) -> np.ndarray:
    """Returns an aligned flat array outside the heap, whose memory is free once it is deleted.

    >>> x = mapped_zeros(3, np.float32)
    >>> x += 1
    >>> x.tolist(), jax.device_put(x).unsafe_buffer_pointer() == x.ctypes.data
    ([1.0, 1.0, 1.0], True)
    """
    pages = mmap.mmap(-1, max(size * np.dtype(dtype).itemsize, 1), access=mmap.ACCESS_COPY)
    with contextlib.suppress(AttributeError, OSError):  # Only Linux has huge pages.
        pages.madvise(mmap.MADV_HUGEPAGE)
    return np.frombuffer(pages, dtype, size)


def weighted_mean(values: Any, weights: Any, axis: int | None = None) -> Any:
    """Returns the weighted mean, ignoring values of weight 0. Returns NaN if all weights are 0.

    >>> float(weighted_mean([1.0, 5.0, np.nan], [3, 1, 0]))
    2.0
    """
    if np.isscalar(weights) and weights == 1:  # Much quicker, and the usual case.
        return np.asarray(values, float).mean(axis)
    values, weights = np.broadcast_arrays(np.asarray(values, float), np.asarray(weights, float))
    with np.errstate(invalid="ignore"):
        return np.where(weights == 0, 0, weights * values).sum(axis) / weights.sum(axis)
