"""Low-rank adaptation (LoRA, arXiv 2106.09685) of the linear layers of a `Gpt`.

Pickled models and results name these layers by this path, so they are not in `contrib/`.
"""

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from jaxdec._lazy import lazy_imports
from jaxdec.models.gpt import qkv_order
from jaxdec.models.node_mesh import StackedParam

with lazy_imports():
    from jaxdec.contrib.finetuning.models import quantization


class StackedLoraParam(StackedParam, nnx.LoRAParam):
    """A LoRA factor that holds the values of all layers of a scanned `LayerStack`."""


class LoraAdapter(nnx.Module):
    """The update A B of one matrix, initialized as in PEFT: A is uniform, and B is zero.

    Args:
      shape: The shape of the matrix, [inputs, outputs] or [layers, inputs, outputs].
      rank: The inner dimension of A B.
      rng: The source of A.
      start: For each layer, factors to start from, or None. They may have a lower rank.
    """

    def __init__(
        self,
        shape: Sequence[int],
        rank: int,
        rng: np.random.Generator,
        start: Sequence[tuple[np.ndarray, np.ndarray] | None] = (),
    ):
        *layers, inputs, outputs = shape
        param = StackedLoraParam if layers else nnx.LoRAParam
        a = rng.uniform(-1, 1, (*layers, inputs, rank)) / np.sqrt(inputs)
        b = np.zeros((*layers, rank, outputs))
        for i, factors in enumerate(start):
            if factors is not None:
                at, given = i if layers else ..., len(factors[1])
                a[at][:, :given], b[at][:given] = factors
        self.a, self.b = (param(jax.device_put(x.astype(np.float32))) for x in (a, b))


class LoraLinear(nnx.Module):
    """Computes x W + (x A) B + bias. In PEFT's terms, alpha equals the rank.

    Args:
      base: The layer with W and the bias.
      adapters: One adapter for each of the matrices that transformers has for this layer, such as
        the query, key and value projections.
      heads: The numbers of query and key-value heads, if this is the QKV projection.
      scales: The scales of W, if `base` holds its quantized codes.
    """

    def __init__(
        self,
        base: nnx.Linear,
        adapters: Sequence[LoraAdapter],
        heads: tuple[int, int] | None,
        scales: nnx.Param | None = None,
    ):
        self.kernel, self.bias, self.dtype = base.kernel, base.bias, base.dtype
        self.kernel_scales = scales
        self.adapters, self.heads = nnx.List(adapters), heads

    def __call__(self, x: jax.Array) -> jax.Array:
        # Joining the small factors leaves two products for any number of adapters.
        a = jnp.concatenate([each.a[...] for each in self.adapters], axis=1)
        b = jax.scipy.linalg.block_diag(*(each.b[...] for each in self.adapters))
        if self.heads is not None:
            b = b[:, qkv_order(*self.heads, b.shape[1])]
        x, a, b = (each.astype(self.dtype) for each in (x, a, b))
        if self.kernel_scales is None:
            y = x @ self.kernel[...].astype(self.dtype)
        else:
            y = _times_quantized(x, self.kernel[...], self.kernel_scales[...])
        y += _expand(x @ a, b)
        if self.bias is None:
            return y
        return y + jnp.broadcast_to(self.bias[...].astype(self.dtype), y.shape)


@jax.checkpoint
def _times_quantized(x: jax.Array, codes: jax.Array, scales: jax.Array) -> jax.Array:
    """Returns x W. The backward pass restores W again, instead of keeping it in float."""
    return x @ quantization.dequantize(codes, scales, x.dtype)


@jax.custom_vjp
def _expand(low: jax.Array, b: jax.Array) -> jax.Array:
    """Returns `low @ b`. The gradient of `b` transposes `low`, and not the much wider cotangent."""
    return low @ b


def _expand_vjp(inputs: tuple[jax.Array, jax.Array], d_y: jax.Array) -> tuple[jax.Array, jax.Array]:
    low, b = inputs
    leading = tuple(range(low.ndim - 1))
    return d_y @ b.T, jnp.tensordot(low, d_y, (leading, leading))


_expand.defvjp(lambda low, b: (low @ b, (low, b)), _expand_vjp)
