"""Trains DmSGD on Fashion-MNIST at several rates and seeds, in plain JAX. Name a model to run it.

It reads the files of Debian's package dataset-fashion-mnist, and keeps their bytes on the device.
"""

import functools
import gzip
import itertools
import pathlib
import sys
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

FILES = pathlib.Path("/usr/share/datasets/fashion-mnist")
NODES, MOMENTUM, HIDDEN = 8, 0.9, 64
RUNS = list(itertools.product((0.01, 0.03, 0.1, 0.2), range(4)))  # The rates and the seeds.
BATCH_SIZE, STEPS = {"mlp": 4096, "cnn": 256}, {"mlp": 117, "cnn": 50}
KERNELS = {
    "mlp": [(784, HIDDEN), (HIDDEN, 10)],
    "cnn": [(9, 16), (9 * 16, 32), (7 * 7 * 32, 128), (128, 10)],
}

Split = tuple[jax.Array, jax.Array]


def load(name: str) -> Split:
    """Returns the pixels and the labels of a split."""
    pixels, labels = (
        np.frombuffer(gzip.decompress((FILES / f"{name}-{kind}-ubyte.gz").read_bytes()), np.uint8)
        for kind in ("images-idx3", "labels-idx1")
    )
    return jnp.asarray(pixels[16:].reshape(-1, 28, 28, 1)), jnp.asarray(labels[8:], jnp.int32)


def patches(x: jax.Array) -> jax.Array:
    """Returns the 3 × 3 patches at stride 2. With `lax.conv`, a CPU would be slow under `vmap`."""
    side, padded = x.shape[1], jnp.pad(x, [(0, 0), (1, 1), (1, 1), (0, 0)])
    shifted = [padded[:, i : i + side : 2, j : j + side : 2] for i, j in np.ndindex(3, 3)]
    return jnp.concatenate(shifted, axis=-1)


def loss(layers: Any, pixels: jax.Array, labels: jax.Array) -> jax.Array:
    """Returns the cross entropy of any convolutions, followed by two dense layers."""
    *convolutions, hidden, head = layers
    x = (pixels / 255 - 0.286) / 0.353
    for kernel, bias in convolutions:
        x = patches(x)
        x = jax.nn.relu(x.reshape(-1, len(kernel)) @ kernel + bias).reshape(*x.shape[:3], -1)
    x = jax.nn.relu(x.reshape(len(x), -1) @ hidden[0] + hidden[1])
    return optax.softmax_cross_entropy_with_integer_labels(x @ head[0] + head[1], labels).mean()


@functools.partial(jax.jit, static_argnums=0)
def run(model: str, rate: float, seed: int, train: Split, test: Split) -> jax.Array:
    """Returns the test loss of the mean model after training."""
    model_key, data_key = jax.random.split(jax.random.key(seed))
    ring = sum(np.roll(np.eye(NODES, dtype="f"), shift, axis=1) for shift in (-1, 0, 1)) / 3
    each = len(train[1]) // NODES
    drawn = jax.random.randint(data_key, (STEPS[model], NODES, BATCH_SIZE[model] // NODES), 0, each)

    def step(carry: Any, own_rows: jax.Array) -> Any:
        (params, momentum), rows = carry, own_rows + each * np.arange(NODES)[:, np.newaxis]
        grads = jax.vmap(jax.grad(loss))(params, train[0][rows], train[1][rows])
        momentum = jax.tree.map(lambda m, g: MOMENTUM * m + g, momentum, grads)
        params = jax.tree.map(lambda x, m: jnp.tensordot(ring, x - rate * m, 1), params, momentum)
        return (params, momentum), None

    keys = jax.random.split(model_key, len(KERNELS[model]))
    layers = [
        (jax.random.normal(key, shape) / shape[0] ** 0.5, jnp.zeros(shape[1]))
        for key, shape in zip(keys, KERNELS[model], strict=True)
    ]
    start = jax.tree.map(lambda x: jnp.stack([x] * NODES), layers)
    (params, _), _ = jax.lax.scan(step, (start, jax.tree.map(jnp.zeros_like, start)), drawn)
    return loss(jax.tree.map(lambda x: x.mean(0), params), *test)


if __name__ == "__main__":
    splits = load("train"), load("t10k")
    for each_run in RUNS:
        print(*each_run, run(sys.argv[1], *each_run, *splits))
