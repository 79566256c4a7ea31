"""Trains public models for one step with FSDP, and checks their gradients and device memory.

Run: python -m experiments.large_models.public_models   (pip install 'transformers<5')

Version 5 of transformers has no Flax models.
"""

import pathlib
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

import jaxdec
from experiments.study import write_lines
from jaxdec._typing import PyTree
from jaxdec.run.build import build
from jaxdec.trainer import arguments

SHARDS = 8
# The transformers class of each checkpoint.
CHECKPOINTS = {
    "google/vit-base-patch16-224": "FlaxViTForImageClassification",
    "google-bert/bert-base-uncased": "FlaxBertForMaskedLM",
    "openai-community/gpt2": "FlaxGPT2LMHeadModel",
}
Loss = Callable[[PyTree, PyTree], jax.Array]


def load(name: str) -> tuple[PyTree, Loss, PyTree]:
    """Returns a checkpoint's parameters, its loss, and one random example per device."""
    import transformers

    model = getattr(transformers, CHECKPOINTS[name]).from_pretrained(name)
    rng = np.random.default_rng(0)
    if model.main_input_name == "pixel_values":
        inputs = rng.normal(size=(SHARDS, 3, 224, 224)).astype(np.float32)
        labels = rng.integers(1000, size=SHARDS)
    else:
        inputs, labels = rng.integers(1000, size=(2, SHARDS, 16))

    def loss(params: PyTree, batch: PyTree) -> jax.Array:
        logits = model(batch["inputs"], params=params).logits
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch["labels"]).mean()

    return jax.device_get(model.params), loss, {"inputs": inputs, "labels": labels}


def measure(name: str) -> dict[str, Any]:
    """Returns the compiler's memory figures, and the relative error of the gradient."""
    params, loss, batch = load(name)
    fields = dict(nodes=1, mesh={"model": SHARDS}, batch_size=SHARDS, eval_batch=SHARDS, steps=1)
    config, optimizer = arguments.make_config(optax.sgd(1.0), fields)
    run = build(config, jaxdec.Task(params, loss, batch, batch), optimizer)
    step, *evaluation = (
        lowered.compile().memory_analysis().temp_size_in_bytes
        for lowered in (run.program.lower(0), *run.evaluator.lower().values())
    )

    trained = jaxdec.fit(params, loss, train=batch, optimizer=optax.sgd(1.0), **fields).model
    gradient = jax.jit(jax.grad(loss))(params, batch)
    difference = jax.tree.map(lambda x, y, g: x - np.asarray(y) - g, params, trained, gradient)
    sizes = [x.nbytes for x in jax.tree.leaves(params)]
    return {
        "checkpoint": name,
        "P, MB": f"{sum(sizes) / 1e6:.0f}",
        "largest matrix": f"{max(sizes) / sum(sizes):.2f}",
        "step": f"{step / sum(sizes):.2f}",
        "evaluation": f"{max(evaluation) / sum(sizes):.2f}",
        "gradient error": f"{optax.tree.norm(difference) / optax.tree.norm(gradient):.0e}",
    }


def main() -> None:
    jax.config.update("jax_num_cpu_devices", SHARDS)
    lines = [measure(name) for name in CHECKPOINTS]
    print(*lines, sep="\n")
    write_lines(pathlib.Path(__file__).parent, lines, "public_models.jsonl")


if __name__ == "__main__":
    main()
