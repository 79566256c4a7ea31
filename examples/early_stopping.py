"""Tunes the learning rate of two methods with early stopping, and writes a table and a figure.

    python examples/early_stopping.py

A linear model with 40 weights overfits its 48 noisy examples. The validation data stops each run,
selects its best model, and chooses the rate. The table reports those models on the test set.
"""

from typing import Any

import jax
import numpy as np
import optax

import jaxdec

NODES, FEATURES = 8, 40
RATES = (0.003, 0.01, 0.03, 0.1)


def examples(count: int, seed: int) -> dict[str, np.ndarray]:
    """Returns inputs, and the mean of their features times 6, with noise."""
    rng = np.random.default_rng(seed)
    x = rng.standard_normal((count, FEATURES), np.float32)
    return {"x": x, "y": 6 * x.mean(1) + 0.5 * rng.standard_normal(count, np.float32)}


def loss(weights: jax.Array, batch: dict[str, Any]) -> jax.Array:
    """The mean squared error."""
    return ((batch["x"] @ weights - batch["y"]) ** 2).mean()


def initial(rngs: Any) -> jax.Array:
    """Draws the weights with which the runs of a seed start."""
    return 0.05 * jax.random.normal(rngs.params(), (FEATURES,))


def study() -> jaxdec.Comparison:
    """Trains both methods with every rate and three seeds."""
    return jaxdec.compare(
        initial,
        loss,
        train=jaxdec.each_node(lambda node: examples(6, node)),
        validation=examples(500, seed=100),
        test=examples(500, seed=101),
        variants={"all-reduce": dict(algorithm="allreduce"), "ring": dict(topology="ring")},
        optimizer=optax.sgd,
        learning_rates=RATES,
        callbacks=[jaxdec.EarlyStopping(patience=5), jaxdec.KeepBest()],
        nodes=NODES,
        batch_size=6 * NODES,
        steps=200,
        eval_every=5,
    )


if __name__ == "__main__":
    found = study()
    print(found)
    found.save("table.tex")
    found.save("rates.png", x="learning_rate", y=["eval/loss", "last/eval/loss"])
