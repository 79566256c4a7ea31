"""Trains a model with batch statistics on two nodes whose losses have different weights."""

import numpy as np
import optax
from flax import nnx

import jaxdec


def load(node):
    x = np.arange(32, dtype="f").reshape(16, 2) / 16 + node
    return {"x": x, "y": x.sum(1), "tokens": np.full(16, 1 + 2 * node, "f")}


def loss(model, batch):
    error = ((model(batch["x"])[:, 0] - batch["y"]) ** 2).mean()
    return error, {"weight": batch["tokens"].sum()}


def model():
    rngs = nnx.Rngs(0)
    linear = nnx.Linear(2, 1, kernel_init=nnx.initializers.ones, rngs=rngs)
    return nnx.Sequential(nnx.BatchNorm(2, rngs=rngs), linear)


def fit(workdir, loss=loss):
    return jaxdec.fit(
        model(),
        loss,
        train=jaxdec.each_node(load),
        test=load(0),
        optimizer=optax.sgd(0.05),
        nodes=2,
        batch_size=8,
        steps=4,
        checkpoint_every=2,
        recalibrate_batches=2,
        workdir=workdir,
    )


if __name__ == "__main__":
    fit("run")
