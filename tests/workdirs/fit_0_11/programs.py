"""Trains with a loss and an optimizer of the user's own, which version 0.11.0 probed."""

import numpy as np
import optax

import jaxdec

ROWS = np.arange(32, dtype="f").reshape(16, 2) / 16


def loss(model, batch):
    error = ((model["w"][None] - batch) ** 2).mean()
    return error + 0.01 * (model["w"] ** 2).sum(), {"error": error}


def fit(workdir, loss=loss):
    return jaxdec.fit(
        {"w": np.zeros(2, "f")},
        loss,
        train=ROWS,
        test=ROWS[:4],
        optimizer=optax.sgd(0.1, momentum=0.5),
        nodes=2,
        batch_size=4,
        steps=4,
        checkpoint_every=2,
        workdir=workdir,
    )


if __name__ == "__main__":
    fit("finished")
    fit("unfinished")
