"""Times small runs of jaxdec beside the same runs in plain JAX. It needs idle cores."""

import tempfile
from typing import Any

import numpy as np

from experiments import study
from experiments.cost import timing
from experiments.cost.small_problem import WORKLOADS

SIDES = {"plain": "small_plain", "with_jaxdec": "small_jaxdec"}
REPEATS = 3


def measure(side: str, workload: str, home: str) -> dict[str, Any]:
    """Times a whole process, whose home folder is `home`."""
    printed, seconds, _ = timing.run("-m", f"experiments.cost.{SIDES[side]}", workload, HOME=home)
    return {"side": side, "workload": workload, "seconds": seconds, "accuracy": float(printed)}


def tables() -> dict[str, str]:
    """Returns the README's table."""
    lines = timing.read("small_runs")
    rows = []
    for workload in WORKLOADS:
        found = [[x for x in lines if (x["side"], x["workload"]) == (y, workload)] for y in SIDES]
        plain, ours = (np.array([x["seconds"] for x in side]) for side in found)
        ratios = ours / plain
        rows.append(
            [
                workload,
                f"{np.median(plain):.1f}",
                f"{np.median(ours):.1f}",
                f"{np.median(ratios):.2f} ({ratios.min():.2f} to {ratios.max():.2f})",
                ", ".join(f"{side[0]['accuracy']:.3f}" for side in found),
            ]
        )
    header = ["workload", "plain JAX, s", "jaxdec, s", "ratio (range)", "test accuracies"]
    return {"small_runs": study.markdown(header, rows)}


def main() -> None:
    """Runs the study, and rewrites its results and its table."""
    lines = []
    for _ in range(REPEATS):
        with tempfile.TemporaryDirectory() as home:
            lines += [measure(side, workload, home) for workload in WORKLOADS for side in SIDES]
    timing.write("small_runs", lines)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    main()
