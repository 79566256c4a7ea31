"""Trains with SparseLoCo's updates in two bits, and keeps the best model."""

import numpy as np
import optax

import jaxdec

MODEL = {"w": np.zeros((8, 8), "f")}
ROWS = np.cos(np.arange(8 * 64, dtype="f")).reshape(8, 8, 8)


def fit(workdir):
    return jaxdec.fit(
        MODEL,
        lambda model, x: ((model["w"] - x) ** 2).sum((1, 2)).mean(),
        train=jaxdec.each_node(lambda node: ROWS[node : node + 1]),
        test=0.3 * ROWS[:2],
        optimizer=optax.sgd(0.2),
        nodes=2,
        topology="complete",
        local_steps=2,
        outer={"name": "sparseloco", "learning_rate": 1.0, "keep": 0.25},
        batch_size=2,
        steps=8,
        eval_every=2,
        checkpoint_every=4,
        callbacks=[jaxdec.KeepBest()],
        workdir=workdir,
    )


if __name__ == "__main__":
    fit("run")
