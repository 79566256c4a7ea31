"""Rewrites matrix products, convolutions and pools into the forms that XLA runs fastest on CPUs.

XLA has fast YNNPACK kernels for some layouts and shapes, and uses Eigen at about half their speed
for the others, which include most of a backward pass. For finite inputs, the rewrites change only
the order of summation. `experiments/cost/rewrites.py` measures the effect of each.
"""

import functools
import math
import operator
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend import core

from jaxdec.xla import compiler, internals, passes
from jaxdec.xla.cpu import max_pools, scan_products
from jaxdec.xla.tracing.jaxpr_edit import make_equation
from jaxdec.xla.tracing.jaxprs import work_of

# Compile the result with these options.
OPTIONS = compiler.KEEP_CPU_BARRIERS

MIN_FLOPS = 4e6  # Smaller operations gain too little to pay for extra copies.
NARROW = 16  # Convolutions with at most this many output channels use Eigen.
LANES = 8  # With this many input and output channels, a wider convolution is no faster.
WIDE = 128  # With more channels, adding up partial kernel gradients costs too much.
CHUNK_BYTES = 2**18  # The size of an operand that stays in a core's L2 cache.
MAX_CHUNKS, MAX_TAPS = 8, 25  # These limit the compile time.
FEW_ROWS = 32  # Up to this batch size, packing a transposed weight takes longer than the product.

_CHANNELS_LAST = (0, 3, 1, 2), (0, 3, 1, 2)  # The input and output specs of an NHWC convolution.
_KERNEL_GRADIENT = (3, 0, 1, 2), (3, 0, 1, 2), (2, 3, 0, 1)

Rule = Callable[..., jax.Array]


def rewrite(closed: core.ClosedJaxpr) -> core.ClosedJaxpr:
    """Returns an equivalent jaxpr whose matrix products and convolutions run faster on CPUs.

    The bodies of `jit` and `scan` are rewritten too.
    """
    return _rewrite(closed) if passes.understands("cpu_rewrites", closed.jaxpr) else closed


def _rewrite(closed: core.ClosedJaxpr) -> core.ClosedJaxpr:
    equations = [_rewrite_equation(each) for each in closed.jaxpr.eqns]
    if all(map(operator.is_, equations, closed.jaxpr.eqns)):
        return closed  # JAX lowers a jaxpr only once, however often it occurs.
    return core.ClosedJaxpr(internals.replace_jaxpr(closed.jaxpr, eqns=equations), closed.consts)


def _rewrite_equation(equation: core.JaxprEqn) -> core.JaxprEqn:
    if (split := scan_products.rule_for(equation)) is not None:
        loop = jax.jit(functools.partial(split, **equation.params))
        equation = make_equation(loop, equation.invars, equation.outvars)
    if equation.primitive.name in ("jit", "scan"):
        body = _rewrite(equation.params["jaxpr"])
        is_same = body is equation.params["jaxpr"]
        return equation if is_same else equation.replace(params=equation.params | {"jaxpr": body})
    if (rule := max_pools.rule_for(equation) or _choose_rule(equation)) is None:
        return equation
    replacement = jax.jit(functools.partial(rule, **equation.params))
    return make_equation(replacement, equation.invars, equation.outvars)


def _choose_rule(equation: core.JaxprEqn) -> Rule | None:
    name, params = equation.primitive.name, equation.params
    arrays: list[Any] = [v.aval for v in (*equation.invars, *equation.outvars)]
    is_product = name in ("dot_general", "conv_general_dilated")
    if (
        not is_product
        or work_of(equation) < MIN_FLOPS
        or any(x.dtype != jnp.float32 for x in arrays)
    ):
        return None
    if name == "dot_general":
        (a_sum, b_sum), _ = params["dimension_numbers"]
        sums_last_axis = arrays[0].ndim - 1 in a_sum or arrays[1].ndim - 1 in b_sum
        if (
            len(a_sum) == 1
            and b_sum == (1,)
            and arrays[1].ndim == 2
            and a_sum == (arrays[0].ndim - 1,)
        ):
            rows = arrays[0].size // arrays[0].shape[-1]
            return _transposed_product if rows <= FEW_ROWS <= arrays[1].shape[0] // 4 else None
        expands = arrays[2].size > max(arrays[0].size, arrays[1].size)  # Too costly to transpose.
        return None if sums_last_axis or expands else _row_major_product
    if params["feature_group_count"] > 1 or params["batch_group_count"] > 1:
        return None
    if params["dimension_numbers"] == _KERNEL_GRADIENT:
        return _kernel_gradient
    pixels = [
        math.prod(x.shape[i] for i in spec[2:])
        for x, spec in zip(arrays, params["dimension_numbers"][:2], strict=False)
    ]
    if pixels[0] < pixels[1] <= MAX_TAPS:
        return _patch_product
    steps = {*params["window_strides"], *params["lhs_dilation"], *params["rhs_dilation"]}
    if params["dimension_numbers"][::2] == _CHANNELS_LAST and steps == {1}:
        kernel_width = arrays[1].shape[params["dimension_numbers"].rhs_spec[3]]
        inputs, outputs = arrays[0].shape[-1], arrays[-1].shape[-1]
        if NARROW // 4 <= outputs <= NARROW and min(inputs, outputs) < LANES and kernel_width >= 3:
            return _widened_convolution
    return None


def _transpose(x: jax.Array, axes: Sequence[int]) -> jax.Array:
    """Transposes an array such that XLA cannot fold the transpose into the next operation."""
    return x if list(axes) == sorted(axes) else lax.optimization_barrier(x.transpose(axes))


def _row_major_product(
    a: jax.Array, b: jax.Array, *, dimension_numbers: Any, **params: Any
) -> jax.Array:
    """Computes a `dot_general` as [..., M, K] @ [..., K, N], by transposing the smaller operand."""
    (a_sum, b_sum), (a_batch, b_batch) = dimension_numbers
    a_free = [i for i in range(a.ndim) if i not in (*a_sum, *a_batch)]
    b_free = [i for i in range(b.ndim) if i not in (*b_sum, *b_batch)]
    batch, depth = [a.shape[i] for i in a_batch], math.prod(a.shape[i] for i in a_sum)
    shape = (*batch, *(a.shape[i] for i in a_free), *(b.shape[i] for i in b_free))
    direct = (a, (*a_batch, *a_free, *a_sum)), (b, (*b_batch, *b_sum, *b_free))
    swapped = (b, (*b_batch, *b_free, *b_sum)), (a, (*a_batch, *a_sum, *a_free))

    swaps = b.size < a.size
    left, right = (_transpose(*operand) for operand in (swapped if swaps else direct))
    left, right = left.reshape(*batch, -1, depth), right.reshape(*batch, depth, -1)
    product = lax.optimization_barrier(jnp.matmul(left, right, precision=params["precision"]))
    return (product.mT if swaps else product).reshape(shape)


def _transposed_product(a: jax.Array, b: jax.Array, **params: Any) -> jax.Array:
    """Computes a @ b.T for a few rows `a`, such as the cotangent of a recurrent layer."""
    columns = _transpose(a.reshape(-1, a.shape[-1]), (1, 0))
    product = lax.optimization_barrier(jnp.matmul(b, columns, precision=params["precision"]))
    return product.T.reshape(*a.shape[:-1], len(b))


def _patch_product(x: jax.Array, kernel: jax.Array, **params: Any) -> jax.Array:
    """Computes a convolution as a matrix product, for images that are smaller than the kernel.

    XLA would exchange the two operands, and then use a naive loop. Entries of the kernel that meet
    only padding are left out.
    """
    (x_spec, kernel_spec, out_spec), strides = params["dimension_numbers"], params["window_strides"]
    x = x.transpose(x_spec[0], *x_spec[2:], x_spec[1])
    kernel = kernel.transpose(*kernel_spec[2:], kernel_spec[1], kernel_spec[0])
    pads = [
        (*ends, n - 1) for ends, n in zip(params["padding"], params["lhs_dilation"], strict=True)
    ]
    with jax.ensure_compile_time_eval():
        is_pixel = np.array(lax.pad(np.ones(x.shape[1:-1], bool), False, pads))
    x = lax.pad(x, np.float32(0), [(0, 0, 0), *pads, (0, 0, 0)])
    span = is_pixel.shape - np.subtract(kernel.shape[:-2], 1) * params["rhs_dilation"]
    terms = []
    for tap in np.ndindex(kernel.shape[:-2]):
        first = np.multiply(tap, params["rhs_dilation"])
        window = tuple(map(slice, first, first + span, strides))
        if is_pixel[window].any() or not any(tap):
            terms.append(jnp.matmul(x[:, *window], kernel[tap], precision=params["precision"]))
    return jnp.moveaxis(functools.reduce(jnp.add, terms), -1, 1).transpose(np.argsort(out_spec))


def _kernel_gradient(x: jax.Array, cotangent: jax.Array, **params: Any) -> jax.Array:
    """Computes the gradient of a convolution kernel as a sum over cache-sized parts of a batch."""
    x, cotangent = lax.optimization_barrier((x, cotangent))
    channels = x.shape[-1], cotangent.shape[-1]
    chunks = min(MAX_CHUNKS, max(1, len(x) // 4), math.ceil(cotangent.nbytes / CHUNK_BYTES))
    if min(channels) <= NARROW or max(channels) > WIDE:
        chunks = 1
    # XLA needs the batch axis last. Moving it there in one pass reads with a stride of a whole
    # image, which thrashes the cache, so it is first moved next to the channels.
    params["dimension_numbers"] = "HWCN", "IHWO", "HWNC"
    parts = zip(jnp.array_split(x, chunks), jnp.array_split(cotangent, chunks), strict=True)
    terms = (lax.conv_general_dilated(_transpose(a, (1, 2, 0, 3)), b, **params) for a, b in parts)
    return functools.reduce(jnp.add, terms)


def _widened_convolution(x: jax.Array, kernel: jax.Array, **params: Any) -> jax.Array:
    """Computes a convolution through one with more output channels and a smaller output width.

    Each output pixel then holds several adjacent pixels of the result, which a reshape separates.
    This form lets XLA use its fast CPU kernels from the YNNPACK library.
    """
    outputs, _, _, along = params["dimension_numbers"].rhs_spec
    rows, (left, right) = params["padding"]
    pixels = 2 * NARROW // kernel.shape[outputs]
    width = left + x.shape[2] + right - kernel.shape[along] + 1
    shifted = [
        jnp.pad(kernel, [(i, pixels - 1 - i) if axis == along else (0, 0) for axis in range(4)])
        for i in range(pixels)
    ]
    params |= {"window_strides": (1, pixels), "padding": (rows, (left, right + -width % pixels))}
    y = lax.conv_general_dilated(x, jnp.concatenate(shifted, axis=outputs), **params)
    return y.reshape(*y.shape[:2], -1, kernel.shape[outputs])[:, :, :width]
