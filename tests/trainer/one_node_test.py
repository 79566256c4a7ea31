"""A single node on several devices all-reduces with itself."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec

pytestmark = [pytest.mark.slow, pytest.mark.oldest]

RNG = np.random.default_rng(0)
X = RNG.normal(size=(16, 64)).astype("f")
W = RNG.normal(size=(64, 1024)).astype("f") / 8


def loss(w, x, mean=lambda x: x):
    return (mean(jnp.tanh(x @ w)) ** 2).mean()


@pytest.mark.gpu("data-allreduce", "model-loss", cards=2)
@pytest.mark.parametrize("reducer", ["allreduce", "loss"])
@pytest.mark.parametrize("axis", ["data", "model"])
def test_it_trains_like_a_plain_loop(axis, reducer):
    def synchronized(w, x):
        return loss(w, x, lambda h: jax.lax.pmean(h, "node"))

    own, fields = (loss, {"algorithm": "allreduce"}) if reducer != "loss" else (synchronized, {})
    fields |= dict(nodes=1, mesh={axis: 2}, batch_size=len(X), steps=2, verbose=False)
    found = jaxdec.fit(W, lambda w, x: own(w, x), train=X, optimizer=optax.sgd(10.0), **fields)
    expected = W
    for _ in range(2):
        expected = expected - 10 * jax.grad(loss)(expected, X)
    np.testing.assert_allclose(found.model - W, expected - W, atol=1e-6)
