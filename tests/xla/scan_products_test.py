"""Products leave a `scan` where they can, and the results stay those of plain JAX."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax import lax

from jaxdec.xla import internals
from jaxdec.xla.cpu import cpu_rewrites, scan_products
from jaxdec.xla.tracing import jaxprs

pytestmark = pytest.mark.oldest

STEPS, ROWS, WIDTH = 5, 2, 8


def recurrent(w, xs, **options):
    def step(h, x):
        h = jnp.tanh(x @ w[0] + h @ w[1])
        return h, h @ w[2]

    return lax.scan(step, xs[0], xs, **options)[1]


def batched(w, xs):
    stacked = jnp.stack(w[:ROWS])

    def step(h, x):
        h = jnp.tanh(jnp.einsum("ri,roi->ro", x + h, stacked))
        return h, h

    return lax.scan(step, xs[0], xs)[1]


def lstm(w, xs):
    cell = nnx.OptimizedLSTMCell(WIDTH, WIDTH, kernel_init=nnx.initializers.ones, rngs=nnx.Rngs(0))
    cell.dense_i.kernel[...], cell.dense_h.kernel[...] = (jnp.tile(x, 4) for x in w[:2])
    return nnx.RNN(cell, time_major=True, rngs=nnx.Rngs(0))(xs, initial_carry=(xs[0], xs[1]))


def products_in_loops(f):
    """Compares `f` and its gradient with their rewritten form, and counts that form's products."""
    rng = np.random.default_rng(0)
    w = list(0.4 * rng.standard_normal((3, WIDTH, WIDTH), np.float32))
    xs = rng.standard_normal((STEPS, ROWS, WIDTH), np.float32)

    def with_gradient(w, xs):
        y, backward = jax.vjp(f, w, xs)
        return jax.tree.leaves((y, backward(jnp.cos(y))))

    rewritten = jax.extend.core.jaxpr_as_fun(
        cpu_rewrites.rewrite(jax.make_jaxpr(with_gradient)(w, xs))
    )
    for found, expected in zip(
        jax.jit(rewritten)(*w, xs), jax.jit(with_gradient)(w, xs), strict=True
    ):
        np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-5)
    live, _ = internals.dce_jaxpr(jax.make_jaxpr(rewritten)(*w, xs).jaxpr)
    loops = [each for each in jaxprs.walk(live.eqns) if each.primitive.name == "scan"]
    return sum(each.primitive.name == "dot_general" for each in jaxprs.walk(loops))


@pytest.mark.slow
@pytest.mark.parametrize(
    "f",
    [recurrent, lambda w, xs: recurrent(w, xs, reverse=True, unroll=2), batched, lstm],
    ids=["recurrent", "reversed", "batched", "lstm"],
)
def test_only_the_recurrent_products_stay_in_the_loops(f):
    assert products_in_loops(f) == 2  # One forwards, and one backwards.


@pytest.mark.slow
def test_products_stay_if_all_iterations_would_need_much_memory(monkeypatch):
    monkeypatch.setattr(scan_products, "MAX_BYTES", 4 * STEPS * 2 * ROWS * WIDTH - 1)
    assert products_in_loops(recurrent) == 9
