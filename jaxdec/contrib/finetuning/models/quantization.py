"""Stores frozen matrices in 8 or 4 bits, as in QLoRA (arXiv 2305.14314), with the library qwix.

Up to 64 consecutive rows of a column share one bfloat16 scale. The stored form does not depend on
the compute dtype, so machines that compute in different dtypes hold the same weights.
"""

import functools
import importlib.metadata
import importlib.util
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from jaxdec import errors
from jaxdec.errors import ConfigError
from jaxdec.xla.platforms import host_device

# The dtype of each format's codes. Two codes of "nf4" share a byte, because NumPy and some
# versions of JAX would give each `uint4` a byte of its own.
FORMATS = {"int8": jnp.int8, "nf4": jnp.uint8}
GROUP = 64
# The largest float32 that is rounded to each of the lower 15 levels of NF4.
NF4_BORDERS = (
    *(-0.84809643, -0.61063296, -0.45999527, -0.33967945, -0.23460741),
    *(-0.13791174, -0.045525018, 0.03979015, 0.12025525, 0.20352125),
    *(0.29201376, 0.38931254, 0.5016634, 0.6427869, 0.8614784),
)
_CHUNK = 2048  # groups that are quantized at a time, so that one program serves all shapes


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


def version() -> str:
    """Returns a text that changes whenever the result of `quantize` may."""
    return f"groups of {GROUP}, jax {jax.__version__}, qwix {importlib.metadata.version('qwix')}"


def quantize(matrix: np.ndarray, format: str) -> tuple[np.ndarray, np.ndarray]:
    """Returns the codes and the scales of a matrix [inputs, outputs].

    It runs on the CPU unless JAX_PLATFORMS excludes that, so that all peers round alike.
    """
    inputs, outputs = matrix.shape
    groups = matrix.T.reshape(-1, math.gcd(inputs, GROUP))  # transformers stores the transpose.
    chunks = np.split(groups, range(_CHUNK, len(groups), _CHUNK))
    chunks[-1] = np.pad(chunks[-1], [(0, -len(groups) % _CHUNK), (0, 0)])
    with jax.default_device(host_device()):
        found = [_quantize_groups(x, format) for x in chunks]
    codes, scales = (np.concatenate(x)[: len(groups)] for x in zip(*found, strict=True))
    return codes.reshape(outputs, -1).T, scales.reshape(outputs, -1).T


@functools.partial(jax.jit, static_argnums=1)
def _quantize_groups(groups: jax.Array, format: str) -> tuple[jax.Array, jax.Array]:
    import qwix

    groups = groups.astype(jnp.float32)
    with jax.numpy_rank_promotion("allow"):
        found = qwix.quantize(groups, _qtype(format), channelwise_axes=[0])
    scales = found.scale.astype(jnp.bfloat16)
    if format == "int8":
        return found.qvalue, scales
    # These are qwix's codes, in half the time of its search for the nearest level.
    scaled = groups / found.scale
    codes = functools.reduce(jnp.add, ((scaled > x).astype(jnp.uint8) for x in NF4_BORDERS))
    return codes[:, ::2] | codes[:, 1::2] << 4, scales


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
