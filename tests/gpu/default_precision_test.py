"""At JAX's default precision, GPUs multiply in TF32. That must not reach the averaging."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import topology

pytestmark = [pytest.mark.gpu(only=True), pytest.mark.usefixtures("default_precision")]

# Tensor cores and Triton take only products of some size. No tile divides this one evenly.
WIDTH = 136
RNG = np.random.default_rng(0)
LAYERS = RNG.standard_normal((2, WIDTH, WIDTH), "f") / WIDTH**0.5
ROWS = RNG.standard_normal((3, 32, WIDTH), "f")


def fit(**fields):
    """Returns the weights of three nodes, each of which has one batch."""
    result = jaxdec.fit(
        list(LAYERS),
        lambda w, x: ((jnp.tanh(x @ w[0]) @ w[1] - x) ** 2).sum() / (2 * len(x)),
        train=jaxdec.each_node(lambda node: ROWS[node]),
        **dict(nodes=3, batch_size=96, steps=4, lift="simulate", verbose=False) | fields,
    )
    return np.array([result.node(i) for i in range(3)])


def test_the_compiler_may_choose_the_precision():
    assert "HIGHEST" not in jax.jit(jnp.matmul).lower(*LAYERS).as_text()


@pytest.mark.parametrize("name", ["ring", "complete", "one_peer_exponential"])
def test_mixing_keeps_all_bits_of_float32(name):
    """TF32 would leave errors of about 1e-3."""
    graph = topology.NAMES[name](16)
    X = np.random.default_rng(1).standard_normal((16, 4099), "f")
    gossip = jaxdec.Gossip(graph)
    mix = jaxdec.nodes.simulate(lambda x: gossip(x, 0), vmapped=True, donate_argnums=())
    np.testing.assert_allclose(X + mix(X), graph.matrix(0) @ np.float64(X), atol=2e-6)
    changes = np.asarray(mix(X[[0] * 16]))
    np.testing.assert_array_equal(changes, changes[[0] * 16])


def test_training_follows_numpy_as_closely_as_tf32_allows():
    graph, rate = topology.star(3), 0.05
    W = np.float64([LAYERS] * 3)
    for _ in range(4):
        hidden = np.tanh(ROWS @ W[:, 0])
        error = (hidden @ W[:, 1] - ROWS) / 32
        inner = error @ W[:, 1].mT * (1 - hidden**2)
        gradient = np.stack([ROWS.mT @ inner, hidden.mT @ error], 1)
        W = np.tensordot(graph.matrix(0), W, 1) - rate * gradient
    found = fit(optimizer=optax.sgd(rate), topology=graph, algorithm={"order": "awc"})
    assert np.linalg.norm(found - W) / np.linalg.norm(W - LAYERS) < 5e-3


@pytest.mark.parametrize(
    ("fields", "tolerance"),
    [
        (dict(optimizer=optax.contrib.muon(0.01), algorithm="allreduce"), 0),
        (dict(optimizer=optax.lamb(0.01), algorithm="allreduce", wire_dtype="int4"), 0),
        # Each node adds its own difference to the common model, which rounds.
        (dict(optimizer=optax.adam(0.01), local_steps=2, outer="diloco", wire_dtype="int2"), 1e-6),
    ],
    ids=["muon", "int4", "diloco"],
)
def test_replicas_stay_equal(fields, tolerance):
    """Muon multiplies matrices after the average, and LAMB sums over whole layers."""
    weights = fit(topology="complete", **fields)
    assert abs(weights - LAYERS).max() > 1e-3
    np.testing.assert_allclose(weights, weights[[0] * 3], rtol=0, atol=tolerance)
