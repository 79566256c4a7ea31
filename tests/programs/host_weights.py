"""One weighted all-reduce step under mpirun: python -m tests.programs.host_weights FOLDER."""

import sys

import numpy as np

import jaxdec
from tests.programs import undrawn

DATA = {"y": np.float32([1, 2, 3, 4]), "n": np.float32([1, 0, 9, 30])}


def loss(w, batch):
    count = batch["n"].sum()
    return (batch["n"] * (w - batch["y"]) ** 2).sum() / count, {"weight": count}


if __name__ == "__main__":
    undrawn.skip_plots()
    jaxdec.initialize(engine="host")
    fields = {"optimizer": "allreduce", "algorithm": {"learning_rate": 0.5}}
    fields |= {"nodes": 2, "batch_size": 4, "steps": 1, "workdir": sys.argv[1]}
    jaxdec.fit(np.zeros((), np.float32), loss, train=iter([DATA]), **fields)
    fields |= {"wire_dtype": "bfloat16", "workdir": f"{sys.argv[1]}/bfloat16"}
    jaxdec.fit(np.zeros(1, np.float32), loss, train=iter([DATA]), test=DATA, **fields)
