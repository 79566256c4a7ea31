"""Calls of `fit` whose saved trees changed after 0.1.0. As a script, this writes their workdirs."""

import pathlib
import shutil

import flax.linen as nn
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import jaxdec

X = np.random.default_rng(0).normal(1, 1, (16, 2)).astype(np.float32)


class Sowing(nn.Module):
    @nn.compact
    def __call__(self, x):
        self.sow("losses", "size", (x**2).mean())
        return nn.Dense(1)(x)


def layers():
    rngs = nnx.Rngs(0)
    return [nnx.BatchNorm(2, rngs=rngs), nnx.Linear(2, 1, rngs=rngs)]


def chained(model, x):
    return model[1](model[0](x))


def called(model, x):
    return model(x)


# Each program's model, forward pass and `trainable`.
PROGRAMS = {
    "bfloat16": (lambda: nn.Dense(1, param_dtype=jnp.bfloat16), called, None),
    "list": (lambda: [{"w": jnp.ones(2)}, jnp.ones(())], lambda p, x: x @ p[0]["w"] + p[1], None),
    "sown": (Sowing, called, None),
    "nnx_container": (layers, chained, None),
    "nnx_container_frozen": (
        lambda: [*layers(), nnx.Dropout(0.5, rngs=nnx.Rngs(0))],
        chained,
        lambda path, x: path[0] == "1",
    ),
    "nnx_by_path": (lambda: nnx.Sequential(*layers()), called, nnx.PathContains(0)),
}


def fit(name, **fields):
    make, forward, trainable = PROGRAMS[name]
    fields = {"nodes": 2, "steps": 4, "batch_size": 8, "checkpoint_every": 2} | fields

    def loss(model, x):
        return (forward(model, x) ** 2).mean(), {"weight": len(x)}

    return jaxdec.fit(
        make(), loss, train=X, optimizer=optax.adam(0.1), trainable=trainable, **fields
    )


if __name__ == "__main__":
    for name in PROGRAMS:
        try:
            fit(name, workdir=name)
        except jaxdec.errors.CheckpointError as error:  # 0.1.0 cannot read back sown values
            print(name, error)
        shutil.rmtree(f"{name}/plots")
        pathlib.Path(name, "lock").unlink()
        for events in pathlib.Path(name).glob("events.*"):
            events.unlink()
