"""Tests the gradient computation, with and without overlapped gossip."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.models.gpt import Gpt
from jaxdec.run.gradient import make_gradient
from jaxdec.run.tasks.tracing import make_objective


@pytest.mark.slow
@pytest.mark.weekly("1", "4")
@pytest.mark.parametrize("accumulate", [1, 2, 4])
def test_overlapped_gossip_does_not_change_the_gradient(accumulate):
    """The layers compute in bfloat16, with parameters and sums in float32."""
    # With two heads, LLVM's optimized code generation aborts in jaxlib 0.12.1 on some CPUs.
    gpt = Gpt((6,), 11, layers=1, heads=4, width=16, dtype="bfloat16", rngs=nnx.Rngs(0))
    tokens = np.random.default_rng(0).integers(-1, 11, (8, 6)).astype(np.int32)
    batch = {"inputs": np.maximum(tokens, 0), "labels": tokens}
    made = make_objective(gpt, jaxdec.make_loss(0.1), batch)
    model = made.pure
    given = model.params, model.statistics, model.frozen, batch, jax.random.key(0)

    def mix(params, i, pieces):
        return jax.tree.map(lambda x: x + (i + 1) / pieces, params)

    beside = make_gradient(made, accumulate=accumulate, interleave=lambda step: step)
    found, _, mixed = jax.jit(lambda *given: beside(*given, mix))(*given)
    expected, _, _ = jax.jit(make_gradient(made, accumulate=accumulate))(*given)
    for ours, theirs in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        assert ours.dtype == jnp.float32
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-6)
    pieces = accumulate if accumulate > 2 else 1
    moved = sum(i + 1 for i in range(pieces)) / pieces
    for ours, before in zip(*map(jax.tree.leaves, (mixed, model.params)), strict=True):
        np.testing.assert_allclose(ours, before + moved, rtol=0, atol=1e-6)


@pytest.mark.parametrize("mixes", [False, True])
def test_small_gradients_of_bfloat16_parameters_add_up(mixes):
    """In bfloat16 the sum of 512 parts would stop at a half."""

    def loss(model, batch):
        return (model["w"] * batch).mean()

    batch = jnp.ones(512, jnp.bfloat16)
    made = make_objective({"w": jnp.ones((), jnp.bfloat16)}, loss, batch)
    gradient = make_gradient(made, accumulate=512)
    given = made.pure.params, made.pure.statistics, made.pure.frozen, batch, jax.random.key(0)
    (_, grads), _, _ = jax.jit(lambda *given: gradient(*given, _unmixed if mixes else None))(*given)
    assert (grads["w"], grads["w"].dtype) == (1, jnp.bfloat16)


def _unmixed(params, i, pieces):
    return params


def test_a_small_model_is_traced_once_for_its_checks_and_once_for_its_step():
    """Tracing dominates the start of a model with many arrays."""
    traces = []

    def update(updates, params):
        traces.append(isinstance(params["weight"], jax.core.Tracer))
        return updates

    model, x = {"weight": np.ones(3, "f")}, np.ones((8, 3), "f")
    fields = dict(optimizer=optax.stateless(update), nodes=2, batch_size=4, lift="simulate")
    jaxdec.fit(model, lambda model, x: (x @ model["weight"]).mean(), train=x, steps=2, **fields)
    assert traces == [True, True]
