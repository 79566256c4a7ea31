"""Tunes and trains the cells of the study in the order of `PLAN`, and records every run.

Run: python -m experiments.worth.search   (after jaxdec data prepare stdlib)

It can be stopped at any time, and continues from results.jsonl.
"""

import collections
import json
import math
import pathlib
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from typing import Any

from experiments import study
from experiments.worth import simulation
from experiments.worth.setting import UPLOAD_STEPS, Cell, Setting, schedule
from jaxdec.training.run_context import keep_compiled

HERE = pathlib.Path(__file__).parent
TUNING_SEED, SEEDS = 0, (1, 2, 3)
LOCAL = ("exact", "gossip", "sparse")  # The methods with local steps.
GRIDS: dict[str, Sequence[Any]] = {
    "rate": (0.001, 0.0015, 0.002, 0.003, 0.0045, 0.007, 0.01, 0.015, 0.022),
    "outer_momentum": (0.0, 0.3, 0.5, 0.65, 0.8, 0.9, 0.95),
    "momentum": (0.0, 0.5, 0.8, 0.9, 0.95, 0.98),
    "accumulate": (1, 2, 4, 8, 16, 32, 64),
    "outer_rate": (0.35, 0.5, 0.7, 1.0, 1.4, 2.0),
    "warmup": (0.01, 0.05, 0.15, 0.3),
    "every": (1, 2, 4, 8, 12, 16, 24, 32, 48, 60, 80),
    "fragments": (1, 3, 5, 10),
}

# Each entry gives a cell's total number of tuning runs, and whether its seeds then run.
PLAN = [
    (Cell("single", 2), 12, False),
    (Cell("exact", 4, "fast"), 12, True),
    (Cell("single", 4), 12, True),
    (Cell("single", 2), 16, True),
    (Cell("exact", 16, "fast"), 1, False),
    (Cell("single", 2), 18, True),
    (Cell("single", 1), 3, True),
    (Cell("single", 8), 2, True),
    (Cell("exact", 16, "fast"), 1, True),
    (Cell("single", 1), 6, True),
    (Cell("gossip", 4, "fast"), 1, True),
    (Cell("sparse", 4, "fast"), 1, True),
    (Cell("all-reduce", 4, "fast"), 2, True),
    (Cell("exact", 4, "home"), 1, True),
    (Cell("sparse", 4, "home"), 1, True),
    (Cell("gossip", 4, "home"), 1, True),
    (Cell("single", 8), 12, True),
    (Cell("exact", 16, "fast"), 12, True),
    (Cell("single", 1), 12, True),
    *((Cell(method, 4, link), 12, True) for link in UPLOAD_STEPS for method in LOCAL),
    (Cell("all-reduce", 4, "fast"), 12, True),
    (Cell("single", 1, optimizer="decentralized_adamw"), 12, True),
    *((Cell(method, 16, link), 6, True) for link in UPLOAD_STEPS for method in LOCAL),
    (Cell("all-reduce", 16, "fast"), 4, True),
    (Cell("single", 16), 5, True),
    (Cell("exact", 64, "fast"), 1, True),
]


def starts(cell: Cell) -> list[Setting]:
    """Returns the first settings of a search, which come from the most similar tuned cell."""
    like = [x for x in recorded_cells() if x != cell == replace(x, machines=cell.machines)]
    if like:
        nearest = min(like, key=lambda x: abs(math.log(x.machines / cell.machines)))
        found = best(nearest)
        field = "accumulate" if cell.method in ("single", "all-reduce") else "outer_momentum"
        larger = [x for name, x in neighbours(cell, found) if name == field][:1]
        guesses = [*larger, found] if nearest.machines < cell.machines else [found]
    elif cell.method == "single":
        plain = Setting(rate=0.0045, momentum=0.9, warmup=0.05, every=16)
        guesses = [plain, replace(plain, rate=0.003, outer_momentum=0.5)]
    elif cell.method == "all-reduce":
        guesses = [Setting(rate=0.015, momentum=0.8, warmup=0.05, accumulate=4)]
    elif cell == (first := Cell("exact", 4, "fast")):
        guesses = [Setting(0.0045, 0.8, 0.05, every=16, fragments=5, outer_momentum=0.5)]
    elif cell.method == "sparse":
        guesses = [replace(best(first), every=8, outer_momentum=0.9)]
    else:
        guesses = [best(first)]
    return [_with_enough_steps(cell, x) for x in guesses]


def _with_enough_steps(cell: Cell, setting: Setting) -> Setting:
    longer = (replace(setting, every=every) for every in GRIDS["every"] if every >= setting.every)
    return next(x for x in longer if schedule(cell, x))


def neighbours(cell: Cell, setting: Setting) -> Iterator[tuple[str, Setting]]:
    """Yields the settings that differ by one grid point in one field, with that field's name."""
    fixed = {
        "single": ["fragments"],
        "all-reduce": ["outer_momentum", "outer_rate", "every", "fragments"],
    }
    for field, grid in GRIDS.items():
        at = grid.index(getattr(setting, field))
        if field not in fixed.get(cell.method, ["accumulate"]):
            for value in [*grid[at + 1 : at + 2], *grid[:at][-1:]]:
                yield field, replace(setting, **{field: value})


def next_trial(cell: Cell) -> Setting | None:
    """Returns an untried start, or else a neighbour of the best setting with a rare value."""
    tried = losses(cell, TUNING_SEED)
    if first := [x for x in starts(cell) if x not in tried]:
        return first[0]
    counts = collections.Counter(item for x in tried for item in asdict(x).items())
    untried = {
        x: counts[field, getattr(x, field)]
        for field, x in neighbours(cell, best(cell))
        if x not in tried and schedule(cell, x)
    }
    return min(untried, key=untried.__getitem__, default=None)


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
    loss = simulation.final_loss(cell, setting, seed, seed == TUNING_SEED)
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


def main() -> None:
    keep_compiled()
    for cell, trials, is_reported in PLAN:
        while len(losses(cell, TUNING_SEED)) < trials and (setting := next_trial(cell)):
            record(cell, setting, TUNING_SEED)
        for seed in SEEDS if is_reported else ():
            if best(cell) not in losses(cell, seed):
                record(cell, best(cell), seed)


if __name__ == "__main__":
    main()
