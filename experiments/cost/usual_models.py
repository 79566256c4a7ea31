"""Times the usual models of decentralized learning in `fit` and in a sweep, beside PyTorch.

Run: python -m experiments.cost.usual_models PYTHON_WITH_TORCH   (about 20 minutes)
"""

import os
import sys
import tempfile
from typing import Any

import numpy as np

from experiments import study
from experiments.cost import timing
from experiments.cost.usual_problems import PROBLEMS

REPEATS = 3


def measure(name: str, torch_python: str) -> dict[str, Any]:
    """Returns the CPU seconds of both sides. A sweep finds the programs that `fit` has compiled."""
    theirs = timing.measured("usual_torch", name, python=[torch_python])
    sweep = "-m", "experiments.cost.usual_torch", name, "sweep"
    theirs["sweep"] = timing.run(*sweep, python=[torch_python]).cpu_seconds
    with tempfile.TemporaryDirectory() as home:
        variables = {"HOME": home, "XDG_CACHE_HOME": home}
        ours = timing.measured("usual_jaxdec", name, **variables)
        config = f"--config={timing.FOLDER / 'usual_jaxdec.py'}:{name}"
        sweep = "-m", "jaxdec", "sweep", config, f"--workdir={home}/sweep"
        ours["sweep"] = timing.run(*sweep, **variables).cpu_seconds
    return {"model": name, "jaxdec": ours, "torch": theirs}


def tables() -> dict[str, str]:
    """Returns the README's table."""

    def cell(name: str, field: str, unit: float) -> str:
        lines = [x for x in timing.read("usual_models") if x["model"] == name]
        ours, theirs = (np.array([x[side][field] for x in lines]) for side in ("jaxdec", "torch"))
        ratios = ours / theirs
        times = f"{unit * np.median(ours):,.1f} / {unit * np.median(theirs):,.1f}"
        return f"{times} = {np.median(ratios):.2f} ({ratios.min():.2f} to {ratios.max():.2f})"

    units = {"step": 1e3, "start": 1, "sweep": 1}
    rows = [
        [x.title, f"{x.nodes:,} × {x.rows}", *(cell(name, *unit) for unit in units.items())]
        for name, x in PROBLEMS.items()
    ]
    header = ["model", "nodes × examples", "step, ms", "start-up, s", "short sweep, s"]
    return {"usual_models": study.markdown(header, rows)}


def main(torch_python: str) -> None:
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    lines = [measure(name, torch_python) for _ in range(REPEATS) for name in PROBLEMS]
    timing.write("usual_models", lines)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    main(sys.argv[1])
