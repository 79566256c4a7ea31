"""An epoch of all-reduce with momentum. `python programs.py NAME` stops it after step 4."""

import contextlib
import sys

import numpy as np

import jaxdec


def fit(workdir, nodes=4, **fields):
    return jaxdec.fit(
        {"w": np.zeros(96, "f")},
        lambda model, ids: -model["w"][ids].mean(),
        train=np.arange(96),
        optimizer="allreduce",
        algorithm={"learning_rate": 12.0, "momentum": 0.5},
        nodes=nodes,
        batch_size=12,
        steps=8,
        eval_every=4,
        lift="simulate",
        elastic=True,
        workdir=workdir,
        **fields,
    )


if __name__ == "__main__":
    with contextlib.suppress(ZeroDivisionError):
        fit(sys.argv[1], callbacks=[lambda progress: 1 / 0])
