"""Trains on a graph object with `drop_probability`, which version 0.10.0 ignored."""

import numpy as np
import optax

import jaxdec


def fit(workdir):
    return jaxdec.fit(
        np.zeros((), "f"),
        lambda w, x: ((w - x) ** 2).mean() / 2,
        train=jaxdec.each_node(lambda node: np.float32([node**2])),
        optimizer=optax.sgd(0.3),
        topology={"graph": jaxdec.topology.ring(4), "drop_probability": 0.5},
        batch_size=4,
        steps=4,
        checkpoint_every=2,
        workdir=workdir,
    )


if __name__ == "__main__":
    fit("run")
