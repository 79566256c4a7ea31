"""The models, data and grids of five studies. It imports nothing that only one side needs."""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

NODES, ROWS, STEPS, EVAL_EVERY = 16, 8, 200, 50
RATES, LEVELS, SHARES = [0.4 / 2**i for i in range(8)], (0.0, 0.01, 0.1), (0.1, 0.2, 0.5, 1.0)
EYE = np.eye(NODES, dtype="f")
GRAPHS = {
    "ring": (EYE + np.roll(EYE, 1, 0) + np.roll(EYE, -1, 0)) / 3,
    "complete": np.full_like(EYE, 1 / NODES),
}

_rng = np.random.default_rng(0)
_X = _rng.normal(size=(2400, 64)).astype("f")
_Y = (_X[:, :10] + _X[:, 10:20] ** 2).argmax(1).astype("i")
_ROWS_OF = {"train": np.s_[:1600], "validation": np.s_[1600:2000], "test": np.s_[2000:]}
PARTS = {name: {"x": _X[rows], "y": _Y[rows]} for name, rows in _ROWS_OF.items()}


def _normal(*shape: int) -> np.ndarray:
    return _rng.normal(size=shape).astype("f")


MLP = [_normal(64, 32) / 8, np.zeros(32, "f"), _normal(32, 10) / 6]
CNN = [_normal(3, 3, 1, 8) / 3, _normal(3, 3, 8, 8) / 8, _normal(128, 10) / 11]
MATRIX = _normal(64, 10) / 8

Scores = tuple[jax.Array, dict[str, jax.Array]]


def _scores(logits: jax.Array, labels: jax.Array) -> Scores:
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
    return losses.mean(), {"accuracy": (logits.argmax(-1) == labels).mean()}


def mlp_loss(model: Any, batch: Any) -> Scores:
    """Returns the cross entropy and the accuracy of `MLP`."""
    return _scores(jax.nn.relu(batch["x"] @ model[0] + model[1]) @ model[2], batch["y"])


def cnn_loss(model: Any, batch: Any) -> Scores:
    """The same for `CNN`, which reads the features as an image of 8 × 8 pixels."""
    x, layout = batch["x"].reshape(-1, 8, 8, 1), ("NHWC", "HWIO", "NHWC")
    for kernel, stride in zip(model, (1, 2), strict=False):
        x = jax.lax.conv_general_dilated(x, kernel, (stride,) * 2, "SAME", dimension_numbers=layout)
        x = jax.nn.relu(x)
    return _scores(x.reshape(len(x), -1) @ model[2], batch["y"])


def linear_loss(matrix: Any, batch: Any) -> Scores:
    """The same for `MATRIX`."""
    return _scores(batch["x"] @ matrix, batch["y"])


def pairs(share: float) -> Callable[[int], np.ndarray]:
    """Returns a topology function that pairs the nodes, and links each pair with a probability."""

    def mixing_matrix(number: int) -> np.ndarray:
        rng, matrix = np.random.default_rng(number), EYE.copy()
        for i, j in rng.permutation(NODES).reshape(-1, 2):
            matrix[i, j] = matrix[j, i] = rng.random() < share
        return matrix / matrix.sum(1, keepdims=True)

    return mixing_matrix
