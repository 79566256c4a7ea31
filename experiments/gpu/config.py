"""The config of those workloads that train on a user's arrays: --config=config.py:NAME[,small]."""

from collections.abc import Callable
from typing import Any

import jax
from flax import nnx
from ml_collections import ConfigDict

import jaxdec
from experiments.cost import usual_jaxdec
from experiments.gpu import workloads


def get_config(variant: str) -> ConfigDict:
    name, _, small = variant.partition(",")
    workload = workloads.get(name, bool(small))
    config = jaxdec.default_config()
    config.update(workload=name, small=bool(small))
    config.update(nodes=workload.nodes, batch_size=workload.nodes * workload.rows)
    config.topology.name, config.schedule.name = "ring", "constant"
    if name == "wmt":
        config.algorithm.update(name="decentralized_adamw", learning_rate=1e-4)
    else:
        config.algorithm.update(name="dmsgd", learning_rate=0.01)
    return config


def build(name: str, workload: workloads.Workload, rngs: nnx.Rngs) -> nnx.Module:
    if name == "resnet50":
        return jaxdec.models.ResNet(workload.shape, 1000, dtype="bfloat16", rngs=rngs)
    if name == "resnet18":
        return usual_jaxdec.resnet(rngs, for_cifar=True)
    if name == "lstm":  # As in PyTorch, the first step then waits for no QR decomposition.
        return usual_jaxdec.lstm(rngs, recurrent_kernel_init=nnx.initializers.lecun_uniform())
    if (x := workload.sizes) is None:
        return usual_jaxdec.lenet(rngs)
    sizes = x.vocabulary, x.layers, x.heads, x.width, x.mlp
    return jaxdec.models.Transformer(2 * workload.shape, *sizes, dtype="bfloat16", rngs=rngs)


def task(config: ConfigDict) -> jaxdec.Task:
    workload = workloads.get(name := config.workload, config.small)
    train, loss = workloads.examples(name, workload, workloads.STEPS_OF_DATA), jaxdec.make_loss()

    def of_pixels(model: Any, batch: Any, key: jax.Array, train: bool) -> Any:
        return loss(model, batch | {"inputs": batch["inputs"] / 64 - 2}, key, train)

    def of_characters(model: Any, batch: Any) -> jax.Array:
        return usual_jaxdec.loss(model, {"x": batch["inputs"], "y": batch["labels"]})

    special = {
        "resnet50": of_pixels,
        "lstm": of_characters,
        "wmt": jaxdec.make_loss(label_smoothing=0.1),
    }
    return jaxdec.Task(
        lambda rngs: build(name, workload, rngs), special.get(name, loss), train=train
    )


def sweep(add: Callable[..., None]) -> None:
    for graph, rate in workloads.SWEEP:
        add(**{"topology.name": graph, "algorithm.learning_rate": rate})
