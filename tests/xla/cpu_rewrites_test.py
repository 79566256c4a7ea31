"""Tests that the CPU rewrites apply where intended and preserve values and gradients."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

import jaxdec
from jaxdec.xla import cpu_rewrites, internals

pytestmark = pytest.mark.oldest

PRODUCT, KERNEL, PAIRED = RULES = "_row_major_product", "_kernel_gradient", "_paired_convolution"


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
    "narrow": (_conv(), IMAGES, (3, 3, 12, 16), {KERNEL, PAIRED}),
    "uneven padding": (_conv(padding=((0, 1), (1, 0))), IMAGES, (2, 4, 12, 9), {KERNEL, PAIRED}),
    "odd width": (_conv(), (3, 6, 5, 12), (3, 3, 12, 16), {KERNEL}),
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
