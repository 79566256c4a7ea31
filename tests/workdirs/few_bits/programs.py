"""Gossip in int2, or all-reduce in int4. `python programs.py FORMAT` stops it after step 2."""

import contextlib
import sys

import numpy as np
import optax

import jaxdec

TARGETS = np.sin(np.arange(4 * 40, dtype="f")).reshape(4, 40)


def fit(workdir, wire_dtype, **fields):
    return jaxdec.fit(
        {"w": np.zeros(40, "f")},
        lambda model, target: ((model["w"] - target.mean(0)) ** 2).sum() / 2,
        train=jaxdec.each_node(lambda node: TARGETS[[node] * 4]),
        optimizer=optax.sgd(0.25),
        nodes=4,
        batch_size=4,
        steps=4,
        eval_every=2,
        lift="simulate",
        wire_dtype=wire_dtype,
        workdir=workdir,
        **fields | ({"algorithm": "allreduce"} if wire_dtype == "int4" else {}),
    )


if __name__ == "__main__":
    with contextlib.suppress(ZeroDivisionError):
        fit(sys.argv[1], sys.argv[1], callbacks=[lambda progress: 1 / 0])
