"""The models, batches and data of the benchmark, which the sides in JAX and PyTorch share."""

from typing import NamedTuple

import numpy as np

from experiments.cost.usual_problems import CHARACTERS

SENTENCE = 32  # The tokens of each sentence in a packed row.
STEPS_OF_DATA = 8
SWEEP = [(graph, 0.1 / 3**i) for graph in ("ring", "complete") for i in range(4)]
SWEEP_STEPS = {"full": 500, "small": 2}


class Sizes(NamedTuple):
    """The sizes of a transformer."""

    layers: int
    width: int
    heads: int
    kv_heads: int
    mlp: int
    vocabulary: int
    style: str = "llama"
    tie_embeddings: bool = True


class Workload(NamedTuple):
    """A model, and what one step computes.

    Attributes:
      title: The model's name in the tables.
      nodes: The number of models.
      rows: The examples per node and step.
      shape: The shape of an example.
      gigabytes: The GPU memory that is set aside for a run.
      sizes: The sizes of a transformer, or None for another model.
    """

    title: str
    nodes: int
    rows: int
    shape: tuple[int, ...]
    gigabytes: float
    sizes: Sizes | None = None


WORKLOADS = {
    "llama": Workload(
        "Llama 1.1B", 1, 4, (2048,), 50, Sizes(22, 2048, 32, 4, 5632, 32_000, tie_embeddings=False)
    ),
    "gpt2": Workload(
        "GPT-2 small", 1, 32, (1024,), 24, Sizes(12, 768, 12, 12, 3072, 50_304, "gpt2")
    ),
    "resnet50": Workload("ResNet-50", 1, 256, (224, 224, 3), 20),
    "wmt": Workload("WMT transformer", 1, 96, (256,), 20, Sizes(6, 512, 8, 8, 2048, 37_000)),
    "llama20m": Workload("Llama 20M", 8, 16, (1024,), 24, Sizes(8, 320, 5, 5, 896, 32_000)),
    "resnet18": Workload("ResNet-18", 16, 32, (32, 32, 3), 12),
    "resnet20": Workload("ResNet-20", 16, 32, (32, 32, 3), 4),
    "lstm": Workload("LSTM", 16, 32, (80,), 4),
    "lenet": Workload("LeNet-5", 16, 32, (28, 28, 1), 2),
}


def get(name: str, small: bool) -> Workload:
    """Returns a workload, or with `small` a version that only shows that the benchmark runs."""
    full = WORKLOADS[name]
    if not small:
        return full
    sizes = full.sizes and full.sizes._replace(
        layers=1, width=64, heads=1, kv_heads=1, mlp=64, vocabulary=128
    )
    shape = tuple(min(side, 32) for side in full.shape)
    return full._replace(nodes=min(full.nodes, 2), rows=2, shape=shape, gigabytes=2, sizes=sizes)


def tokens(vocabulary: int, shape: tuple[int, ...]) -> np.ndarray:
    """Returns random ids above 0, whose frequencies follow Zipf's law, as those of words do."""
    return (vocabulary ** np.random.default_rng(0).random(shape)).astype(np.int32)


def examples(name: str, workload: Workload, steps: int) -> dict:
    """Returns random "inputs" and "labels" for some steps. Zeros would be computed faster."""
    rng, count = np.random.default_rng(0), steps * workload.nodes * workload.rows
    shape = count, *workload.shape
    if name == "resnet50":
        images = rng.integers(256, size=shape, dtype=np.uint8)
        return {"inputs": images, "labels": rng.integers(1000, size=count, dtype=np.int32)}
    if len(workload.shape) == 3:
        images = rng.standard_normal(shape, np.float32)
        return {"inputs": images, "labels": rng.integers(10, size=count, dtype=np.int32)}
    vocabulary = workload.sizes.vocabulary if workload.sizes else CHARACTERS
    source, target, labels = tokens(vocabulary, (3, *shape))
    if name != "wmt":
        return {"inputs": source, "labels": labels}
    pairs = np.tile(1 + np.arange(shape[1], dtype=np.int32) // SENTENCE, (count, 1))
    inputs = {
        "source": source,
        "target": target,
        "source_segments": pairs,
        "target_segments": pairs,
    }
    return {"inputs": inputs, "labels": labels}
