"""A small convolutional network that stays fast on CPU when it is vmapped over nodes."""

import itertools
import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp
from flax import nnx
from jax.typing import DTypeLike

from jaxdec.models import blocks


class PatchConv(nnx.Module):
    """`nnx.Conv` with padding=kernel // 2, computed as a matmul over image patches (im2col).

    Under `vmap` over weights this becomes a batched matmul. An ordinary convolution would become a
    grouped convolution, which XLA runs slowly on CPU.

    >>> PatchConv(1, 4, 3, stride=2, dtype=jnp.float32, rngs=nnx.Rngs(0))(
    ...     jnp.zeros((2, 7, 8, 1))
    ... ).shape
    (2, 4, 4, 4)
    """

    def __init__(
        self,
        inputs: int,
        outputs: int,
        kernel: int,
        stride: int = 1,
        *,
        dtype: DTypeLike,
        rngs: nnx.Rngs,
    ):
        self.kernel = kernel
        self.stride = stride
        self.linear = nnx.Linear(
            kernel * kernel * inputs,
            outputs,
            kernel_init=nnx.initializers.he_normal(),
            dtype=dtype,
            rngs=rngs,
        )

    def __call__(self, x_BxHxWxC: jax.Array) -> jax.Array:
        patches_BxHxWxK = self._patches(x_BxHxWxC)
        *batch_and_sides, size = patches_BxHxWxK.shape
        # The batched matmul is faster on CPU with a two-dimensional input.
        y = self.linear(patches_BxHxWxK.reshape(-1, size))
        return y.reshape(*batch_and_sides, -1)

    def _patches(self, x_BxHxWxC: jax.Array) -> jax.Array:
        """Extracts patches, each flattened in the kernel's order: row, column, input channel."""
        height, width = x_BxHxWxC.shape[1:3]
        pad, last = self.kernel // 2, self.kernel - 1
        x = jnp.pad(x_BxHxWxC, ((0, 0), (pad, pad), (pad, pad), (0, 0)))
        bottom, right = height + 2 * pad - last, width + 2 * pad - last
        shifted = [
            x[:, i : i + bottom : self.stride, j : j + right : self.stride]
            for i in range(self.kernel)
            for j in range(self.kernel)
        ]
        return jnp.concatenate(shifted, axis=-1)


class Cnn(nnx.Module):
    """Stride-2 convolutions followed by two dense layers, with ReLU activations.

    It downsamples by striding, which is about eight times as fast as max pooling on CPU.

    Args:
      input_shape: (H, W) or (H, W, C).
      classes: number of outputs.
      channels: the number of output channels of each convolution.
      kernel: the kernel size, which must be odd.
      dense: the width of the hidden dense layer.
      dtype: the compute dtype; parameters and logits are float32.
      rngs: the random streams for initialization.

    Raises:
      ValueError: the kernel size is even.

    >>> Cnn((28, 28), 10, rngs=nnx.Rngs(0))(jnp.zeros((4, 28, 28))).shape
    (4, 10)
    """

    def __init__(
        self,
        input_shape: Sequence[int],
        classes: int,
        channels: Sequence[int] = (16, 32),
        kernel: int = 3,
        dense: int = 128,
        dtype: DTypeLike = jnp.float32,
        *,
        rngs: nnx.Rngs,
    ):
        if kernel % 2 == 0:
            raise ValueError(f"{kernel=} must be odd")
        self.dtype = dtype = blocks.compute_dtype(dtype)
        widths = [blocks.image_channels(input_shape), *channels]
        self.convs = nnx.List(
            [
                PatchConv(i, o, kernel, stride=2, dtype=dtype, rngs=rngs)
                for i, o in itertools.pairwise(widths)
            ]
        )
        left = math.prod(-(-side // 2 ** len(channels)) for side in input_shape[:2])
        self.dense = nnx.Linear(left * widths[-1], dense, dtype=dtype, rngs=rngs)
        self.head = nnx.Linear(dense, classes, dtype=dtype, rngs=rngs)

    def __call__(self, batch_BxHxWxC: jax.Array) -> jax.Array:
        x = blocks.images(batch_BxHxWxC, self.dtype)
        for conv in self.convs:
            x = nnx.relu(conv(x))
        x = nnx.relu(self.dense(x.reshape(len(x), -1)))
        return self.head(x).astype(jnp.float32)
