"""Tiny models of common families, as users write them. Nothing here imports jaxdec.

All read batches with "x" [B, 4, 4], a sequence or an image, and "label" [B] in 0..2.
"""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from tests.support.plain_loops import equinox_loop, linen_loop, nnx_loop, pytree_loop


def classify(logits, batch):
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"]).mean()
    return loss, {"accuracy": (logits.argmax(-1) == batch["label"]).mean()}


def nnx_loss(model, batch, key, train):
    return classify(model(batch["x"]), batch)


def linen_loss(model, batch, key, train):
    return classify(model(batch["x"], train), batch)


def bound(module):
    init = jax.jit(lambda: module.init(jax.random.key(7), jnp.ones((2, 4, 4)), False))
    return module.bind(init())


class Lstm(nnx.Module):
    def __init__(self, rngs):
        self.rnn = nnx.RNN(nnx.OptimizedLSTMCell(4, 4, rngs=rngs))
        self.head = nnx.Linear(4, 3, rngs=rngs)

    def __call__(self, x):
        return self.head(self.rnn(x)[:, -1])


def ctc_params():
    a, b, c = np.random.default_rng(0).normal(0, 0.5, (3, 4, 4)).astype(np.float32)
    return {"rnn": [a, b], "head": {"kernel": c, "bias": np.zeros(4, np.float32)}}


def ctc_loss(params, batch, key, train):
    def cell(hidden, x):
        hidden = jnp.tanh(x @ params["rnn"][0] + hidden @ params["rnn"][1])
        return hidden, hidden @ params["head"]["kernel"] + params["head"]["bias"]

    rows = len(batch["x"])
    _, logits = jax.lax.scan(cell, jnp.zeros((rows, 4)), batch["x"].swapaxes(0, 1))
    labels = jnp.stack([batch["label"] + 1, 3 - batch["label"]], axis=1)
    losses = optax.ctc_loss(
        logits.swapaxes(0, 1), jnp.zeros((rows, 4)), labels, jnp.zeros((rows, 2))
    )
    return losses.mean(), {}


class Vae(eqx.Module):
    encoder: eqx.nn.MLP
    dropout: eqx.nn.Dropout
    decoder: eqx.nn.Linear
    order: jax.Array

    def __init__(self):
        self.encoder = eqx.nn.MLP(16, 4, 4, 1, key=jax.random.key(0))
        self.dropout = eqx.nn.Dropout(0.25)
        self.decoder = eqx.nn.Linear(2, 16, key=jax.random.key(1))
        self.order = jnp.arange(16)[::-1]

    def __call__(self, x, key):
        dropout_key, noise_key = jax.random.split(key)
        mean, log_var = self.encoder(self.dropout(x[self.order], key=dropout_key)).reshape(2, 2)
        z = mean + jnp.exp(log_var / 2) * jax.random.normal(noise_key, (2,))
        return ((self.decoder(z) - x) ** 2).mean(), (mean**2 + jnp.exp(log_var) - log_var - 1).sum()


def vae_loss(model, batch, key, train):
    x = batch["x"].reshape(-1, 16)
    error, kl = jax.vmap(model)(x, jax.random.split(key, len(x)))
    return (error + kl / 2).mean(), {"kl": kl.mean()}


class Experts(nn.Module):
    @nn.compact
    def __call__(self, x, _):
        gates = nn.softmax(nn.Dense(3)(x))
        chosen = jax.nn.one_hot(gates.argmax(-1), 3)
        self.sow("losses", "balance", (gates.mean((0, 1)) * chosen.mean((0, 1))).sum())
        kernels = self.param("kernels", nn.initializers.normal(0.5), (3, 4, 4))
        return x + jnp.einsum("bte,btd,edf->btf", gates * chosen, x, kernels), None


class MixtureOfExperts(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        axes = {"params": 0, "losses": 0}
        x, _ = nn.scan(Experts, axes, split_rngs={"params": True}, length=2)()(x, None)
        self.sow("losses", "size", (x**2).mean(), reduce_fn=jnp.add, init_fn=float)
        return nn.Dense(3)(x.mean(1))


def experts_loss(model, batch, key, train):
    loss, metrics = linen_loss(model, batch, key, train)
    sown = sum(x.sum() for x in jax.tree.leaves(model.variables["losses"]))
    return loss + 0.1 * sown, metrics | {"sown": sown}


class LinenResNet(nn.Module):
    axis_name: str | None = None

    @nn.compact
    def __call__(self, x, train):
        norm = nn.BatchNorm(not train, momentum=0.5, axis_name=self.axis_name)
        return nn.relu(x[..., None] + norm(nn.Conv(3, (3, 3))(x[..., None]))).mean((1, 2))


class EquinoxResNet(eqx.Module):
    conv: eqx.nn.Conv2d
    norm: eqx.nn.BatchNorm

    def __init__(self):
        self.conv = eqx.nn.Conv2d(1, 3, 3, padding=1, key=jax.random.key(0))
        self.norm = eqx.nn.BatchNorm(3, "batch", momentum=0.5, mode="ema")

    def __call__(self, x, state):
        y, state = self.norm(self.conv(x[None]), state)
        return jax.nn.relu(x[None] + y).mean((1, 2)), state


def stateful_loss(pair, batch, key, train):
    model, state = pair
    logits, state = jax.vmap(model, (0, None), (0, None), axis_name="batch")(batch["x"], state)
    return *classify(logits, batch), state


# Each family's constructor, loss and plain loop.
FAMILIES = {
    "nnx-lstm": (lambda: Lstm(nnx.Rngs(0)), nnx_loss, nnx_loop),
    "linen-experts": (lambda: bound(MixtureOfExperts()), experts_loss, linen_loop),
    "equinox-vae": (Vae, vae_loss, equinox_loop),
    "equinox-resnet": (eqx.nn.make_with_state(EquinoxResNet), stateful_loss, equinox_loop),
    "pytree-ctc": (ctc_params, ctc_loss, pytree_loop),
}
