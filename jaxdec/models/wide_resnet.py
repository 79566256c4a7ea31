"""Wide residual networks for CIFAR."""

import functools
import itertools
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
from flax import nnx
from jax.typing import DTypeLike

from jaxdec.models import blocks


class WideResNet(nnx.Module):
    """A Wide ResNet without dropout (arXiv 1605.07146). The default is WRN-16-8.

    WRN-d-k has `count=(d - 4) // 6` and `width=16 * k`. With 10 classes, WRN-16-8 has 10,961,370
    parameters.

    Args:
      input_shape: (H, W) or (H, W, C).
      classes: number of outputs.
      width: channels of the first stage; the next two have twice and four times as many.
      count: the number of residual blocks per stage.
      dtype: the compute dtype; parameters, batch statistics and logits are float32.
      rngs: the random streams for initialization.

    >>> model = WideResNet((8, 8, 3), 10, width=4, count=1, rngs=nnx.Rngs(0))
    >>> model(jnp.zeros((2, 8, 8, 3))).shape
    (2, 10)
    """

    def __init__(
        self,
        input_shape: Sequence[int],
        classes: int,
        width: int = 128,
        count: int = 2,
        dtype: DTypeLike = jnp.float32,
        *,
        rngs: nnx.Rngs,
    ):
        self.dtype = blocks.compute_dtype(dtype)
        init = nnx.initializers.variance_scaling(2.0, "fan_out", "normal")
        conv = functools.partial(
            nnx.Conv, padding=1, use_bias=False, kernel_init=init, dtype=self.dtype, rngs=rngs
        )
        norm = functools.partial(nnx.BatchNorm, momentum=0.9, dtype=jnp.float32, rngs=rngs)
        widths = [16, *(width * 2**stage for stage in range(3) for _ in range(count))]
        self.stem = conv(blocks.image_channels(input_shape), widths[0], (3, 3))
        self.residuals = nnx.List(
            PreActivation(*pair, 2 if i in (count, 2 * count) else 1, conv, norm)
            for i, pair in enumerate(itertools.pairwise(widths))
        )
        self.norm = norm(widths[-1])
        self.head = blocks.MeanHead(widths[-1], classes, dtype=self.dtype, rngs=rngs)

    def __call__(self, batch_BxHxWxC: jax.Array) -> jax.Array:
        x = self.stem(blocks.images(batch_BxHxWxC, self.dtype))
        for residual in self.residuals:
            x = residual(x)
        return self.head(_activated(self.norm, x))


class PreActivation(nnx.Module):
    """A residual block that applies batch norm and ReLU before each of its two convolutions."""

    def __init__(
        self,
        inputs: int,
        outputs: int,
        stride: int,
        conv: Callable[..., nnx.Conv],
        norm: Callable[[int], nnx.BatchNorm],
    ):
        self.first_norm, self.first = norm(inputs), conv(inputs, outputs, (3, 3), stride)
        self.second_norm, self.second = norm(outputs), conv(outputs, outputs, (3, 3))
        projects = inputs != outputs
        self.shortcut = conv(inputs, outputs, (1, 1), stride, padding=0) if projects else None

    def __call__(self, x_BxHxWxC: jax.Array) -> jax.Array:
        activated = _activated(self.first_norm, x_BxHxWxC)
        y = self.second(_activated(self.second_norm, self.first(activated)))
        return y + (x_BxHxWxC if self.shortcut is None else self.shortcut(activated))


def _activated(norm: nnx.BatchNorm, x: jax.Array) -> jax.Array:
    return nnx.relu(norm(x).astype(x.dtype))
