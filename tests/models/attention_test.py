"""Attention in blocks equals plain attention, skips hidden blocks, and needs linear memory."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from jaxdec.models import Gpt, attention, blocked_attention

LAYER = attention.CausalAttention(0.0, flash=False)


def inputs(length, dtype="float32"):
    rng = np.random.default_rng(0)
    return [jnp.asarray(rng.normal(size=(2, length, heads, 8)), dtype) for heads in (4, 2, 2)]


def positions_of(*rows):
    return np.stack([np.concatenate([np.arange(size) for size in row]) for row in rows])


@functools.partial(jax.jit, static_argnums=0)
def value_and_gradients(attend, q, k, v):
    value, backward = jax.vjp(attend, q, k, v)
    return value, *backward(q)


@pytest.mark.slow
@pytest.mark.weekly("rows1-*")
@pytest.mark.parametrize(
    ("rows", "window", "dtype", "tolerance"),
    [
        ([[256], [256]], None, "float32", 2e-5),
        ([[1, 128, 171], [130, 170]], None, "float32", 2e-5),
        ([[400], [10, 390]], 100, "float32", 2e-5),
        ([[200, 57], [257]], None, "bfloat16", 0.1),
    ],
)
def test_values_and_gradients_are_those_of_jax(rows, window, dtype, tolerance):
    positions = positions_of(*rows)
    length = positions.shape[1]
    back = np.arange(length)[:, np.newaxis] - np.arange(length)
    mask = (back >= 0) & (back <= positions[..., np.newaxis]) & (back < (window or length))

    sliding = window and attention.Window(window, (window,))
    ours = functools.partial(LAYER, positions=positions, window=sliding)
    theirs = functools.partial(jax.nn.dot_product_attention, mask=mask[:, np.newaxis])
    given = inputs(length, dtype)
    found = value_and_gradients(ours, *given)
    with jax.numpy_rank_promotion("allow"):
        expected = value_and_gradients(theirs, *(x.astype("float32") for x in given))
    for x, y in zip(found, expected, strict=True):
        assert x.dtype == dtype
        np.testing.assert_allclose(x.astype("float32"), y, atol=tolerance)


@pytest.mark.slow
def test_dropout_equals_plain_attention_with_the_same_mask():
    rate, length, (q, k, v) = 0.25, 300, inputs(300)
    layer, seen = attention.CausalAttention(rate, flash=False), np.tri(length, dtype=bool)
    ours = functools.partial(layer, key=jax.random.key(0))
    # With equal scores and one-hot values, the result is the mask.
    one_hot = jnp.broadcast_to(jnp.eye(length)[:, np.newaxis], (2, length, 2, length))
    kept = jax.jit(ours)(jnp.zeros((2, length, 4, length)), one_hot, one_hot).swapaxes(1, 2) > 0
    assert kept[..., seen].mean() == pytest.approx(1 - rate, abs=0.005)
    assert (kept[..., 128:256, :128] != kept[..., 128:256, 128:256])[..., seen[:128, :128]].any()

    def plain(q, k, v):
        k, v = (jnp.repeat(x, 2, axis=2) for x in (k, v))
        return attention.attend(q, k, v, seen[np.newaxis], lambda x: x * kept / (1 - rate))

    for x, y in zip(*(value_and_gradients(f, q, k, v) for f in (ours, plain)), strict=True):
        np.testing.assert_allclose(x, y, atol=2e-5)


@pytest.mark.slow
@pytest.mark.weekly("0.0")
@pytest.mark.parametrize("dropout", [0.0, 0.1])
def test_the_compiled_gradient_needs_memory_that_is_linear_in_the_length(dropout):
    layer = functools.partial(attention.CausalAttention(dropout, False), key=jax.random.key(0))
    short, long = (
        value_and_gradients.lower(layer, *inputs(x)).compile().memory_analysis().temp_size_in_bytes
        for x in (4096, 8192)
    )
    assert long <= 2 * short


@pytest.mark.slow
def test_hidden_blocks_are_skipped_also_for_simulated_nodes(monkeypatch):
    scores, visited = blocked_attention._scores, []

    def recording(q, k, first, i, j):
        jax.debug.callback(lambda i, j: visited.append((int(i), int(j))), i, j)
        return scores(q, k, first, i, j)

    monkeypatch.setattr(blocked_attention, "_scores", recording)
    nodes = np.stack([positions_of(*[row] * 2) for row in ([128, 128, 200], [128, 100, 228])])
    attend = functools.partial(LAYER, *inputs(456), None)
    found = jax.block_until_ready(jax.jit(jax.vmap(attend))(nodes))
    jax.effects_barrier()
    assert sorted(visited) == [(0, 0), (1, 1), (2, 1), (2, 2), (3, 1), (3, 2), (3, 3)]
    np.testing.assert_allclose(found[0], jax.jit(attend)(nodes[0]), atol=1e-6)


@pytest.mark.slow
@pytest.mark.weekly("0.0")
@pytest.mark.parametrize("dropout", [0.0, 0.1])
def test_what_the_backward_pass_keeps_grows_with_the_length_and_only_linearly(dropout):
    model = nnx.eval_shape(
        lambda: Gpt((4096,), 8, 1, 4, 16, "llama", dropout, scan_layers=True, rngs=nnx.Rngs(0))
    )

    def kept(length):
        def backward(model):
            tokens = jnp.zeros((1, length), int)
            return jax.vjp(lambda x: x(tokens, jax.random.key(0), segments=tokens), model)[1]

        return sum(x.size for x in jax.tree.leaves(jax.eval_shape(backward, model)))

    sizes = [kept(length) for length in (128, 129, 1920, 2048, 4096)]
    assert sizes == sorted(sizes)
    assert sizes[-1] <= 2 * sizes[-2]
