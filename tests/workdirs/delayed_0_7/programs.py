"""Runs with the delayed all-reduce: of a user's optimizer, and of the built-in AdamW in int4.

`python programs.py` stops each after step 3, and saves the nodes of the whole run in NAME.npz.
"""

import contextlib

import numpy as np
import optax

import jaxdec

TARGETS = np.sin(np.arange(4 * 7 * 48, dtype="f") ** 2).reshape(4, 7, 48)
DELAYED = {"name": "allreduce", "delayed": True}
RUNS = {
    "exact": {"algorithm": DELAYED, "optimizer": optax.sgd(0.125, momentum=0.5)},
    "int4": {
        "algorithm": DELAYED | {"optimizer": "adamw", "learning_rate": 0.125},
        "wire_dtype": "int4",
        "checkpoint_minutes": 20.0,
    },
}


def loss(model, targets):
    target = targets.mean(0)
    return ((model["bias"] - target[0]) ** 2).sum() + ((model["kernel"] - target[1:]) ** 2).sum()


def fit(workdir, name, **fields):
    result = jaxdec.fit(
        {"bias": np.zeros(48, "f"), "kernel": np.zeros((6, 48), "f")},
        loss,
        train=jaxdec.each_node(lambda node: TARGETS[[node] * 4]),
        nodes=4,
        batch_size=4,
        steps=6,
        eval_every=3,
        lift="simulate",
        workdir=workdir,
        **RUNS[name] | fields,
    )
    return {name: np.stack([result.node(i)[name] for i in range(4)]) for name in result.model}


if __name__ == "__main__":
    for name in RUNS:
        np.savez_compressed(name, **fit(None, name))
        with contextlib.suppress(ZeroDivisionError):
            fit(name, name, callbacks=[lambda progress: 1 / 0])
