"""Two models in the style of Flax's examples match a `TrainState` loop, resume, load and export."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import safetensors.numpy
from flax.training.train_state import TrainState
from flax.traverse_util import flatten_dict

import jaxdec
from jaxdec.tools.export import export

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
TX = optax.sgd(0.1, momentum=0.9)
close = functools.partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-5)


@pytest.fixture(autouse=True)
def _broadcast_as_users_do():
    with jax.numpy_rank_promotion("allow"):
        yield


class Block(nn.Module):
    deterministic: bool

    @nn.compact
    def __call__(self, x, mask):
        attention = nn.MultiHeadAttention(2, dropout_rate=0.2, deterministic=self.deterministic)
        x += attention(nn.LayerNorm()(x), mask=mask)
        y = nn.Dense(8)(nn.gelu(nn.Dense(16)(nn.LayerNorm()(x))))
        return x + nn.Dropout(0.2, deterministic=self.deterministic)(y), None


class Transformer(nn.Module):
    @nn.compact
    def __call__(self, tokens, train):
        embed = nn.Embed(11, 8)
        split = {"params": True, "dropout": True}
        layers = nn.scan(Block, {"params": 0}, split_rngs=split, in_axes=nn.broadcast, length=3)
        x, _ = layers(not train)(embed(tokens), nn.make_causal_mask(tokens))
        return embed.attend(nn.LayerNorm()(x))


def next_token_loss(model, tokens, train):
    logits = model(tokens[:, :-1], train)
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


class VqVae(nn.Module):
    """Its codebook is the ratio of two moving averages, as in arXiv 1711.00937, appendix A.1."""

    @nn.compact
    def __call__(self, x, train):
        z = nn.Dense(2)(nn.relu(nn.Dense(8)(x)))
        first = jax.random.normal(jax.random.key(1), (5, 2))
        book = self.variable("quantizer", "book", lambda: first)
        sums = self.variable("quantizer", "sums", lambda: first)
        counts = self.variable("quantizer", "counts", jnp.ones, 5)
        codes = jax.nn.one_hot(((z[:, None] - book.value) ** 2).sum(-1).argmin(1), 5)
        quantized = codes @ book.value
        if train and not self.is_initializing():
            counts.value = 0.9 * counts.value + 0.1 * codes.sum(0)
            sums.value = 0.9 * sums.value + 0.1 * codes.T @ z
            book.value = sums.value / counts.value[:, None]
        decoded = nn.Dense(x.shape[-1])(z + jax.lax.stop_gradient(quantized - z))
        return decoded, ((z - quantized) ** 2).mean()


def reconstruction_loss(model, x, train):
    decoded, commitment = model(x, train)
    return ((decoded - x) ** 2).mean() + 0.25 * commitment


def plain_loop(module, loss, batches):
    """Returns the trained variables. The dropout keys are those that the manual gives."""
    others = jax.jit(module.init, static_argnums=2)(jax.random.key(0), batches[0], False)
    state = TrainState.create(apply_fn=None, params=others.pop("params"), tx=TX)

    @jax.jit
    def step(state, others, batch):
        key = jax.random.fold_in(jax.random.fold_in(jax.random.key(0), state.step), 0)

        def forward(params):
            apply = nn.apply(loss, module, mutable=list(others))
            return apply({"params": params, **others}, batch, True, rngs={"dropout": key})

        grads, others = jax.grad(forward, has_aux=True)(state.params)
        return state.apply_gradients(grads=grads), others

    for batch in batches:
        state, others = step(state, others, batch)
    return {"params": state.params, **others}


def interrupt(progress):
    if progress.step == 2:
        raise RuntimeError("interrupted")


@pytest.mark.parametrize(
    ("module", "loss", "data", "nodes"),
    [
        (Transformer(), next_token_loss, RNG.integers(11, size=(5, 8, 6), dtype=np.int32), 1),
        (VqVae(), reconstruction_loss, RNG.normal(size=(5, 8, 4)).astype(np.float32), 2),
    ],
    ids=["transformer", "vq-vae"],
)
def test_it_matches_the_plain_loop_after_an_interruption(module, loss, data, nodes, tmp_path):
    test, *batches = data
    run = tmp_path / "run"

    def fit(**fields):
        fields |= dict(nodes=nodes, batch_size=8 * nodes, learned_state="shared", eval_every=2)
        train = jaxdec.each_node(lambda _: iter(batches))
        return jaxdec.fit(module, loss, train=train, test=test, optimizer=TX, steps=4, **fields)

    with pytest.raises(RuntimeError, match="interrupted"):
        fit(workdir=run, callbacks=[interrupt])
    result, expected = fit(workdir=run), plain_loop(module, loss, batches)
    jax.tree.map(close, result.model.variables, expected)
    jax.tree.map(close, jaxdec.load(run, module).model.variables, expected)
    close(
        result.summary["eval/loss"],
        jax.jit(nn.apply(loss, module), static_argnums=2)(expected, test, False),
    )
    result.export(tmp_path / "result.safetensors")
    export(run, tmp_path / "run.safetensors")
    for file in tmp_path.glob("*.safetensors"):
        jax.tree.map(close, safetensors.numpy.load_file(file), flatten_dict(expected, sep="."))
