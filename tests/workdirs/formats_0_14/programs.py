"""Trains a run with dropout, a study that counts in epochs, and an extension of that study."""

import os
import signal

import numpy as np
from flax import nnx

import jaxdec

ROWS = np.arange(16, dtype="f") / 8
FIELDS = dict(nodes=2, batch_size=4, eval_every=2, lift="simulate")


class Noisy(nnx.Module):
    def __init__(self):
        self.w, self.dropout = nnx.Param(np.eye(2, dtype="f")), nnx.Dropout(0.5)

    def __call__(self, x, rngs=None):
        return self.dropout(x, rngs=rngs) @ self.w[...]


def interrupt(progress):
    if os.getenv("INTERRUPT"):
        signal.raise_signal(signal.SIGTERM)


def unfinished(workdir):
    data = {"inputs": np.sin(4 * ROWS).reshape(-1, 2), "labels": np.arange(8) % 2}
    return jaxdec.fit(
        Noisy(),
        jaxdec.make_loss(),
        train=data,
        test={"validation": data | {"labels": 1 - data["labels"]}, "test": data},
        algorithm=dict(name="allreduce", optimizer="muon", learning_rate=0.1),
        callbacks=[jaxdec.KeepBest(), interrupt],
        steps=4,
        workdir=workdir,
        **FIELDS,
    )


def study(workdir, **options):
    return jaxdec.compare(
        np.zeros((), "f"),
        lambda w, x: ((w - x) ** 2).mean(),
        train=ROWS,
        test=ROWS,
        variants={"ours": {}},
        optimizer="dsgd",
        data={"validation_split": 0.5},
        schedule={"name": "cosine"},
        seeds=1,
        workdir=workdir,
        **FIELDS | dict(epochs=1, learning_rates=[0.1, 0.3]) | options,
    )


if __name__ == "__main__":
    study("study")
    study("longer", restore="study", epochs=2, learning_rates=[0.3])
    unfinished("unfinished")
