"""The FLOPs of a gradient are those that one counts by hand."""

import jax
import jax.numpy as jnp
import pytest

from jaxdec.xla.tracing import flops
from tests.support import cudnn

pytestmark = pytest.mark.oldest

X = jnp.ones((5, 3))
W = jnp.ones((3, 3))
PRODUCT = 2 * 5 * 3 * 3


def count(f, trained, *others):
    traced = jax.make_jaxpr(f)(trained, *others)
    return flops.gradient_flops(traced.jaxpr, [True] + [False] * len(others)).total()


def three_times(layer, x):
    return jax.lax.scan(lambda x, _: (layer(x), None), x, length=3)[0]


@pytest.mark.parametrize(
    ("f", "products"),
    [
        (lambda w, x, frozen: x @ w @ w, 2 + 3),
        (lambda w, x, frozen: x @ frozen @ w @ frozen, 1 + 2 + 2),
        (lambda w, x, frozen: jax.checkpoint(lambda w: x @ w @ w)(w), 2 + 3),
        (lambda w, x, frozen: jax.jit(jnp.dot)(x @ w, jax.lax.stop_gradient(w)), 2 + 2),
        (lambda w, x, frozen: three_times(lambda x: x @ w, x), 3 * 3),
        (lambda w, x, frozen: three_times(lambda x: x @ frozen, x) @ w, 3 + 2),
        (lambda w, x, frozen: jax.lax.cond(x[0, 0] > 0, lambda: x @ w, lambda: x @ w @ w), 5),
    ],
)
def test_a_product_is_repeated_for_each_operand_with_a_gradient(f, products):
    assert count(f, W, X, W) == products * PRODUCT


def test_convolutions_count_without_the_zeros_of_a_transposed_one():
    def up(kernel, images):
        return jax.lax.conv_transpose(images, kernel, (2, 2), "SAME")

    assert count(up, jnp.ones((2, 2, 3, 7)), jnp.ones((1, 4, 4, 3))) == 2 * 2 * 16 * (4 * 3 * 7)


def test_cudnn_attention_counts_like_that_of_xla(monkeypatch):
    cudnn.install(monkeypatch)
    q = jnp.ones((2, 6, 4, 8), jnp.bfloat16)

    def attend(implementation):
        def f(q):
            k = q[:, :4, :2]
            return jax.nn.dot_product_attention(q, k, k, implementation=implementation)

        return count(f, q)

    assert attend("cudnn") == attend("xla") == 3 * 4 * q.size * 4


def test_a_loop_of_unknown_length_is_not_guessed():
    with pytest.raises(flops.UncountableError):
        count(lambda w, x: jax.lax.while_loop(lambda x: x.sum() < 9, lambda x: x @ w, x), W, X)


@pytest.mark.parametrize(
    ("kind", "dtype", "teraflops"),
    [
        ("NVIDIA A100 80GB PCIe", "bfloat16", 312),
        ("NVIDIA A100-SXM4-40GB", "float32", 156),
        ("NVIDIA H100 80GB HBM3", "bfloat16", 989),
        ("NVIDIA H100 PCIe", "bfloat16", 756),
        ("NVIDIA L40S", "float16", 362),
        ("Tesla V100-SXM2-16GB", "bfloat16", 15.7),
        ("TPU v5 lite", "bfloat16", 197),
        ("TPU v5", "bfloat16", 459),
        ("NVIDIA A100-SXM4-40GB", "float64", None),
        ("NVIDIA A100-SXM4-40GB MIG 1g.5gb", "bfloat16", None),
        ("NVIDIA RTX A4000", "bfloat16", None),
    ],
)
def test_a_peak_is_known_only_for_the_device_that_it_was_published_for(kind, dtype, teraflops):
    assert flops.peak(kind, dtype) == (teraflops and teraflops * 1e12)
