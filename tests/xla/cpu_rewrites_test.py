"""Tests that the CPU rewrites apply where intended and preserve values and gradients."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

import jaxdec
from jaxdec.xla import internals
from jaxdec.xla.cpu import cpu_rewrites

pytestmark = pytest.mark.oldest

PRODUCT, KERNEL, WIDENED = "_row_major_product", "_kernel_gradient", "_widened_convolution"
TRANSPOSED, PATCHES = "_transposed_product", "_patch_product"
RULES = PRODUCT, KERNEL, WIDENED, TRANSPOSED, PATCHES


def _conv(strides=(1, 1), padding="SAME", layout=("NHWC", "HWIO", "NHWC"), **options):
    return lambda x, w: lax.conv_general_dilated(
        x, w, strides, padding, dimension_numbers=layout, **options
    )


def _scanned(x, w):
    return lax.scan(lambda x, w: (jnp.tanh(x @ w), None), x, w)[0]


IMAGES = 3, 5, 6, 12
CASES = {
    "dense": (jnp.matmul, (2, 9, 4), (4, 6), {PRODUCT}),
    "narrowing dense": (jnp.matmul, (9, 6), (6, 4), {PRODUCT}),
    "small batch": (jnp.matmul, (2, 6), (6, 4), set()),
    "attention": (
        functools.partial(jnp.einsum, "bqhd,bkhd->bhqk"),
        (2, 7, 3, 4),
        (2, 5, 3, 4),
        {PRODUCT},
    ),
    "scan": (_scanned, (9, 4), (2, 4, 4), {PRODUCT}),
    "remat": (jax.checkpoint(_scanned), (9, 4), (2, 4, 4), set()),
    "narrow": (_conv(), (3, 5, 6, 3), (3, 3, 3, 16), {KERNEL, WIDENED}),
    "uneven padding": (_conv(padding=((0, 1), (1, 0))), IMAGES, (2, 4, 12, 7), {KERNEL, WIDENED}),
    "odd width": (_conv(), (3, 6, 5, 7), (3, 3, 7, 16), {KERNEL, WIDENED}),
    "six channels": (_conv(padding="VALID"), (3, 9, 11, 4), (5, 5, 4, 6), {KERNEL, WIDENED}),
    "few rows": (jnp.matmul, (3, 130), (130, 2), {PRODUCT, TRANSPOSED}),
    "one pixel": (_conv(), (3, 1, 1, 20), (3, 3, 20, 18), {KERNEL, PATCHES}),
    "strided pixels": (
        _conv((2, 2), ((1, 1), (1, 1))),
        (3, 2, 2, 5),
        (3, 3, 5, 7),
        {KERNEL, PATCHES},
    ),
    "dilated pixels": (_conv(rhs_dilation=(1, 2)), (3, 2, 3, 5), (3, 3, 5, 7), {KERNEL, PATCHES}),
    "pixels last": (_conv(layout=None), (3, 5, 2, 3), (7, 5, 3, 4), {PATCHES}),
    "strided": (_conv((2, 1)), IMAGES, (3, 3, 12, 16), {KERNEL}),
    "dilated": (_conv(rhs_dilation=(1, 2)), IMAGES, (3, 3, 12, 16), {KERNEL}),
    "chunked": (_conv(), (13, 4, 4, 17), (3, 3, 17, 18), {KERNEL}),
    "grouped": (_conv(feature_group_count=2), IMAGES, (3, 3, 6, 16), set()),
    "channels first": (_conv(layout=None), IMAGES, (16, 5, 3, 3), set()),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_separate_nodes_compute_the_values_of_plain_jax(name, monkeypatch):
    monkeypatch.setattr(cpu_rewrites, "MIN_FLOPS", 1)
    monkeypatch.setattr(cpu_rewrites, "CHUNK_BYTES", 1)
    layer, *shapes, rules = CASES[name]
    rng = np.random.default_rng(0)
    x, w = (0.3 * rng.standard_normal((2, *shape), np.float32) for shape in shapes)

    def f(x, w):
        y, backward = jax.vjp(layer, x, w)
        return y, *backward(jnp.cos(y))

    lowered = []
    monkeypatch.setattr(
        internals, "program_key", lambda x: lowered.append(x.as_text()) or len(lowered)
    )
    simulated = jaxdec.nodes.simulate(f, donate_argnums=(), vmapped=False)
    for found, expected in zip(simulated(x, w), jax.jit(f)(x[1], w[1]), strict=True):
        np.testing.assert_allclose(found[1], expected, rtol=1e-5, atol=2e-5)
    assert {rule for rule in RULES if rule in "".join(lowered)} == rules


@pytest.mark.parametrize(
    ("shape", "window", "strides", "padding"),
    [
        ((2, 6, 4, 3), (1, 2, 2, 1), (1, 2, 2, 1), "VALID"),
        ((2, 7, 5, 3), (1, 2, 2, 1), (1, 2, 2, 1), "VALID"),  # Some entries are in no window.
        ((2, 8, 7, 3), (1, 3, 3, 1), (1, 2, 2, 1), ((0, 0), (1, 1), (1, 1), (0, 0))),
        ((3, 6, 5), (1, 3, 2), (1, 1, 3), "SAME"),
        ((9,), (2,), (4,), ((3, 2),)),  # A window holds only padding.
    ],
)
def test_a_max_pool_keeps_its_values_and_its_gradient_at_ties(shape, window, strides, padding):
    def f(x):
        y, backward = jax.vjp(lambda x: lax.reduce_window(x, -np.inf, lax.max, *options), x)
        return y, *backward(jnp.arange(1.0, y.size + 1).reshape(y.shape))

    options = window, strides, padding
    x = np.random.default_rng(0).choice(np.float32([0, 1, 2, -np.inf]), shape)
    rewritten = cpu_rewrites.rewrite(jax.make_jaxpr(f)(x))
    assert not re.search("reduce_window|select_and_scatter", str(rewritten))
    found = jax.jit(jax.extend.core.jaxpr_as_fun(rewritten))(x)
    np.testing.assert_equal(jax.device_get(found), jax.device_get(list(jax.jit(f)(x))))
