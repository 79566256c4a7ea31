"""Gossip in int2 and all-reduce in int4, with momentum, a vector and a matrix.

`python programs.py` stops both after step 2, and saves the nodes of whole runs in FORMAT.npz.
"""

import contextlib

import numpy as np
import optax

import jaxdec

TARGETS = np.sin(np.arange(4 * 7 * 48, dtype="f") ** 2).reshape(4, 7, 48)


def loss(model, targets):
    target = targets.mean(0)
    return ((model["bias"] - target[0]) ** 2).sum() + ((model["kernel"] - target[1:]) ** 2).sum()


def fit(workdir, wire_dtype, **fields):
    result = jaxdec.fit(
        {"bias": np.zeros(48, "f"), "kernel": np.zeros((6, 48), "f")},
        loss,
        train=jaxdec.each_node(lambda node: TARGETS[[node] * 4]),
        optimizer=optax.sgd(0.125, momentum=0.5),
        nodes=4,
        batch_size=4,
        steps=4,
        eval_every=2,
        lift="simulate",
        wire_dtype=wire_dtype,
        workdir=workdir,
        **fields | ({"algorithm": "allreduce"} if wire_dtype == "int4" else {}),
    )
    return {name: np.stack([result.node(i)[name] for i in range(4)]) for name in result.model}


if __name__ == "__main__":
    for name in ("int2", "int4"):
        np.savez_compressed(name, **fit(None, name))
        with contextlib.suppress(ZeroDivisionError):
            fit(name, name, callbacks=[lambda progress: 1 / 0])
