"""The model, data and workloads of the study. It imports nothing that only one side needs."""

import pathlib
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

DIGITS = pathlib.Path(__file__).parents[2] / "jaxdec" / "data" / "vision" / "digits.npz"
TRAINING_EXAMPLES = 1437
BATCH_SIZE = 128

Batch = dict[str, Any]


class Workload(NamedTuple):
    """One or more runs. Several rates make a grid over all three methods."""

    nodes: int
    steps: int
    eval_every: int
    seeds: int = 1
    rates: tuple[float, ...] = (3e-3,)


# "second run" follows "first run", and finds what that has left in the home folder.
WORKLOADS = {
    "first run": Workload(4, 300, 100),
    "second run": Workload(4, 300, 100),
    "long run": Workload(4, 30_000, 1000),
    "grid": Workload(8, 300, 30, seeds=4, rates=(1e-3, 3e-3, 1e-2, 3e-2, 1e-1)),
}


def initial_model() -> list[np.ndarray]:
    """Returns the weights and biases of an MLP with 128 hidden units."""
    rng = np.random.default_rng(0)
    hidden = rng.normal(0, 1 / 8, (64, 128))
    head = rng.normal(0, 1 / 11, (128, 10))
    return [x.astype(np.float32) for x in (hidden, np.zeros(128), head, np.zeros(10))]


def loss(model: list[jax.Array], batch: Batch) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Returns the cross entropy and the accuracy."""
    hidden, hidden_bias, head, head_bias = model
    logits = jax.nn.relu(batch["x"] @ hidden + hidden_bias) @ head + head_bias
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["y"])
    return losses.mean(), {"accuracy": (logits.argmax(-1) == batch["y"]).mean()}


def splits() -> tuple[Batch, Batch]:
    """Returns the training and the test examples of the bundled digits."""
    with np.load(DIGITS) as file:
        x = (file["images"] / 16).astype(np.float32).reshape(-1, 64)
        y = file["labels"].astype(np.int32)
    train = {"x": x[:TRAINING_EXAMPLES], "y": y[:TRAINING_EXAMPLES]}
    test = {"x": x[TRAINING_EXAMPLES:], "y": y[TRAINING_EXAMPLES:]}
    return train, test
