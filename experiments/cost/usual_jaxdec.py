"""The models of `usual_models` in Flax. It times `fit`, and is also the config of the sweeps."""

import functools
import itertools
import json
import sys
from collections.abc import Callable
from typing import Any

import jax
import optax
from flax import nnx
from ml_collections import ConfigDict

import jaxdec
from experiments.cost import timing
from experiments.cost.usual_problems import CHARACTERS, LAPS, PROBLEMS, RATE, SWEEP, examples


def lenet(rngs: nnx.Rngs) -> nnx.Module:
    pool = functools.partial(nnx.max_pool, window_shape=(2, 2), strides=(2, 2))
    return nnx.Sequential(
        *(nnx.Conv(1, 6, (5, 5), rngs=rngs), nnx.relu, pool),
        *(nnx.Conv(6, 16, (5, 5), padding="VALID", rngs=rngs), nnx.relu, pool),
        lambda x: x.reshape(len(x), -1),
        *(nnx.Linear(400, 120, rngs=rngs), nnx.relu, nnx.Linear(120, 84, rngs=rngs), nnx.relu),
        nnx.Linear(84, 10, rngs=rngs),
    )


def _normed(inputs: int, outputs: int, size: int, stride: int, rngs: nnx.Rngs) -> nnx.Module:
    options: Any = dict(padding=size // 2, use_bias=False, rngs=rngs)
    convolution = nnx.Conv(inputs, outputs, (size, size), stride, **options)
    return nnx.Sequential(convolution, nnx.GroupNorm(outputs, 2, rngs=rngs))


class Residual(nnx.Module):
    """The basic block of a ResNet."""

    def __init__(self, inputs: int, outputs: int, rngs: nnx.Rngs):
        stride = outputs // inputs
        self.first = _normed(inputs, outputs, 3, stride, rngs)
        self.second = _normed(outputs, outputs, 3, 1, rngs)
        self.shortcut = _normed(inputs, outputs, 1, 2, rngs) if stride > 1 else nnx.identity

    def __call__(self, x: jax.Array) -> jax.Array:
        return nnx.relu(self.shortcut(x) + self.second(nnx.relu(self.first(x))))


def resnet(rngs: nnx.Rngs, *, for_cifar: bool = False) -> nnx.Module:
    """Returns ResNet-18. The version for CIFAR does not shrink the image in its first layers."""
    widths = itertools.pairwise([64, 64, 64, 128, 128, 256, 256, 512, 512])
    size, stride = (3, 1) if for_cifar else (7, 2)
    return nnx.Sequential(
        *(_normed(3, 64, size, stride, rngs), nnx.relu),
        lambda x: x if for_cifar else nnx.max_pool(x, (3, 3), (2, 2), ((1, 1), (1, 1))),
        *(Residual(inputs, outputs, rngs) for inputs, outputs in widths),
        *(lambda x: x.mean((1, 2)), nnx.Linear(512, 10, rngs=rngs)),
    )


def lstm(rngs: nnx.Rngs, **options: Any) -> nnx.Module:
    cells = [nnx.OptimizedLSTMCell(inputs, 256, **options, rngs=rngs) for inputs in (8, 256)]
    layers = [nnx.RNN(cell, rngs=nnx.Rngs(0)) for cell in cells]
    embed, head = nnx.Embed(CHARACTERS, 8, rngs=rngs), nnx.Linear(256, CHARACTERS, rngs=rngs)
    return nnx.Sequential(embed, *layers, head)


def logistic(rngs: nnx.Rngs) -> nnx.Module:
    return nnx.Linear(60, 10, rngs=rngs)


MODELS = {"lenet": lenet, "resnet": resnet, "lstm": lstm, "logistic": logistic}


def loss(model: Any, batch: Any) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(model(batch["x"]), batch["y"]).mean()


def _sizes(name: str) -> dict[str, Any]:
    _, nodes, rows, _, lap = PROBLEMS[name]
    return dict(
        nodes=nodes, batch_size=nodes * rows, steps=LAPS * lap, log_every=lap, eval_every=lap
    )


def get_config(name: str) -> ConfigDict:
    config = jaxdec.default_config()
    config.update(_sizes(name), problem=name)
    config.algorithm.name, config.schedule.name = "dsgd", "constant"
    return config


def task(config: ConfigDict) -> jaxdec.Task:
    return jaxdec.Task(MODELS[config.problem], loss, train=examples(config.problem))


def sweep(add: Callable[..., None]) -> None:
    for graph, rate in SWEEP:
        add(**{"topology.name": graph, "algorithm.learning_rate": rate})


def measure(name: str) -> dict[str, float]:
    laps = timing.Laps()
    options = dict(train=examples(name), optimizer=optax.sgd(RATE), topology="ring", verbose=False)
    options |= _sizes(name) | {"callbacks": [lambda progress: laps(progress.step)]}
    result = jaxdec.fit(MODELS[name], loss, **options)
    count = sum(x.size for x in jax.tree.leaves(nnx.state(result.model, nnx.Param)))
    return laps.result() | {"parameters": count}


if __name__ == "__main__":
    print(json.dumps(measure(sys.argv[1])))
