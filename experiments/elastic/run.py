"""Kills workers of an elastic run at random times: python -m experiments.elastic.run [SEED ...]."""

import functools
import json
import pathlib
import subprocess
import sys
import tempfile
from typing import Any

import numpy as np

from experiments import study
from experiments.elastic import worker

FOLDER, TRIALS = pathlib.Path(__file__).parent, 20


@functools.cache
def undisturbed(method: str) -> float:
    """Returns the final test loss of five simulated nodes."""
    return worker.fit(method, lift="simulate")["eval/loss"]


def run_trial(seed: int) -> dict[str, Any]:
    """Runs one job in which one or two workers are killed."""
    rng, method = np.random.default_rng(seed), list(worker.METHODS)[seed % 2]
    victims = rng.choice(worker.NODES, 1 + seed // 2 % 2, replace=False).tolist()
    kills = [(i, worker.EVAL_EVERY * int(rng.integers(1, 6)), rng.uniform(0, 0.3)) for i in victims]
    trial = {"seed": seed, "method": method, "kills": kills}
    with tempfile.TemporaryDirectory() as folder:
        launch = ["-m", "jaxdec", "launch", "--engine=host", f"--processes={worker.NODES}"]
        command = [sys.executable, *launch, worker.__file__, json.dumps(trial), folder]
        code = subprocess.run(["timeout", "200", *command], check=False).returncode
        summaries = [json.loads(path.read_text()) for path in pathlib.Path(folder).iterdir()]
    survivors = worker.NODES - len(kills)
    return trial | {
        "finished": code == 0 and [x["nodes"] for x in summaries] == [survivors] * survivors,
        "loss": summaries[0]["eval/loss"] if summaries else None,
        "undisturbed": undisturbed(method),
    }


def tables() -> dict[str, str]:
    """Returns the README's table."""
    lines, rows = study.read_lines(FOLDER), []
    for case in sorted({(x["method"], len(x["kills"])) for x in lines}):
        trials = [x for x in lines if (x["method"], len(x["kills"])) == case]
        changes = [100 * (x["loss"] / x["undisturbed"] - 1) for x in trials if x["finished"]]
        leaders = sum(victim == 0 for x in trials for victim, _, _ in x["kills"])
        spread = f"{min(changes):+.2f} to {max(changes):+.2f} %" if changes else ""
        counts = f"{len(changes)} of {len(trials)}", str(leaders)
        rows.append([*map(str, case), *counts, f"{trials[0]['undisturbed']:.3f}", spread])
    header = ["method", "killed", "finished", "process 0 killed", "undisturbed loss", "change"]
    return {"trials": study.markdown(header, rows)}


def main() -> None:
    """Runs the given trials again, and updates the results and the README."""
    for seed in map(int, sys.argv[1:] or range(TRIALS)):
        old = study.read_lines(FOLDER) if (FOLDER / "results.jsonl").exists() else []
        study.write_lines(FOLDER, [*(x for x in old if x["seed"] != seed), run_trial(seed)])
    study.report(FOLDER, tables())


if __name__ == "__main__":
    main()
