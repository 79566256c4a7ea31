"""The sizes and the data of `usual_models`, which the sides in JAX and PyTorch share."""

from typing import NamedTuple

import numpy as np

RATE, LAPS, CHARACTERS = 0.01, 4, 80
SWEEP = [(graph, rate) for graph in ("ring", "complete") for rate in (RATE, RATE / 3)]


class Problem(NamedTuple):
    """A model's title, nodes, examples per node and step, example shape, and steps per lap."""

    title: str
    nodes: int
    rows: int
    shape: tuple[int, ...]
    lap: int


PROBLEMS = {
    "lenet": Problem("LeNet-5, 62,000 parameters", 16, 32, (28, 28, 1), 10),
    "resnet": Problem("ResNet-18 with GroupNorm, 11 M", 4, 20, (32, 32, 3), 2),
    "lstm": Problem("LSTM on characters, 820,000", 8, 10, (80,), 2),
    "logistic": Problem("logistic regression, 610", 1000, 10, (60,), 10),
}


def examples(name: str) -> dict[str, np.ndarray]:
    """Returns noisy class means, or for the LSTM random text whose labels are its characters."""
    problem, rng = PROBLEMS[name], np.random.default_rng(0)
    count = 4 * problem.nodes * problem.rows
    if name == "lstm":
        text = rng.integers(CHARACTERS, size=(count, *problem.shape), dtype=np.int32)
        return {"x": text, "y": text}
    y = rng.integers(10, size=count, dtype=np.int32)
    means = rng.standard_normal((10, *problem.shape), np.float32)
    return {"x": means[y] / 4 + rng.standard_normal((count, *problem.shape), np.float32), "y": y}
