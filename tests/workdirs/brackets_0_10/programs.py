"""Trains a matrix and a bias. Each node has its own data, so their states differ."""

import jax.numpy as jnp
import numpy as np
import optax

import jaxdec


def fit(workdir, **changed):
    return jaxdec.fit(
        {"w": 2 * jnp.eye(2), "b": jnp.zeros(2)},
        lambda model, x: ((x @ model["w"] + model["b"][None] - 1) ** 2).mean(),
        train=np.arange(32, dtype="f").reshape(16, 2) / 8,
        optimizer=optax.adam(0.1),
        **dict(nodes=2, batch_size=4, steps=4, checkpoint_every=2, workdir=workdir) | changed,
    )


if __name__ == "__main__":
    print(fit("plain").model["b"].tolist())
    fit("run[1]")
