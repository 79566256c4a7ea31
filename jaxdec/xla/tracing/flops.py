"""Counts the FLOPs that a gradient needs, and knows how many a device can do per second."""

import collections
import math
import re
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
from jax.extend import core

from jaxdec.xla.tracing.jaxprs import inputs_of, jaxprs_of, variables, walk, work_of

Flops = collections.Counter[str]  # By the dtype of the operands.

# The `jax.named_scope` of the built-in causal attention, where it does not use cuDNN.
ATTENTION = "causal_attention_scores"
# The model FLOPs utilization that predictions assume. docs/pays.md lists published values.
TYPICAL_MFU = 0.45
ASSUMPTION = f"the model's FLOPs at {100 * TYPICAL_MFU:.0f} % of the device's peak"

_DTYPES = ("float32", "float16", "bfloat16")
# The vendors' published dense TFLOP/s for `_DTYPES`, by a pattern of `device_kind`. The first match
# counts. JAX multiplies float32 as TF32 on GPUs that have it, and as bfloat16 on TPUs. GPUs before
# the A100 multiply bfloat16 as float32.
_PEAKS = {
    "P100-PCIE": (9.3, 18.7, 9.3),
    "P100": (10.6, 21.2, 10.6),
    "T4": (8.1, 65, 8.1),
    "V100-PCIE": (14, 112, 14),
    "V100": (15.7, 125, 15.7),
    "A10": (62.5, 125, 125),
    "A40": (74.8, 149.7, 149.7),
    "A100": (156, 312, 312),
    "L4": (60, 121, 121),
    "L40S": (183, 362, 362),
    "H100 PCIe": (378, 756, 756),
    "H[12]00 NVL": (417, 835, 835),
    "(H100|G?H200)": (494, 989, 989),
    "B200": (1125, 2250, 2250),
    "RTX ?2080 ?Ti$": (13.4, 53.8, 13.4),  # With sums in float32, which halve a GeForce's rate.
    "RTX ?3090$": (35.6, 71.2, 71.2),
    "RTX ?4090$": (82.6, 165.2, 165.2),
    "RTX ?5090$": (104.8, 209.5, 209.5),
    "(RTX)?A6000": (77.4, 154.8, 154.8),
    "TPU v4$": (275, 275, 275),
    "TPU v5( lite|e)": (197, 197, 197),
    "TPU v5p?": (459, 459, 459),
    "TPU v6( lite|e)": (918, 918, 918),
}
_CUDNN_ATTENTION = "dot_product_attention_fwd_wrapper"
_PRODUCTS = ("dot_general", "conv_general_dilated", _CUDNN_ATTENTION)


class UncountableError(Exception):
    """The number of FLOPs does not follow from the shapes in a jaxpr."""


def peak(device_kind: str, dtype: str) -> float | None:
    """Returns a device's dense FLOP/s for products of `dtype`, or None if they are not known.

    >>> peak("NVIDIA A100-SXM4-40GB", "bfloat16") / 1e12, peak("cpu", "float32")
    (312.0, None)
    """
    if dtype in _DTYPES and "MIG" not in device_kind:  # A MIG device is a part of a GPU.
        for pattern, peaks in _PEAKS.items():
            if re.search(rf"\b{pattern}\b", device_kind, re.IGNORECASE):
                return peaks[_DTYPES.index(dtype)] * 1e12
    return None


def peak_seconds(counts: Flops, device_kind: str) -> float:
    """Returns the time of `counts` at the peak of their main dtype, or 0 if that is unknown."""
    rate = peak(device_kind, counts.most_common(1)[0][0]) if counts else None
    return counts.total() / rate if rate else 0.0


def product_dtypes(jaxpr: core.Jaxpr) -> frozenset[str]:
    """Returns the names of the dtypes that the matrix products and convolutions take."""
    products = (each for each in walk(jaxpr.eqns) if each.primitive.name in _PRODUCTS)
    return frozenset(v.aval.dtype.name for each in products for v in inputs_of(each))


def gradient_flops(forward: core.Jaxpr, is_trained: Sequence[bool]) -> Flops:
    """Returns the FLOPs of the products and convolutions in a forward and a backward pass.

    The backward pass repeats each product once for every operand that depends on a trained input.
    Only the forward pass is read, so rematerialization does not count. A `cond` counts as its most
    expensive branch, and cuDNN's and the built-in attention as if they had no mask.

    Args:
      forward: The computation of the loss.
      is_trained: Whether each input of `forward` gets a gradient.

    Raises:
      UncountableError: A `while_loop` has products, or there is a custom or ragged kernel.

    >>> import jax
    >>> traced = jax.make_jaxpr(jnp.dot)(jnp.ones((5, 3)), jnp.ones((3, 2)))
    >>> gradient_flops(traced.jaxpr, [False, True])
    Counter({'float32': 120})
    """
    return _count(forward, is_trained)[0]


def _count(jaxpr: core.Jaxpr, is_active: Sequence[bool]) -> tuple[Flops, list[bool]]:
    """Returns the FLOPs, and whether each output is active, which means that it has a gradient."""
    # Operands that a nested jaxpr does not receive, such as the index of a `cond`, come first.
    active = {v for v, flag in zip(jaxpr.invars[::-1], is_active[::-1], strict=False) if flag}
    total = Flops()

    def flags(atoms: Sequence[Any]) -> list[bool]:
        return [not active.isdisjoint(variables([each])) for each in atoms]

    for equation in jaxpr.eqns:
        flops, results = _count_equation(equation, flags(equation.invars))
        total += flops
        active.update(v for v, flag in zip(equation.outvars, results, strict=True) if flag)
    return total, flags(jaxpr.outvars)


def _count_equation(equation: core.JaxprEqn, is_active: list[bool]) -> tuple[Flops, list[bool]]:
    name = equation.primitive.name
    has_gradient = any(is_active) and name != "stop_gradient"
    results = [has_gradient and _is_inexact(v.aval) for v in equation.outvars]
    if name in _PRODUCTS:
        return _count_product(equation, is_active), results
    if name in ("pallas_call", "ragged_dot_general"):
        raise UncountableError(name)
    if not any(each.primitive.name in _PRODUCTS for each in walk([equation])):
        return Flops(), results
    if name == "while":
        raise UncountableError(name)
    if name == "scan":
        return _count_scan(equation, is_active)
    counted = (_count(each, is_active) for each in jaxprs_of(equation))
    flops, outputs = max(counted, key=lambda each: each[0].total())
    return flops, outputs if len(outputs) == len(results) else results


def _count_product(equation: core.JaxprEqn, is_active: list[bool]) -> Flops:
    first, second = (_aval(v) for v in equation.invars[:2])
    if equation.primitive.name == _CUDNN_ATTENTION:
        keys = second.shape[1 + equation.params["layout"]]  # Layout 1 has the heads first.
        scores_passes = 1 + sum(is_active[:2])
        values_passes = 1 + any(is_active[:2]) + is_active[2]
        flops = 2 * first.size * keys * (scores_passes + values_passes)
    else:
        zeros = math.prod(equation.params.get("lhs_dilation", ()))  # In a transposed convolution.
        flops = work_of(equation) / zeros * (1 + sum(is_active))
    dtype = max(first, second, key=lambda x: (_is_inexact(x), x.dtype.itemsize)).dtype
    return Flops({dtype.name: round(flops)})


def _count_scan(equation: core.JaxprEqn, is_active: list[bool]) -> tuple[Flops, list[bool]]:
    """Counts a loop, whose carry may become active only in a later iteration."""
    (body,) = jaxprs_of(equation)
    flops, outputs = _count(body, is_active)
    # JAX's versions mark the carry in different ways, but it always keeps its type.
    carried = [v.aval for v, flag in zip(equation.outvars, outputs, strict=True) if flag]
    later = [
        flag or (outer.aval in carried and _aval(outer).shape == _aval(inner).shape)
        for outer, inner, flag in zip(equation.invars, body.invars, is_active, strict=True)
    ]
    if later != is_active:
        return _count_scan(equation, later)
    length = equation.params["length"]
    if ATTENTION in str(equation.source_info.name_stack):  # It visits n(n + 1)/2 of n² blocks.
        length = math.isqrt(2 * length) ** 2
    return Flops({dtype: n * length for dtype, n in flops.items()}), outputs


def _aval(atom: Any) -> Any:
    return atom.aval


def _is_inexact(aval: Any) -> bool:
    return hasattr(aval, "dtype") and jnp.issubdtype(aval.dtype, jnp.inexact)
