"""Compares packed rows with batches of similar length, at equally many real tokens per step.

Run: python -m experiments.trans_de_en.packing
     data: apt-get install trans-de-en; jaxdec data prepare trans_de_en

Also measures what packing a large corpus costs. Writes packing.jsonl and packing_cost.jsonl, and
updates the README's tables. Finished runs are skipped.
"""

import dataclasses
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time
import tracemalloc
from typing import Any

import numpy as np

from experiments.study import difference, markdown, mean_and_error, read_lines, report, write_lines
from jaxdec import data
from jaxdec.data.parallel_text.packed_pairs import Packer
from jaxdec.data.placeholders import OUTLINES

HERE = pathlib.Path(__file__).parent
RESULTS, COSTS = "packing.jsonl", "packing_cost.jsonl"
PAIRS = (450_000, 4_500_000)
SEEDS = (1, 2, 3)
COMMON = (
    "steps=1500 eval_every=1500 eval_nodes=False schedule.name=cosine algorithm.learning_rate=0.004"
)
RUNS = {"unpacked": "batch_size=1472", "packed": "batch_size=1024 data.pack=128"}


def measure(name: str, seed: int) -> dict[str, Any]:
    """Trains in a new process without a compilation cache, and returns the run's record."""
    fields = f"algorithm.name=accumulated_adamw {COMMON} {RUNS[name]} seed={seed}".split()
    command = [sys.executable, "-m", "jaxdec", "train", "--config=trans_de_en"]
    command += [f"--config.{field}" for field in fields]
    env = os.environ | {"JAX_ENABLE_COMPILATION_CACHE": "false"}
    before = os.times()
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*command, f"--workdir={folder}"], env=env, check=True)
        summary = json.loads(pathlib.Path(folder, "summary.json").read_text())
    after = os.times()
    user = after.children_user - before.children_user
    system = after.children_system - before.children_system
    return {
        "run": name,
        "seed": seed,
        "cpu_seconds": user + system,
        "tokens_per_step": summary["tokens_per_second"] / summary["steps_per_second"],
        **{key: summary[key] for key in ("eval/loss", "executables", "jax")},
    }


def cost(count: int) -> dict[str, Any]:
    """Packs generated pairs with lengths like WMT14's for 16 nodes, into rows of 256 tokens."""
    pairs = dataclasses.replace(OUTLINES["wmt14_en_de"], train=count).dataset().train
    parts = data.split("iid", pairs.groups, nodes=16, seed=0)
    seconds = []
    for _ in range(3):
        began = time.process_time()
        Packer(pairs, 256).rows(parts)
        seconds.append(time.process_time() - began)
    tracemalloc.start()
    rows = Packer(pairs, 256).rows(parts)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    tokens = pairs.sources.lengths.sum() + pairs.targets.lengths.sum()
    padding = 1 - tokens / (2 * 256 * sum(map(len, rows.parts)))
    return {"pairs": count, "cpu_seconds": seconds, "peak_bytes": peak, "padding": padding}


def tables() -> dict[str, str]:
    """Returns the README's tables from the results."""
    costs = [
        [
            f"{line['pairs']:,}",
            mean_and_error(line["cpu_seconds"]),
            f"{line['peak_bytes'] / 1e6:.1f}",
            f"{100 * line['padding']:.1f}",
        ]
        for line in read_lines(HERE, COSTS)
    ]
    header = ["pairs", "CPU seconds", "peak MB", "padding, %"]
    return {"packing": _comparison(), "packing_cost": markdown(header, costs)}


def _comparison() -> str:
    lines = read_lines(HERE, RESULTS)

    def values(name: str, key: str) -> np.ndarray:
        return np.array([line[key] for line in lines if line["run"] == name])

    base = values("unpacked", "eval/loss")
    rows = [
        [
            name,
            f"{values(name, 'tokens_per_step').mean():,.0f}",
            mean_and_error(values(name, "eval/loss"), 3),
            "–" if name == "unpacked" else difference(values(name, "eval/loss"), base, 3),
            str(values(name, "executables").max()),
            mean_and_error(values(name, "cpu_seconds"), 0),
        ]
        for name in RUNS
    ]
    header = ["run", "target tokens per step", "test loss", "against unpacked", "programs"]
    return markdown([*header, "CPU seconds"], rows)


def main() -> None:
    lines = read_lines(HERE, RESULTS) if (HERE / RESULTS).exists() else []
    finished = {(line["run"], line["seed"]) for line in lines}
    for seed in SEEDS:
        for name in RUNS:
            if (name, seed) not in finished:
                lines.append(measure(name, seed))
                write_lines(HERE, lines, RESULTS)
    if not (HERE / COSTS).exists():
        write_lines(HERE, map(cost, PAIRS), COSTS)
    report(HERE, tables())


if __name__ == "__main__":
    main()
