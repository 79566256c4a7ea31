"""Compares DecentLaM, DmSGD and all-reduce at a large batch, on a detector of digits.

Run: python -m experiments.vision_variety.detection.run

Writes results.jsonl and updates the tables in the study's README. Finished runs are skipped.
"""

import functools
import math
import pathlib
from typing import Any

import numpy as np
from flax import nnx

import jaxdec
from experiments import study as studies
from experiments.study import Cell, Results, Study, difference, markdown, mean_and_error
from experiments.vision_variety.detection import detector, precision, scenes
from experiments.vision_variety.run import ALPHA, METHODS, MOMENTUM
from jaxdec.data import partition
from jaxdec.errors import TrainingDivergedError
from jaxdec.studies.outcome import RATE

HERE = pathlib.Path(__file__).parent
NODES, BATCH, STEPS = 8, 256, 400
NODE_SCENES, TEST_SCENES = 2048, 2000
RATES = (0.00125, 0.0025, 0.005, 0.01, 0.02, 0.04, 0.08)
SCORES = {"AP": "eval/ap", "AP50": "eval/ap50"}
# On a lazy graph, whose mixing matrix has no negative eigenvalues, DmSGD tolerates higher rates.
VARIANTS = METHODS | {"DmSGD, lazy graph": METHODS["DmSGD"] | {"lazy": True}}

study = Study(
    HERE,
    jaxdec.default_config,
    {title: Cell(overrides, RATES) for title, overrides in VARIANTS.items()},
)
# These runs show whether a gap between the methods is due to the nodes' different data.
CONTROLS = {
    method: study.cells[method].at(0.02, seed=0) | {"split": "validation", "iid": True}
    for method in METHODS
}


@functools.lru_cache(maxsize=1)
def training_scenes(seed: int, count: int, is_iid: bool) -> list[scenes.Scenes]:
    """Splits the training digits over the nodes, and composes each node's scenes of its own."""
    digits, rng = scenes.splits()["train"], np.random.default_rng(seed)
    split = partition.iid if is_iid else functools.partial(partition.dirichlet, alpha=ALPHA)
    parts = split(digits.labels, NODES, seed)
    return [scenes.compose(digits.take(part), count, rng) for part in parts]


@functools.cache
def held_out_scenes(split: str, count: int) -> scenes.Scenes:
    """Returns the scenes of "validation" or "test", which are the same for all runs."""
    return scenes.compose(scenes.splits()[split], count, np.random.default_rng([*split.encode()]))


def train(overrides: dict[str, Any]) -> jaxdec.Result:
    """Trains the detector with a method, a learning rate and a seed."""
    seed = overrides["seed"]
    own = training_scenes(seed, NODE_SCENES, overrides.get("iid", False))
    algorithm = {
        name.removeprefix("algorithm."): value
        for name, value in overrides.items()
        if name.startswith("algorithm.")
    }
    return jaxdec.fit(
        detector.Detector(nnx.Rngs(seed)),
        detector.loss,
        train=jaxdec.each_node(lambda node: own[node]),
        optimizer=algorithm.pop("name"),
        algorithm=algorithm | {"momentum": MOMENTUM, "weight_decay": 1e-4},
        schedule={"name": "cosine", "warmup_steps": STEPS // 10},
        nodes=NODES,
        topology={"name": "symmetric_exponential", "lazy": overrides.get("lazy", False)},
        batch_size=BATCH,
        steps=STEPS,
        seed=seed,
        lift="simulate",
        verbose=False,
    )


def measure(overrides: dict[str, Any]) -> dict[str, Any]:
    """Trains a run, and returns the scores of its mean model. They are NaN if it diverges."""
    try:
        result = train(overrides)
    except TrainingDivergedError:
        return dict.fromkeys(SCORES.values(), math.nan)
    held_out = held_out_scenes(overrides.get("split", "test"), TEST_SCENES)
    ap = precision.average_precision(detector.detect(result.model, held_out["image"]), held_out)
    loss = result.history["train/loss"][STEPS]
    return {"eval/ap": ap.mean(), "eval/ap50": ap[0], "train/loss": loss}


def record(added: list[dict[str, Any]], folder: pathlib.Path = HERE) -> None:
    """Adds the missing runs to results.jsonl."""
    for overrides in sorted(added, key=lambda x: x["seed"]):  # A seed's runs share their scenes.
        if overrides not in Results(folder):
            line = {"overrides": overrides} | measure(overrides)
            earlier = studies.read_lines(folder) if (folder / "results.jsonl").exists() else []
            studies.write_lines(folder, [*earlier, line])


def tables() -> dict[str, str]:
    """Returns the README's tables of the test scores and of the tuning."""
    outcomes, results, scores, tuning = study.outcomes(), Results(HERE), [], []

    def validation_ap(overrides: dict[str, Any]) -> str:
        ap = results.line(overrides)[SCORES["AP"]]
        return "diverges" if math.isnan(ap) else f"{100 * ap:.1f}"

    for title, cell in study.cells.items():
        found = [100 * outcomes[title].values(name) for name in SCORES.values()]
        gap = difference(100 * outcomes["DecentLaM"].values(SCORES["AP"]), found[0], 1)
        scores.append([title, *(mean_and_error(x, 1) for x in found), gap * (title != "DecentLaM")])
        row = {
            x: validation_ap(cell.at(x, study.seeds[0]) | {"split": "validation"}) for x in RATES
        }
        row[outcomes[title].settings[RATE]] = f"**{row[outcomes[title].settings[RATE]]}**"
        control = validation_ap(CONTROLS[title]) if title in CONTROLS else ""
        tuning.append([title, *row.values(), control])
    return {
        "detection": markdown(["method", *SCORES, "DecentLaM's lead in AP"], scores),
        "detection rates": markdown(["learning rate", *map(str, RATES), "IID, 0.02"], tuning),
    }


def main() -> None:
    study.run_by(record)
    record(list(CONTROLS.values()))
    studies.report(HERE.parent, tables())


if __name__ == "__main__":
    main()
