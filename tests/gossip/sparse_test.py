"""Compares the packed messages of SparseLoCo with the NumPy reference."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxdec.gossip.sparse import SparseCodec
from tests.references.local_steps import sparsified

pytestmark = pytest.mark.oldest

CODEC = SparseCodec(1 / 32)


@pytest.mark.slow
def test_messages_decode_to_the_reference():
    """The long array has chunks with few or no nonzeros, and takes two passes."""
    rng = np.random.default_rng(0)
    shapes = {"long": (17, 4094), "padded": (8189,), "scalar": (), "empty": (2, 0)}
    trees = [{name: rng.normal(size=shape) for name, shape in shapes.items()} for _ in range(3)]
    for tree in trees:
        tree["long"][0], tree["long"][1, 7:], tree["long"][2] = 0, 0, np.sign(tree["long"][2])
    with jax.enable_x64(True):
        messages, rests = zip(*map(jax.jit(CODEC.encode), trees), strict=True)
        added = CODEC.add(trees[0], [message.tobytes() for message in messages], -0.3)
    assert {(x.dtype, x.size) for x in messages} == {(np.dtype("u1"), 19 * 240 + 20)}
    for name, shape in shapes.items():
        sent = np.array([sparsified(np.ravel(x[name]), 1 / 32).reshape(shape) for x in trees])
        mean = sent.sum(axis=0) / np.maximum(np.count_nonzero(sent, axis=0), 1)
        np.testing.assert_allclose(added[name], trees[0][name] - 0.3 * mean, rtol=0, atol=1e-10)
        left = np.array([x[name] for x in trees]) - sent
        np.testing.assert_allclose([x[name] for x in rests], left, rtol=0, atol=1e-10)


@pytest.mark.parametrize("shape", [(1280,), (4097,), (576, 192), (49152, 576)])
def test_a_message_has_at_most_half_a_bit_per_parameter(shape):
    like = jax.ShapeDtypeStruct(shape, jnp.bfloat16)
    message, _ = jax.eval_shape(CODEC.encode, like)
    assert message.size * message.dtype.itemsize == CODEC.message_bytes(like)
    assert 8 * message.size <= 0.5 * like.size


@pytest.mark.slow
@pytest.mark.parametrize("bad", [np.nan, -np.inf])
def test_divergence_is_not_hidden(bad):
    x = np.linspace(-1, 2, 100, dtype=np.float32)
    assert CODEC.is_finite([x, x], np.asarray(CODEC.encode([x, x])[0]))
    x[40] = bad
    assert not CODEC.is_finite([x[:7], x], np.asarray(CODEC.encode([x[:7], x])[0]))
    assert not np.isfinite(CODEC.add(np.zeros_like(x), [CODEC.encode(x)[0]])[40])


@pytest.mark.parametrize(
    ("messages", "error"),
    [
        ([], "messages is empty"),
        ([bytes(14), bytes(13)], r"message 1 is uint8\[13\], but these arrays need uint8\[14\]"),
        ([np.zeros(14, np.float32)], "message 0 is float32"),
    ],
)
def test_messages_of_another_size_are_refused(messages, error):
    with pytest.raises(ValueError, match=error):
        CODEC.add(np.zeros(100, np.float32), messages)


def test_encoding_does_not_sort_whole_chunks():
    """XLA's sort takes several times as long as its top-k."""
    compiled = jax.jit(CODEC.encode).lower(np.zeros((2, 4096), np.float32)).compile().as_text()
    assert " sort(" not in compiled
    assert "TopK" in compiled
