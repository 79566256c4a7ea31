"""Compares the virtual time that SWIFT and AD-PSGD take to the same loss, beside a straggler.

Run: python -m experiments.wait_free.run [FOLDER]
     FOLDER has Fashion-MNIST's IDX files. The default is that of Debian's dataset-fashion-mnist.

Writes results.jsonl, and updates the README's table. Finished runs are skipped.
"""

import json
import math
import pathlib
import sys
from typing import Any

import numpy as np
import optax
from flax import nnx

import jaxdec
from experiments.study import (
    Cell,
    Results,
    Study,
    difference,
    markdown,
    mean_and_error,
    report,
)
from jaxdec.data.vision import fashion_mnist
from jaxdec.data.vision.fashion_mnist_files import read_idx
from jaxdec.studies.outcome import RATE

HERE = pathlib.Path(__file__).parent
METHODS = {"SWIFT": "wait_free", "AD-PSGD": "ad_psgd"}
CONDITIONS = {"one 10× slow": 10.0, "equal speed": 1.0}
RATES = (0.005, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32)
WORKERS, MOST_STEPS, TARGET = 16, 400, 0.48
# ResNet-50's gradient time and model size, on 10 Gb/s links.
CLOCK = {"seconds": 0.2, "spread": 0.1, "model_bytes": 102.2e6, "bandwidth": 1.25e9}

study = Study(
    HERE,
    jaxdec.default_config,
    {
        f"{condition}: {name}": Cell({"method": method, "slow_factor": factor}, RATES)
        for condition, factor in CONDITIONS.items()
        for name, method in METHODS.items()
    },
)


def swift(inner, period=1):
    def method(gossip):
        def update(grads, state, params, *, phase, key):
            averages = (phase + 1) % period == 0
            pull = optax.tree.scale(averages, gossip(params, phase, key))
            updates, state = inner.update(grads, state, optax.apply_updates(params, pull))
            return optax.tree.add(pull, updates), state

        return optax.GradientTransformationExtraArgs(inner.init, update)

    return method


def read(folder: pathlib.Path, prefix: str) -> dict[str, np.ndarray]:
    """Returns the standardized images and the labels of the split "train" or "t10k"."""
    images = read_idx(folder / f"{prefix}-images-idx3-ubyte.gz").reshape(-1, 784) / 255
    images = (images - fashion_mnist.MEAN[0]) / fashion_mnist.DEVIATION[0]
    labels = read_idx(folder / f"{prefix}-labels-idx1-ubyte.gz")
    return {"x": images.astype(np.float32), "y": labels.astype(np.int32)}


def loss(model: nnx.Module, batch: dict[str, Any]) -> Any:
    return optax.softmax_cross_entropy_with_integer_labels(model(batch["x"]), batch["y"]).mean()


def measure(overrides: dict[str, Any], train: Any, test: Any) -> dict[str, Any]:
    """Trains until the mean model's test loss reaches the target, and returns what that took."""
    rngs = nnx.Rngs(overrides["seed"])
    sgd = optax.sgd(overrides["algorithm.learning_rate"], momentum=0.9)
    result = jaxdec.fit(
        nnx.Sequential(nnx.Linear(784, 64, rngs=rngs), nnx.relu, nnx.Linear(64, 10, rngs=rngs)),
        loss,
        train=train,
        test=test,
        optimizer=swift(sgd) if overrides["method"] == "wait_free" else sgd,
        clock=CLOCK | {"method": overrides["method"]},
        asynchronous={"slow_factor": overrides["slow_factor"]},
        topology="ring",
        nodes=WORKERS,
        batch_size=32 * WORKERS,
        steps=MOST_STEPS,
        eval_every=4,
        eval_batch=len(test["y"]),
        eval_nodes=False,
        seed=overrides["seed"],
        callbacks=[lambda progress: progress.metrics["eval/loss"] <= TARGET],
        verbose=False,
    )
    summary = result.summary
    return {
        "seconds_to_loss": summary["virtual_seconds"]
        if summary["eval/loss"] <= TARGET
        else math.inf,
        "steps": summary["steps"],
        "models_sent": summary["bytes_sent_per_node"] / (4 * optax.tree.size(result.params)),
    }


def tables() -> dict[str, str]:
    """Returns the README's table from results.jsonl."""
    outcomes, rows = study.outcomes(), []
    for condition in CONDITIONS:
        theirs = outcomes[f"{condition}: AD-PSGD"].values("seconds_to_loss")
        for name in METHODS:
            outcome = outcomes[f"{condition}: {name}"]
            seconds = outcome.values("seconds_to_loss")
            rows.append(
                [
                    *(condition, name, f"{outcome.settings[RATE]:g}" + "†" * len(outcome.edges)),
                    mean_and_error(seconds, 1),
                    ", ".join(f"{each:.1f}" for each in seconds),
                    difference(seconds, theirs, 1) if name == "SWIFT" else "",
                    mean_and_error(outcome.values("steps"), 0),
                    mean_and_error(outcome.values("models_sent"), 0),
                ]
            )
    header = ["workers", "method", "rate", "virtual s", "each seed", "− AD-PSGD", "steps"]
    return {"time": markdown([*header, "models sent per worker"], rows)}


def main(folder: str | pathlib.Path = fashion_mnist.DEBIAN) -> None:
    train, test = (read(pathlib.Path(folder), prefix) for prefix in ("train", "t10k"))

    def do(added: list[dict[str, Any]]) -> None:
        for overrides in added:
            if overrides not in Results(HERE):
                line = {"overrides": overrides} | measure(overrides, train, test)
                with (HERE / "results.jsonl").open("a") as file:
                    file.write(json.dumps(line) + "\n")

    study.run_by(do)
    report(HERE, tables())


if __name__ == "__main__":
    main(*sys.argv[1:])
