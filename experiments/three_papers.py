"""Draws the README's figure from the CSV files that `jaxdec compare` wrote for the papers' sweeps.

Run: python -m experiments.three_papers
"""

import collections
import csv
import pathlib
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from matplotlib.figure import Figure

from experiments.study import plot_means

HERE = pathlib.Path(__file__).parent
PICTURE = HERE.parent / "docs" / "pictures" / "three_papers.png"
TARGET = 0.84  # The accuracy to which AD-PSGD and its baselines are timed.
Evaluations = Sequence[Mapping[str, str]]  # The lines of one run.


def _loss(run: Evaluations) -> float:
    return float(run[-1]["eval/loss"])


def _accuracy(run: Evaluations) -> float:
    return 100 * float(run[-1]["eval/accuracy"])


def _seconds(run: Evaluations) -> float:
    return next(float(x["virtual_seconds"]) for x in run if float(x["eval/accuracy"]) >= TARGET)


class Panel(NamedTuple):
    """A score of the reported runs in a file, against one of its columns."""

    title: str
    file: str
    column: str
    score: Callable[[Evaluations], float]
    xlabel: str
    ylabel: str
    colors: Mapping[str, str]  # By the methods that are drawn.
    partition: str | None = None

    def samples(self) -> dict[str, dict[float, np.ndarray]]:
        """Returns the seeds' scores by method, and by the value in the column."""
        runs = collections.defaultdict(list)
        with (HERE / self.file).open(encoding="utf-8") as file:
            for line in csv.DictReader(file):
                if line["reported"] == "True" and line.get("data.partition") == self.partition:
                    runs[line["method"], float(line[self.column]), line["seed"]].append(line)
        found: dict[str, dict[float, np.ndarray]] = collections.defaultdict(dict)
        for (method, x, _), run in runs.items():
            found[method][x] = np.append(found[method].get(x, []), self.score(run))
        return found


_MOMENTUM = Panel(
    "DecentLaM, IID data",
    "large_batch/results.csv",
    "batch_size",
    _accuracy,
    "total batch",
    "test accuracy, %",
    {"PmSGD": "black", "PmSGD + LARS": "C7", "DmSGD": "C0", "DecentLaM": "C3"},
    "iid",
)
PANELS = (
    Panel(
        "Decentralized Adam",
        "accumulated_adam/results.csv",
        "batch_per_node",
        _loss,
        "sequences per node, of 32 in all",
        "test loss",
        {"All-reduce Adam": "black", "Decentralized Adam": "C0", "Accumulated Adam": "C3"},
    ),
    Panel(
        "AD-PSGD",
        "ad_psgd/stragglers.csv",
        "asynchronous.slow_factor",
        _seconds,
        "slowdown of one worker",
        f"virtual seconds to {100 * TARGET:g} %",
        {"All-reduce SGD": "black", "D-PSGD": "C0", "Parameter server": "C7", "AD-PSGD": "C3"},
    ),
    _MOMENTUM,
    _MOMENTUM._replace(title="DecentLaM, non-IID data", partition="dirichlet"),
)


def plot() -> Figure:
    """Draws the panels, with one standard error over the seeds."""
    figure = Figure(figsize=(8.4, 5.6), layout="constrained")
    for axes, panel in zip(figure.subplots(2, 2).flat, PANELS, strict=True):
        samples = panel.samples()
        for method, color in panel.colors.items():
            xs = sorted(samples[method])
            plot_means(axes, xs, [samples[method][x] for x in xs], color=color, label=method)
        axes.set(title=panel.title, xlabel=panel.xlabel, ylabel=panel.ylabel, xscale="log")
        axes.set_yscale("log" if panel.score is _seconds else "linear")
        axes.set_xticks(xs, [f"{x:,g}" for x in xs])
        axes.minorticks_off()
        axes.margins(y=0.25)  # Room for the legend.
        axes.grid(alpha=0.25)
        axes.legend(fontsize="small", frameon=False)
    return figure


if __name__ == "__main__":
    plot().savefig(PICTURE, dpi=130)
