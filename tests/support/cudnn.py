"""A stand-in for cuDNN's attention kernels, with which the GPU code paths run on CPUs.

JAX's wrappers around the kernels run unchanged. Like a real kernel, the stand-in needs operands
whose batch sizes agree, and has limits on their shapes.
"""

import jax
import jax.numpy as jnp
import numpy as np
from jax._src.cudnn import fused_attention_stablehlo as fused
from jax.interpreters import mlir

from jaxdec.models import attention
from jaxdec.xla.gpu import cudnn


def _attend(q, k, v, bias, *, scale, mask_type, variadic_args, sliding_window_length, **_):
    assert len(q) == len(k) == len(v) <= 65_535
    k, v = (jnp.repeat(x, q.shape[2] // x.shape[2], axis=2) for x in (k, v))
    scores = scale * jnp.einsum("bqhd,bkhd->bhqk", q, k, preferred_element_type=jnp.float32)
    if variadic_args[0]:
        assert len(bias) in (1, len(q))
        assert sliding_window_length is None
        # A query whose keys are all masked has no reliable result.
        scores += jnp.where(bias.max(-1, keepdims=True) > -1e4, bias, jnp.nan)
    if mask_type == fused.MaskType.CAUSAL:
        seen = np.tri(q.shape[1], dtype=bool)
        seen &= ~np.tri(q.shape[1], k=-(sliding_window_length or q.shape[1]), dtype=bool)
        scores = jnp.where(seen[None, None], scores, -1e30)
    attended = jnp.einsum("bhqk,bkhd->bqhd", jax.nn.softmax(scores).astype(v.dtype), v)
    return attended, jax.nn.logsumexp(scores, -1)


def _forward(*operands, is_training, **params):
    return _attend(*operands[:4], **params)[: 1 + is_training]


def _backward(*operands, **params):
    _, backward = jax.vjp(lambda *x: _attend(*x, **params)[0], *operands[:4])
    return backward(operands[12])[: 3 + params["variadic_args"][1]]


def install(monkeypatch, capability=8.0):
    """Makes the CPU look like a GPU to the code that chooses and calls the attention."""
    monkeypatch.setattr(attention, "_cuda_capability", lambda: capability)
    monkeypatch.setattr(cudnn, "is_available", lambda: True)
    monkeypatch.setattr(fused, "check_compute_capability", lambda x: capability >= float(x))
    monkeypatch.setattr(fused, "check_cudnn_version", lambda: 91000)
    for primitive, kernel in (
        (fused._dot_product_attention_fwd_p, _forward),
        (fused._dot_product_attention_bwd_p, _backward),
    ):
        mlir.register_lowering(primitive, mlir.lower_fun(kernel), platform="cpu")
