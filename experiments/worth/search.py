"""Trains one setting of the study, and records its runs in results.jsonl.

Run: python -m experiments.worth.search method=exact machines=4 link=fast rate=0.02 seeds=0,1

The arguments are fields of `Cell` and `Setting`. A setting's other fields are the cell's best so
far. Recorded runs are not repeated.
"""

import contextlib
import json
import math
import pathlib
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, fields
from typing import Any

from experiments import study
from experiments.worth import simulation
from experiments.worth.setting import Cell, Setting
from jaxdec.training.run_context import keep_compiled

HERE = pathlib.Path(__file__).parent
TUNING_SEED, SEEDS = 0, (1, 2, 3)


def _lines() -> list[dict[str, Any]]:
    return study.read_lines(HERE) if (HERE / "results.jsonl").exists() else []


def recorded_cells() -> list[Cell]:
    """Returns the cells that have a run."""
    return list(dict.fromkeys(Cell(**line["cell"]) for line in _lines()))


def losses(cell: Cell, seed: int) -> dict[Setting, float]:
    """Returns the recorded losses of a cell. That of a diverged run is infinite."""
    own = (x for x in _lines() if Cell(**x["cell"]) == cell and x["seed"] == seed)
    return {Setting(**x["setting"]): x["loss"] or math.inf for x in own}


def best(cell: Cell) -> Setting:
    """Returns the setting with the lowest validation loss so far."""
    tried = losses(cell, TUNING_SEED)
    return min(tried, key=tried.__getitem__)


def record(cell: Cell, setting: Setting, seed: int) -> None:
    """Trains a run, and appends it to results.jsonl."""
    began = time.process_time()
    loss = simulation.final_loss(cell, setting, seed, seed == TUNING_SEED and cell.task != "lora")
    line = {
        "cell": asdict(cell),
        "setting": asdict(setting),
        "seed": seed,
        "loss": round(loss, 5) if math.isfinite(loss) else None,
        "cpu_seconds": round(time.process_time() - began),
    }
    with (HERE / "results.jsonl").open("a") as file:
        print(json.dumps(line), file=file)
    print(cell, setting, f"{seed=} {loss=:.4f}", flush=True)


def main(arguments: Sequence[str]) -> None:
    keep_compiled()
    given: dict[str, Any] = dict(x.split("=") for x in arguments)
    seeds = map(int, given.pop("seeds", str(TUNING_SEED)).split(","))
    for name, text in given.items():
        with contextlib.suppress(ValueError):
            given[name] = json.loads(text)
    cell = Cell(**{x.name: given.pop(x.name) for x in fields(Cell) if x.name in given})
    setting = Setting(**(asdict(best(cell)) if losses(cell, TUNING_SEED) else {}) | given)
    for seed in seeds:
        if setting not in losses(cell, seed):
            record(cell, setting, seed)


if __name__ == "__main__":
    main(sys.argv[1:])
