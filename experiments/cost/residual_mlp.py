"""The two problems of `features.py`. This file is also their config for `jaxdec train`."""

from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from ml_collections import ConfigDict

import jaxdec

ROWS, COLUMNS, RATE = 12, 20, 1e-3


class Size(NamedTuple):
    """A residual MLP with layer norms, its nodes, and the steps of a lap."""

    nodes: int
    width: int
    layers: int
    lap: int

    def model(self) -> dict[str, Any]:
        def weights(*shape: int) -> np.ndarray:
            return np.float32(rng.normal(0, shape[0] ** -0.5, shape))

        rng, width = np.random.default_rng(0), self.width
        layers = [(weights(width, width), weights(width)) for _ in range(self.layers)]
        return {"first": weights(COLUMNS, width), "layers": layers, "last": weights(width)}

    def examples(self) -> dict[str, np.ndarray]:
        x = np.float32(np.random.default_rng(1).normal(size=(100 * self.nodes, COLUMNS)))
        return {"x": x, "y": np.sin(x).sum(1)}

    def batch(self) -> dict[str, np.ndarray]:
        return jax.tree.map(lambda x: x[: ROWS * self.nodes], self.examples())


SIZES = {"small": Size(8, 24, 2, 100), "large": Size(32, 160, 4, 10)}


def loss(model: Any, batch: Any) -> jax.Array:
    x = batch["x"] @ model["first"]
    for weights, scale in model["layers"]:
        x += jax.nn.gelu(jax.nn.standardize(x) * scale) @ weights
    return optax.huber_loss(x @ model["last"], batch["y"]).mean()


def get_config(name: str = "small") -> ConfigDict:
    config, size = jaxdec.default_config(), SIZES[name]
    config.update(nodes=size.nodes, batch_size=ROWS * size.nodes, eval_every=size.lap)
    config.algorithm.learning_rate = RATE
    return config


def task(config: ConfigDict) -> jaxdec.Task:
    [size] = [each for each in SIZES.values() if each.nodes == config.nodes]
    return jaxdec.Task(size.model(), loss, train=size.examples())
