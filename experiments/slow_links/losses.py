"""Tunes each method on simulated nodes, and records every run in results.jsonl.

Run: python -m experiments.slow_links.losses [METHOD ...]   (after jaxdec data prepare stdlib)

Recorded runs are not repeated, and processes for different methods can run side by side.
"""

import dataclasses
import functools
import itertools
import json
import pathlib
import sys
import time
from collections.abc import Sequence
from typing import Any

import numpy as np

from experiments import study
from experiments.slow_links import simulation
from experiments.slow_links.setting import MBITS, METHODS, Setting
from jaxdec.training.run_context import keep_compiled

HERE = pathlib.Path(__file__).parent
NODES, TUNING_SEED, SEEDS, EVALUATIONS = (4, 16), 0, (1, 2, 3), 8
LARGEST = 32  # Only gossip and sparse updates run in this group, on the home link.
TRIALS = {"data centre": 8, "home": 10}  # The most runs of one search.
RATES, FIRST_RATE = (3.75e-4, 7.5e-4, 1.5e-3, 3e-3, 6e-3, 1.2e-2), 1.5e-3
OUTER_RATES = (0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8)


def grids(method: str, nodes: int, link: str) -> dict[str, Sequence[Any]]:
    """Returns the values of each tuned field. In larger groups, only one rate is tuned again."""
    is_sparse = method == "sparse"
    found: dict[str, Sequence[Any]] = {
        "outer_rate": OUTER_RATES,
        "momentum": (0.5, 0.8, 0.9, 0.95, 0.98) if is_sparse else (0.0, 0.4, 0.6, 0.75, 0.9),
        "rate": RATES,
    }
    if method == "all-reduce":
        return {"rate": RATES}
    if nodes > 4:
        return {"outer_rate": OUTER_RATES[::-1]}
    if link == "home":
        forms = (1 / 32, 1 / 8) if is_sparse else ("int8", "bfloat16")
        return {"form": forms, "fragments": (1, 3)} | found
    return found


def first(method: str, nodes: int, link: str) -> Setting:
    """Returns the setting at which a search starts."""
    if nodes > 4:
        small = tuned(method, max(x for x in NODES if x < nodes), link)
        rate = small.rate if method == "all-reduce" else FIRST_RATE
        return dataclasses.replace(small, nodes=nodes, rate=rate)
    form, fragments = ("int8", 3) if link == "home" else ("float32", 1)
    if method == "all-reduce":
        return Setting(method, nodes, link, form, 1, FIRST_RATE, 0.0, 0.0)
    if method == "sparse":
        return Setting(method, nodes, link, 1 / 32, fragments, FIRST_RATE, 1.0, 0.9)
    return Setting(method, nodes, link, form, fragments, FIRST_RATE, 0.7, 0.6)


def recorded(setting: Setting, seed: int) -> list[float]:
    """Returns a run's loss curve, and trains it first if results.jsonl lacks it."""
    key, path = dataclasses.asdict(setting) | {"seed": seed}, HERE / "results.jsonl"
    for line in study.read_lines(HERE) if path.exists() else []:
        if key.items() <= line.items():
            return line["curve"]
    began, is_tuning = time.process_time(), seed == TUNING_SEED
    curve = simulation.curve(setting, seed, is_tuning, 1 if is_tuning else EVALUATIONS)
    line = key | {"curve": [round(x, 5) for x in curve]}
    with path.open("a") as file:
        print(json.dumps(line | {"cpu_seconds": round(time.process_time() - began)}), file=file)
    return line["curve"]


@functools.cache
def tuned(method: str, nodes: int, link: str) -> Setting:
    """Follows each field's grid in turn while the validation loss falls, for `TRIALS` runs."""
    best, losses = first(method, nodes, link), {}

    def loss(setting: Setting) -> float:
        if setting not in losses and len(losses) < TRIALS[link]:
            losses[setting] = np.nan_to_num(recorded(setting, TUNING_SEED)[-1], nan=np.inf)
        return losses.get(setting, np.inf)

    for field, grid in 2 * list(grids(method, nodes, link).items()):
        for direction in (1, -1):
            for value in grid[grid.index(getattr(best, field)) :: direction][1:]:
                if not loss(best) > loss(other := dataclasses.replace(best, **{field: value})):
                    break
                best = other
    return best


def cells(methods: Sequence[str] = METHODS) -> list[tuple[str, int, str]]:
    """Returns the method, the number of nodes and the link of each row of the study."""
    every = [(x, nodes, link) for nodes, link, x in itertools.product(NODES, MBITS, methods)]
    return every + [(x, LARGEST, "home") for x in methods if x in ("gossip", "sparse")]


def curves(method: str, nodes: int, link: str) -> np.ndarray:
    """Returns the test loss of the tuned setting, with shape [seeds, evaluations]."""
    return np.array([recorded(tuned(method, nodes, link), seed) for seed in SEEDS])


def main(methods: Sequence[str] = METHODS) -> None:
    keep_compiled()
    for cell in cells(methods):
        print(cell, curves(*cell)[:, -1], flush=True)


if __name__ == "__main__":
    main(sys.argv[1:] or METHODS)
