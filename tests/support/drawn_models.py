"""Builds small Linen and NNX models from a list of layers. Nothing here imports jaxdec.

A layer maps [batch, time, WIDTH] to the same shape. It also returns its dropout masks as numbers.
"""

import functools
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
from flax import nnx

WIDTH, BITS = 4, 22
RANDOM = ("dropout", "has_rng", "set_view")
_STATELESS = ("dense", "dropout", "attention", "layer_norm")
KINDS = {
    "linen": (*_STATELESS, "batch_norm", "codebook", "has_rng", "fp8", "act_norm"),
    "nnx": (*_STATELESS, "batch_norm", "codebook", "set_view"),
}


class Layer(NamedTuple):
    kind: str
    wrapper: str | None = None  # "scan", "vmap", "remat" or "rnn"
    stream: str = "dropout"
    splits: bool = True  # Whether the positions of a Linen wrapper get their own keys.


class Spec(NamedTuple):
    layers: tuple[Layer, ...]
    dtype: str
    rate: float  # Of dropout.


def _dropped(x, mask):
    """Applies a mask of BITS entries, and returns it as a number too."""
    number = (mask != 0).astype(jnp.float32) @ 2.0 ** jnp.arange(BITS)
    return x * mask[:WIDTH].astype(x.dtype), number[None]


def _quantized(x, book):
    """Returns a soft lookup in a codebook, and the codebook's next moving average."""
    flat = jax.lax.stop_gradient(x).reshape(-1, WIDTH).astype(jnp.float32)
    codes = jax.nn.softmax(flat @ book.T)
    means = codes.T @ flat / codes.sum(0)[:, None]
    return x + (codes @ book).reshape(x.shape).astype(x.dtype), 0.5 * book + 0.5 * means


def _no_mask():
    return jnp.zeros(0, jnp.float32)


class LinenLayer(nn.Module):
    layer: Layer
    spec: Spec
    train: bool

    @nn.compact
    def __call__(self, x, _=None):
        kind, stream, dtype, mask = self.layer.kind, self.layer.stream, x.dtype, _no_mask()
        if kind in RANDOM:
            drops = self.has_rng(stream) if kind == "has_rng" else self.train
            dropout = nn.Dropout(self.spec.rate, rng_collection=stream, deterministic=not drops)
            x, mask = _dropped(x, dropout(jnp.ones(BITS)))
        elif kind == "dense":
            x = jnp.tanh(nn.Dense(WIDTH, param_dtype=dtype)(x) / 4)
        elif kind == "fp8":
            product = functools.partial(nn.Fp8DirectDotGeneralOp, amax_history_length=4)
            x = nn.Dense(WIDTH, dot_general_cls=product)(x)
        elif kind == "attention":
            x = x + nn.MultiHeadAttention(2, param_dtype=dtype)(x)
        elif kind == "layer_norm":
            x = nn.LayerNorm(param_dtype=dtype)(x)
        elif kind == "batch_norm":
            x = nn.BatchNorm(not self.train, momentum=0.5, param_dtype=dtype)(x)
        elif kind == "act_norm":
            x = x + self.param("shift", lambda _: -x.reshape(-1, WIDTH).mean(0))
        else:
            book = self.variable("batch_stats", "book", jnp.eye, 3, WIDTH)
            x, average = _quantized(x, book.value)
            if self.train and not self.is_initializing():
                book.value = average
        return x.astype(dtype), mask


class LinenCell(nn.RNNCellBase):
    layer: Layer
    spec: Spec
    train: bool
    num_feature_axes = 1

    @nn.compact
    def __call__(self, carry, x):
        y, mask = LinenLayer(self.layer, self.spec, self.train)(x + carry / 2)
        return y, (y, jnp.tile(mask, (len(x), 1)))


class LinenModel(nn.Module):
    spec: Spec

    @nn.compact
    def __call__(self, x, train):
        x, masks = nn.Dense(WIDTH, param_dtype=self.spec.dtype)(x.astype(self.spec.dtype)), []
        for layer in self.spec.layers:
            fields, split = (layer, self.spec, train), {layer.stream: layer.splits}
            stacked = {"variable_axes": {True: 0}, "split_rngs": {"params": True} | split}
            if layer.wrapper == "scan":
                x, mask = nn.scan(LinenLayer, length=2, **stacked)(*fields)(x, None)
            elif layer.wrapper == "vmap":
                x, mask = nn.vmap(LinenLayer, **stacked)(*fields)(jnp.stack([x, -x]))
                x = x[0] - x[1] / 2
            elif layer.wrapper == "rnn":
                rnn = nn.RNN(LinenCell(*fields), split_rngs={"params": False} | split)
                x, mask = rnn(x, initial_carry=jnp.zeros_like(x[:, 0]))
                mask = mask[0]
            else:
                x, mask = (nn.remat(LinenLayer) if layer.wrapper else LinenLayer)(*fields)(x)
            masks += [*mask.ravel()]
        return x, masks


class Noise(nnx.Module):
    """Takes its mode only through `set_view`, and keeps a plain key among its variables."""

    def __init__(self, rate, key):
        self.rate, self.current_rate, self.key = rate, rate, nnx.Variable(key)

    def set_view(self, deterministic=None):
        if deterministic is not None:
            self.current_rate = 0.0 if deterministic else self.rate

    def __call__(self, ones):
        if not self.current_rate:
            return ones
        self.key[...], used = jax.random.split(self.key[...])
        return ones * jax.random.bernoulli(used, 1 - self.current_rate, ones.shape)


class Codebook(nnx.Module):
    def __init__(self):
        self.book, self.use_running_average = nnx.Variable(jnp.eye(3, WIDTH)), False

    def __call__(self, x):
        y, average = _quantized(x, self.book[...])
        if not self.use_running_average:
            self.book[...] = average
        return y


class NnxLayer(nnx.Module):
    def __init__(self, layer: Layer, spec: Spec, key: Any):
        rngs = nnx.Rngs(key, **{layer.stream: jax.random.fold_in(key, 1)})
        options = {"param_dtype": jnp.dtype(spec.dtype), "rngs": rngs}
        self.kind = layer.kind
        self.inner = {
            "dense": lambda: nnx.Linear(WIDTH, WIDTH, **options),
            "dropout": lambda: nnx.Dropout(spec.rate, rng_collection=layer.stream, rngs=rngs),
            "set_view": lambda: Noise(spec.rate, key),
            "attention": lambda: nnx.MultiHeadAttention(2, WIDTH, decode=False, **options),
            "layer_norm": lambda: nnx.LayerNorm(WIDTH, **options),
            "batch_norm": lambda: nnx.BatchNorm(WIDTH, momentum=0.5, **options),
            "codebook": Codebook,
        }[layer.kind]()

    def __call__(self, x):
        if self.kind in RANDOM:
            return _dropped(x, self.inner(jnp.ones(BITS)))
        y = self.inner(x).astype(x.dtype)
        return jnp.tanh(y / 4) if self.kind == "dense" else y, _no_mask()


class NnxModel(nnx.Module):
    def __init__(self, spec: Spec):
        self.spec, rngs, dtype = spec, nnx.Rngs(0), jnp.dtype(spec.dtype)
        self.first = nnx.Linear(WIDTH, WIDTH, param_dtype=dtype, rngs=rngs)
        self.layers = nnx.List()
        for layer in spec.layers:
            make = functools.partial(NnxLayer, layer, spec)
            is_stacked = layer.wrapper in ("scan", "vmap")
            self.layers.append(
                nnx.vmap(make)(jax.random.split(rngs())) if is_stacked else make(rngs())
            )

    def __call__(self, x):
        x, masks = self.first(x.astype(self.spec.dtype)), []
        call = NnxLayer.__call__
        for layer, module in zip(self.spec.layers, self.layers, strict=True):
            if layer.wrapper == "scan":
                x, mask = nnx.scan(call, in_axes=(0, nnx.Carry))(module, x)
            elif layer.wrapper == "vmap":
                x, mask = nnx.vmap(call)(module, jnp.stack([x, -x]))
                x = x[0] - x[1] / 2
            elif layer.wrapper == "rnn":  # One layer serves all positions.
                scan = nnx.scan(_recurrent, in_axes=(nnx.Carry, 1), out_axes=(nnx.Carry, 1, 0))
                _, x, mask = scan((module, jnp.zeros_like(x[:, 0])), x)
            else:
                x, mask = (nnx.remat(call) if layer.wrapper else call)(module, x)
            masks += [*mask.ravel()]
        return x, masks


def _recurrent(carry, x):
    module, hidden = carry
    y, mask = module(x + hidden / 2)
    return (module, y), y, mask


def _scores(outputs, params, batch):
    """Adds a steep penalty, because Adam would turn a gradient near zero into rounding noise."""
    y, masks = outputs
    value = (abs(y - batch["y"]) ** 2).mean() / 4
    for x in jax.tree.leaves(params):
        waves = jnp.cos(jnp.arange(x.size) ** 2.0).reshape(x.shape)
        value += (abs(x - (5 * jnp.sign(waves) + waves)) ** 2).sum() / 20
    return value, {f"mask{i}": mask for i, mask in enumerate(masks)}


def linen_loss(model, batch, train):
    return _scores(model(batch["x"], train), model.variables["params"], batch)


def linen_loss_without_mode(model, batch):
    return linen_loss(model, batch, True)


def nnx_loss(model, batch):
    return _scores(model(batch["x"]), nnx.state(model, nnx.Param), batch)
