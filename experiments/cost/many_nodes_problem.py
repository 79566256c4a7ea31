"""The model, data and loss of the benchmark. Both Python environments import this file."""

import resource

import jax
import numpy as np
import optax

WIDTHS, ROWS, RATE = (64, 128, 10), 16, 0.1


def model() -> list[dict[str, np.ndarray]]:
    """Returns the initial parameters of the MLP."""
    rng = np.random.default_rng(0)
    return [
        {"w": np.float32(rng.normal(size=shape) / shape[0] ** 0.5), "b": np.zeros(shape[1], "f")}
        for shape in (WIDTHS[:2], WIDTHS[1:])
    ]


def shards(nodes: int) -> list[dict[str, np.ndarray]]:
    """Returns each node's examples, which a random linear model has labelled."""
    rng = np.random.default_rng(1)
    teacher = rng.normal(size=(WIDTHS[0], WIDTHS[2]))
    inputs = rng.standard_normal((nodes, ROWS, WIDTHS[0]), np.float32)
    return [{"x": x, "y": np.int32((x @ teacher).argmax(axis=1))} for x in inputs]


def pooled(parts: list[dict[str, np.ndarray]]) -> dict[str, np.ndarray]:
    """Joins the nodes' examples."""
    return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}


def loss(layers: list[dict[str, jax.Array]], batch: dict[str, jax.Array]) -> jax.Array:
    """Returns the cross-entropy of a batch."""
    hidden = jax.nn.relu(batch["x"] @ layers[0]["w"] + layers[0]["b"][None])
    logits = hidden @ layers[1]["w"] + layers[1]["b"][None]
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["y"]).mean()


def peak_megabytes() -> float:
    """Returns the peak resident memory of this process."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3
