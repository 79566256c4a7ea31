"""One weighted all-reduce step, which mpi_features.py takes under mpirun."""

import numpy as np

import jaxdec

DATA = {"y": np.float32([1, 2, 3, 4]), "n": np.float32([1, 0, 9, 30])}


def loss(w, batch):
    count = batch["n"].sum()
    return (batch["n"] * (w - batch["y"]) ** 2).sum() / count, {"weight": count}


def train(folder):
    fields = {"optimizer": "allreduce", "algorithm": {"learning_rate": 0.5}}
    fields |= {"nodes": 2, "batch_size": 4, "steps": 1, "workdir": folder}
    jaxdec.fit(np.zeros((), np.float32), loss, train=iter([DATA]), **fields)
    fields |= {"wire_dtype": "bfloat16", "workdir": f"{folder}/bfloat16"}
    jaxdec.fit(np.zeros(1, np.float32), loss, train=iter([DATA]), test=DATA, **fields)
