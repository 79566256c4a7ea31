"""Layers for the image models. They take NHWC inputs and store their parameters in float32."""

import re
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
from flax import nnx
from jax.typing import DTypeLike

Activation = Callable[[jax.Array], jax.Array]
# The architectures of `has_bf16_dtype_support` in XLA's rocm_compute_capability.h.
_AMD_WITH_BFLOAT16 = re.compile(r"gfx(908|90a|942|950|11|12)")


def compute_dtype(dtype: DTypeLike) -> jnp.dtype:
    """Returns the compute dtype with the given name. "auto" is `fast_dtype` of this machine.

    Raises:
      ValueError: the dtype is not float32, bfloat16 or float16.

    >>> compute_dtype("bfloat16")
    dtype(bfloat16)
    """
    choices = {name: jnp.dtype(name) for name in ("float32", "bfloat16", "float16")}
    name = dtype if isinstance(dtype, str) else jnp.dtype(dtype).name
    if name == "auto":
        return choices[fast_dtype(jax.local_devices()[0])]
    if name not in choices:
        raise ValueError(f"dtype={name!r} is unknown; use {' or '.join(choices)}")
    return choices[name]


def fast_dtype(device: jax.Device) -> str:
    """Returns "bfloat16" for a TPU or a GPU that multiplies in it, and otherwise "float32".

    Those are NVIDIA's from the RTX 30 series on, and AMD's from the MI100 and the RX 7000 on.

    >>> fast_dtype(jax.devices("cpu")[0])
    'float32'
    """
    if is_nvidia(device):
        return "bfloat16" if float(device.compute_capability) >= 8 else "float32"
    is_recent_amd = _AMD_WITH_BFLOAT16.match(getattr(device, "compute_capability", ""))
    return "bfloat16" if device.platform == "tpu" or is_recent_amd else "float32"


def is_nvidia(device: jax.Device) -> bool:
    """Returns whether `device` is an NVIDIA GPU, or describes one to the compiler."""
    vendor = getattr(device, "device_vendor", "")
    return "cuda" in device.client.platform_version or vendor.startswith("NVIDIA")


def image_channels(input_shape: Sequence[int]) -> int:
    """Returns the number of channels of an image shape [H, W, C], or 1 for [H, W].

    Raises:
      ValueError: the shape has neither two nor three axes.

    >>> image_channels((28, 28)), image_channels((32, 32, 3))
    (1, 3)
    """
    if len(input_shape) not in (2, 3):
        raise ValueError(f"input_shape={tuple(input_shape)} must be (height, width[, channels])")
    return 1 if len(input_shape) == 2 else input_shape[2]


def images(batch: jax.Array, dtype: DTypeLike) -> jax.Array:
    """Casts a batch of images to `dtype`, and adds a channel axis if it is missing."""
    batch = batch if batch.ndim == 4 else batch[..., jnp.newaxis]
    return batch.astype(dtype)


def divisible(channels: float, by: int = 8) -> int:
    """Rounds `channels` to a multiple of `by` without losing more than 10%, as in MobileNet.

    >>> divisible(32 * 0.5), divisible(24 * 0.75), divisible(3)
    (16, 24, 8)
    """
    rounded = max(by, int(channels + by / 2) // by * by)
    return rounded if rounded >= 0.9 * channels else rounded + by


class ConvNorm(nnx.Module):
    """A convolution followed by batch norm and an activation. Stride 1 preserves the image size.

    The kernel uses He initialization with fan-out scaling. Batch norm runs in float32, and its
    running statistics have momentum 0.9.
    """

    def __init__(
        self,
        inputs: int,
        outputs: int,
        kernel: int = 3,
        stride: int = 1,
        *,
        groups: int = 1,
        activation: Activation | None = nnx.relu,
        bias: bool = False,
        scale_init: nnx.Initializer = nnx.initializers.ones,
        dtype: DTypeLike,
        rngs: nnx.Rngs,
    ):
        self.conv = nnx.Conv(
            inputs,
            outputs,
            (kernel, kernel),
            strides=stride,
            padding=kernel // 2,
            feature_group_count=groups,
            use_bias=bias,
            kernel_init=nnx.initializers.variance_scaling(2.0 * groups, "fan_out", "normal"),
            dtype=dtype,
            rngs=rngs,
        )
        self.norm = nnx.BatchNorm(
            outputs, momentum=0.9, scale_init=scale_init, dtype=jnp.float32, rngs=rngs
        )
        self.activation = activation

    def __call__(self, x_BxHxWxC: jax.Array) -> jax.Array:
        x = self.conv(x_BxHxWxC)
        x = self.norm(x).astype(x.dtype)
        return x if self.activation is None else self.activation(x)


class SqueezeExcite(nnx.Module):
    """Squeeze-and-excitation (arXiv 1709.01507): gates channels by their pooled features."""

    def __init__(
        self,
        channels: int,
        squeezed: int,
        activation: Activation,
        *,
        dtype: DTypeLike,
        rngs: nnx.Rngs,
    ):
        self.reduce = nnx.Linear(channels, squeezed, dtype=dtype, rngs=rngs)
        self.expand = nnx.Linear(squeezed, channels, dtype=dtype, rngs=rngs)
        self.activation = activation

    def __call__(self, x_BxHxWxC: jax.Array) -> jax.Array:
        means = jnp.mean(x_BxHxWxC, axis=(1, 2))
        gate = nnx.sigmoid(self.expand(self.activation(self.reduce(means))))
        return x_BxHxWxC * gate[:, jnp.newaxis, jnp.newaxis]


class InvertedResidual(nnx.Module):
    """MobileNetV2's block: a 1×1 expansion, a depthwise convolution and a 1×1 projection.

    The block has a residual connection if its input and output shapes match.

    Args:
      inputs: the number of input channels.
      outputs: the number of output channels.
      kernel: the size of the depthwise kernel.
      stride: the stride of the depthwise convolution.
      expansion: the ratio of hidden channels to input channels; 1 omits the expansion layer.
      activation: the activation after the first two convolutions.
      squeezed: the hidden size of the squeeze-and-excitation layer; 0 omits it.
      dtype: the compute dtype.
      rngs: the random streams for initialization.
    """

    def __init__(
        self,
        inputs: int,
        outputs: int,
        kernel: int = 3,
        stride: int = 1,
        *,
        expansion: int,
        activation: Activation,
        squeezed: int = 0,
        dtype: DTypeLike,
        rngs: nnx.Rngs,
    ):
        hidden = inputs * expansion
        layers: list[nnx.Module] = []
        if expansion != 1:
            layers.append(
                ConvNorm(inputs, hidden, 1, activation=activation, dtype=dtype, rngs=rngs)
            )
        layers.append(
            ConvNorm(
                hidden,
                hidden,
                kernel,
                stride,
                groups=hidden,
                activation=activation,
                dtype=dtype,
                rngs=rngs,
            )
        )
        if squeezed:
            layers.append(SqueezeExcite(hidden, squeezed, activation, dtype=dtype, rngs=rngs))
        layers.append(ConvNorm(hidden, outputs, 1, activation=None, dtype=dtype, rngs=rngs))
        self.layers = nnx.List(layers)
        self.residual = stride == 1 and inputs == outputs

    def __call__(self, x_BxHxWxC: jax.Array) -> jax.Array:
        x = x_BxHxWxC
        for layer in self.layers:
            x = layer(x)
        return x_BxHxWxC + x if self.residual else x


class MeanHead(nnx.Module):
    """Global average pooling followed by a linear layer. Returns float32 logits."""

    def __init__(self, channels: int, classes: int, *, dtype: DTypeLike, rngs: nnx.Rngs):
        self.linear = nnx.Linear(channels, classes, dtype=dtype, rngs=rngs)

    def __call__(self, x_BxHxWxC: jax.Array) -> jax.Array:
        # On CPUs, jax 0.12.1 fuses the last convolutions with the mean, to NaN in bfloat16.
        x_BxHxWxC = jax.lax.optimization_barrier(x_BxHxWxC)
        return self.linear(jnp.mean(x_BxHxWxC, axis=(1, 2))).astype(jnp.float32)
