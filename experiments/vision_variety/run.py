"""Compares DecentLaM, DmSGD and all-reduce at a large batch, on three classifiers.

Run: python -m experiments.vision_variety.run

Writes results.jsonl and updates the README's table. Finished runs are skipped.
"""

import itertools
import pathlib
from typing import Any

from ml_collections import ConfigDict

from configs import default
from experiments.study import Cell, Study, difference, markdown, mean_and_error, report

HERE = pathlib.Path(__file__).parent
ALPHA, MOMENTUM = 0.1, 0.9
RATES = (0.03, 0.1, 0.3, 1.0)
METHODS = {
    "PmSGD": {"algorithm.name": "allreduce", "algorithm.optimizer": "momentum"},
    "DmSGD": {"algorithm.name": "dmsgd"},
    "DecentLaM": {"algorithm.name": "decentlam", "algorithm.rescale_momentum": False},
}
MODELS: dict[str, dict[str, Any]] = {
    "MLP": {"model.name": "mlp", "model.hidden": (64,)},
    "CNN": {"model.name": "cnn", "model.channels": (8, 16), "model.dense": 64},
    "ResNet-20, narrow": {"model.name": "resnet20", "model.width": 8},
}


def get_config() -> ConfigDict:
    """Returns a config whose global batch is a quarter of the digits dataset."""
    config = default.get_config()
    config.batch_size = 352
    config.steps = 150
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = 15
    config.topology.name = "symmetric_exponential"
    config.algorithm.momentum = MOMENTUM
    config.algorithm.weight_decay = 1e-4
    config.data.partition = "dirichlet"
    config.data.alpha = ALPHA
    return config


study = Study(
    HERE,
    get_config,
    {
        f"{model} {method}": Cell(MODELS[model] | METHODS[method], RATES)
        for model, method in itertools.product(MODELS, METHODS)
    },
)
STUDIES = (study,)


def tables() -> dict[str, str]:
    """Returns the README's table."""
    rows, outcomes = [], study.outcomes()
    for model in MODELS:
        found = {method: outcomes[f"{model} {method}"] for method in METHODS}
        scores = {method: 100 * x.values("eval/accuracy") for method, x in found.items()}
        cells = [mean_and_error(scores[method]) + "†" * len(x.edges) for method, x in found.items()]
        gaps = [difference(scores[method], scores["DmSGD"]) for method in ("PmSGD", "DecentLaM")]
        rows.append([model, *cells, *gaps])
    return {"tasks": markdown(["task", *METHODS, "PmSGD − DmSGD", "DecentLaM − DmSGD"], rows)}


def main() -> None:
    study.run(most=1, jobs=2)
    report(HERE, tables())


if __name__ == "__main__":
    main()
