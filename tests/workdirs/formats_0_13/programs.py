"""Trains a run that is scored again, one that revises its weights, and one that needs memory."""

import itertools

import jax.numpy as jnp
import numpy as np
import optax

import jaxdec

ROWS = np.arange(16, dtype="f") / 8
FIELDS = dict(nodes=2, batch_size=4, lift="simulate")


def with_distance(w, x):
    return ((w - x) ** 2).mean(), {"distance": abs(w - x).mean()}


def with_bias(w, x):
    return ((w - x) ** 2).mean(), {"bias": (w - x).mean()}


def scored(workdir, loss):
    return jaxdec.fit(
        np.zeros((), "f"),
        loss,
        train=ROWS,
        test=ROWS,
        optimizer=lambda gossip: jaxdec.algorithms.decentlam(gossip, 0.02, rescale_momentum=False),
        callbacks=[jaxdec.KeepBest()],
        steps=4,
        eval_every=2,
        workdir=workdir,
        **FIELDS,
    )


def batches(node):
    """From step 40 on, node 1 has five times the weight of node 0."""
    for step in itertools.count():
        yield {"x": np.full(2, node, "f"), "tokens": np.full(2, 1 + 4 * node * (step >= 40), "f")}


def revised(workdir):
    return jaxdec.fit(
        np.zeros((), "f"),
        lambda w, batch: (((w - batch["x"]) ** 2).mean(), {"weight": batch["tokens"].sum()}),
        train=jaxdec.each_node(batches),
        optimizer=optax.sgd(0.05),
        steps=140,
        checkpoint_every=70,
        log_every=70,
        workdir=workdir,
        **FIELDS,
    )


def grouped(workdir):
    wide = np.cos(np.arange(4096, dtype="f")).reshape(2, -1)
    return jaxdec.fit(
        np.eye(2, dtype="f"),
        lambda w, x: jnp.square(jnp.tanh(x @ w @ wide) @ wide.T / 2048 - x).mean(),
        train=np.sin(np.arange(256, dtype="f")).reshape(-1, 2),
        optimizer=optax.sgd(0.1),
        steps=4,
        checkpoint_every=2,
        workdir=workdir,
        **FIELDS | dict(nodes=4, batch_size=128),
    )


if __name__ == "__main__":
    scored("scored", with_distance)
    scored("scored", with_bias)
    revised("revised")
