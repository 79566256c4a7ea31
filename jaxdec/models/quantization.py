"""Stores frozen matrices in 8 or 4 bits, as in QLoRA (arXiv 2305.14314), with the library qwix.

Up to 64 consecutive rows of a column share one bfloat16 scale. The stored form does not depend on
the compute dtype, so machines that compute in different dtypes hold the same weights.
"""

import functools
import importlib.util
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from jaxdec import errors
from jaxdec.errors import ConfigError

# The dtype of each format's codes. Two codes of "nf4" share a byte, because NumPy and some
# versions of JAX would give each `uint4` a byte of its own.
FORMATS = {"int8": jnp.int8, "nf4": jnp.uint8}
GROUP = 64


def check(format: str) -> None:
    """Raises a `ConfigError` unless matrices can be stored in this format."""
    if format not in FORMATS:
        raise ConfigError(f"quantize={format!r} is unknown; {errors.suggestion(format, FORMATS)}")
    if importlib.util.find_spec("qwix") is None:
        raise ConfigError(f"quantize={format!r} needs qwix; run pip install 'jaxdec[huggingface]'")


def shapes(shape: tuple[int, ...], format: str) -> tuple[jax.ShapeDtypeStruct, ...]:
    """Returns the shapes and dtypes of the codes and scales of matrices [..., inputs, outputs].

    >>> [(x.shape, x.dtype.name) for x in shapes((128, 5), "nf4")]
    [((64, 5), 'uint8'), ((2, 5), 'bfloat16')]
    """
    *layers, inputs, outputs = shape
    if format == "nf4" and inputs % 2:
        raise ConfigError(f"quantize='nf4' needs even layer sizes, not {inputs}; use 'int8'")
    rows, groups = inputs // (2 if format == "nf4" else 1), inputs // math.gcd(inputs, GROUP)
    return (
        jax.ShapeDtypeStruct((*layers, rows, outputs), FORMATS[format]),
        jax.ShapeDtypeStruct((*layers, groups, outputs), jnp.bfloat16),
    )


def matrix_shape(codes: Any) -> tuple[int, ...]:
    """Returns the shape of the matrices that `codes` stand for."""
    *layers, rows, outputs = codes.shape
    return *layers, rows * (2 if codes.dtype == FORMATS["nf4"] else 1), outputs


def quantize(matrix: np.ndarray, format: str, part: int) -> np.ndarray:
    """Returns the codes (`part` 0) or the scales (`part` 1) of a float32 matrix [inputs, outputs].

    It runs on the CPU unless JAX_PLATFORMS excludes that, so that all peers round alike.
    """
    platforms = getattr(jax.config, "jax_platforms", None) or "cpu"
    device = jax.local_devices(backend="cpu" if "cpu" in platforms else None)[0]
    return np.asarray(_quantize(jax.device_put(matrix, device), format, part))


@functools.partial(jax.jit, static_argnums=(1, 2))
def _quantize(matrix: jax.Array, format: str, part: int) -> jax.Array:
    import qwix

    tiles = {0: math.gcd(len(matrix), GROUP)}
    with jax.numpy_rank_promotion("allow"):
        found = qwix.quantize(matrix, _qtype(format), channelwise_axes=[1], tiled_axes=tiles)
    codes = found.qvalue.astype(FORMATS[format])
    if format == "nf4":
        codes = codes[::2] | codes[1::2] << 4
    return (codes, found.scale.astype(jnp.bfloat16))[part]


@functools.partial(jax.jit, static_argnums=2)
def dequantize(codes: jax.Array, scales: jax.Array, dtype: DTypeLike) -> jax.Array:
    """Returns the matrix [inputs, outputs] that `quantize` approximated."""
    import qwix

    format = "nf4" if codes.dtype == FORMATS["nf4"] else "int8"
    if format == "nf4":
        shifts = np.array([0, 4], np.uint8).reshape(1, 2, 1)
        codes = (codes[:, jnp.newaxis] >> shifts & 15).reshape(matrix_shape(codes))
        codes = codes.astype(jnp.uint4)
    stored = qwix.QArray(codes, scales.astype(jnp.float32), None, _qtype(format))
    return qwix.dequantize(stored).astype(dtype)


def _qtype(format: str) -> Any:
    return "nf4" if format == "nf4" else jnp.int8
