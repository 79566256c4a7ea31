"""Trains a Linen model with dropout under `nn.scan`, learned state, and a loss without `train`."""

import flax.linen as nn
import numpy as np
import optax

import jaxdec


class Layer(nn.Module):
    @nn.compact
    def __call__(self, x, _):
        return nn.Dropout(0.5, deterministic=False)(nn.Dense(2)(x)), None


class Model(nn.Module):
    @nn.compact
    def __call__(self, x):
        center = self.variable("state", "center", np.zeros, (1, 2), "f")
        if self.is_mutable_collection("state") and not self.is_initializing():
            center.value = (center.value + x.mean(0, keepdims=True)) / 2
        split = {"params": False, "dropout": True}
        layers = nn.scan(Layer, variable_broadcast="params", split_rngs=split, length=2)()
        return layers(x - center.value, None)[0]


def fit(workdir):
    x = np.arange(32, dtype="f").reshape(16, 2) / 8
    return jaxdec.fit(
        Model(),
        lambda model, x: ((model(x) - 1) ** 2).mean(),
        train=x,
        test=x,
        optimizer=optax.sgd(0.01),
        nodes=2,
        batch_size=4,
        steps=4,
        checkpoint_every=2,
        workdir=workdir,
    )


if __name__ == "__main__":
    result = fit("run")
    print([result.node(i).variables["state"]["center"].tolist() for i in range(2)])
