"""Measures how many more tokens than all-reduce gossip needs for the same loss.

Run: python -m experiments.token_cost.run   (with Python 3.12, whose standard library is the corpus)

Every run is trained by `jaxdec sweep`. Finished runs are in results.jsonl, and are skipped.
"""

import json
import os
import pathlib
import shutil
import subprocess
import sys
from typing import Any, NamedTuple

import numpy as np
from matplotlib.figure import Figure
from scipy.interpolate import make_interp_spline

from configs.default import ALLREDUCE_ADAM
from experiments.study import Results, markdown, mean_and_error, read_lines, report
from jaxdec.tools.compare import rows

HERE = pathlib.Path(__file__).parent
RATES = (0.001, 0.0016, 0.0025, 0.004, 0.0063, 0.01, 0.016, 0.025, 0.04, 0.063, 0.1)
BETAS = (0.0, 0.3, 0.6, 0.8, 0.9, 0.95, 0.975, 0.99)
TUNING_SEED, SEEDS = 0, (1, 2, 3)
Setting = tuple[float, float]  # The learning rate and β₁.

ALL_REDUCE = "all-reduce"
PAPER = "the paper's 16 nodes, accumulated Adam"
PLAIN_PAPER = "the paper's 16 nodes, Adam"
FOUR = "4 hosts, one peer, bfloat16"
SIXTEEN = "16 hosts, one peer, bfloat16"
FOUR_INT2, SIXTEEN_INT2 = "4 hosts, one peer, int2", "16 hosts, one peer, int2"
FOUR_INT4, SIXTEEN_INT4 = "4 hosts, all-reduce in int4", "16 hosts, all-reduce in int4"
_PAPER = {"nodes": 16, "topology.name": "alternating_exponential_ring", "topology.local": 4}
LAYOUTS: dict[str, dict[str, Any]] = {
    # One node with the whole batch computes the same gradient as an all-reduce of many.
    ALL_REDUCE: ALLREDUCE_ADAM | {"nodes": 1},
    PAPER: _PAPER | {"algorithm.name": "accumulated_adamw", "algorithm.window": 8},
    PLAIN_PAPER: _PAPER,
    FOUR: {"nodes": 4, "wire_dtype": "bfloat16"},
    SIXTEEN: {"nodes": 16, "wire_dtype": "bfloat16"},
    FOUR_INT2: {"nodes": 4, "wire_dtype": "int2"},
    SIXTEEN_INT2: {"nodes": 16, "wire_dtype": "int2"},
    FOUR_INT4: ALLREDUCE_ADAM | {"nodes": 4, "wire_dtype": "int4"},
    SIXTEEN_INT4: ALLREDUCE_ADAM | {"nodes": 16, "wire_dtype": "int4"},
}
# The layouts in few bits are not tuned. Each has the setting of its version with more bits.
TUNED_AS = {FOUR_INT2: FOUR, SIXTEEN_INT2: SIXTEEN, FOUR_INT4: ALL_REDUCE, SIXTEEN_INT4: ALL_REDUCE}

BASELINE = "all-reduce in bfloat16"
SHOWN = 10, 25, 100, 400  # Gbit/s per host.
# The rows of the study of overlap for the baseline, for few bits, and for gossip in bfloat16.
CLUSTERS = {
    "GPT-2 small, 4 × 4 A100s": ("`gpt2_small`", "`gpt2_small:fast`", "`gpt2_small:fast`"),
    "Llama 1.1B, 4 × 8 H100s": ("`llama:1b`", "`llama:1b`", "`llama:1b`, bfloat16"),
}


class Scale(NamedTuple):
    """A model's width, a run's steps, and the setting at which each layout's search starts."""

    width: int
    steps: int
    starts: dict[str, Setting]
    shorter: tuple[float, ...] = (0.7, 0.5)  # The further lengths of all-reduce.
    tunes_b1: bool = True


BASE = "61,440 parameters, 20 tokens each"
SCALES = {
    BASE: Scale(
        64,
        1200,
        {ALL_REDUCE: (0.01, 0.8)}
        | dict.fromkeys((PAPER, PLAIN_PAPER, FOUR, SIXTEEN), (0.016, 0.8)),
        (0.7, 0.5, 0.35),
    ),
    "61,440 parameters, 80 tokens each": Scale(
        64, 4800, {ALL_REDUCE: (0.0063, 0.8), FOUR: (0.01, 0.9)}
    ),
    "248,064 parameters, 20 tokens each": Scale(
        136, 4800, {ALL_REDUCE: (0.004, 0.8), FOUR: (0.0063, 0.9)}, tunes_b1=False
    ),
}


class Cell(NamedTuple):
    """A layout at a scale, trained for the fraction `length` of the scale's steps."""

    scale: str
    layout: str
    length: float = 1.0

    def at(self, setting: Setting, seed: int) -> dict[str, Any]:
        """Returns the config overrides of one run."""
        scale = SCALES[self.scale]
        size = {"model.width": scale.width, "steps": round(self.length * scale.steps)}
        tuned = dict(zip(("algorithm.learning_rate", "algorithm.b1"), setting, strict=True))
        return LAYOUTS[self.layout] | size | tuned | {"seed": seed}

    def tried(self, results: Results) -> dict[Setting, float]:
        """Returns the loss of each setting on the tuning seed."""
        runs = {(rate, b1): self.at((rate, b1), TUNING_SEED) for rate in RATES for b1 in BETAS}
        return {x: results.line(run)["eval/loss"] for x, run in runs.items() if run in results}

    def best(self, results: Results) -> Setting:
        """Returns the best setting so far. Shorter runs have that of the full length."""
        layout = TUNED_AS.get(self.layout, self.layout)
        tried = Cell(self.scale, layout).tried(results)
        return min(tried, key=tried.__getitem__, default=SCALES[self.scale].starts[layout])

    def to_try(self, results: Results) -> list[dict[str, Any]]:
        """Returns the next runs of a search that ends when no neighbour in the grid is better."""
        rate, b1 = self.best(results)
        betas = _near(BETAS, b1) if SCALES[self.scale].tunes_b1 else ()
        for line in [(x, b1) for x in _near(RATES, rate)], [(rate, x) for x in betas]:
            if missing := [x for x in line if x not in self.tried(results)]:
                return [self.at(x, TUNING_SEED) for x in missing]
        return []

    def reported(self, results: Results) -> list[dict[str, Any]]:
        return [self.at(self.best(results), seed) for seed in SEEDS]

    def losses(self, results: Results) -> np.ndarray:
        return np.array([results.line(run)["eval/loss"] for run in self.reported(results)])


def _near(grid: tuple[float, ...], value: float) -> tuple[float, ...]:
    index = grid.index(value)
    return grid[max(0, index - 1) : index + 2]


def cells(scale: str) -> list[Cell]:
    shorter = [Cell(scale, ALL_REDUCE, length) for length in SCALES[scale].shorter]
    first, *others = (Cell(scale, layout) for layout in SCALES[scale].starts)
    has_sixteen = SIXTEEN in SCALES[scale].starts
    rounded = [Cell(scale, x) for x in TUNED_AS if has_sixteen or LAYOUTS[x]["nodes"] == 4]
    return [first, *shorter, *others, *rounded]


def train(runs: list[dict[str, Any]]) -> None:
    """Trains the missing runs, and moves their rows to results.jsonl."""
    results, folder = Results(HERE), HERE / "unfinished"
    if missing := [run for run in runs if run not in results]:
        flags = f"--config={HERE / 'gpt.py'}", f"--workdir={folder}", "--together=1"
        variables = os.environ | {"TOKEN_COST_RUNS": json.dumps(missing)}
        subprocess.run([sys.executable, "-m", "jaxdec", "sweep", *flags], env=variables, check=True)
        kept = "key", "overrides", "eval/loss", "consensus_distance", "bytes_sent_per_node"
        new = [{name: row[name] for name in kept} for row in rows.read(folder).values()]
        rows.write(HERE, [*rows.read(HERE).values(), *new])
        shutil.rmtree(folder)


def costs(cell: Cell, results: Results) -> np.ndarray:
    """Returns for each seed the cell's tokens, over those of all-reduce with the same loss.

    The logarithm of all-reduce's length is interpolated linearly between its losses.
    """
    lengths = (1.0, *SCALES[cell.scale].shorter)
    curves = np.array([Cell(cell.scale, ALL_REDUCE, x).losses(results) for x in lengths]).T
    pairs = zip(curves, cell.losses(results), strict=True)
    return np.exp([-make_interp_spline(curve, np.log(lengths), k=1)(loss) for curve, loss in pairs])


def tables() -> dict[str, str]:
    """Returns the README's table for each scale."""
    results = Results(HERE)

    def row(cell: Cell) -> list[str]:
        loss = mean_and_error(cell.losses(results), 3)
        if cell.length < 1:
            return [f"{cell.layout}, {cell.length} of the tokens", loss, "", "", ""]
        cost = "1" if cell.layout == ALL_REDUCE else mean_and_error(costs(cell, results), 3)
        rate, b1 = cell.best(results)
        edge = "" if rate in RATES[1:-1] and b1 in BETAS[1:-1] else " (edge of the grid)"
        tried = "reused" if cell.layout in TUNED_AS else str(len(cell.tried(results)))
        return [cell.layout, loss, cost, f"{rate}, {b1}{edge}", tried]

    header = ["test loss", "cost in tokens", "rate, β₁", "settings tried"]
    found = {scale: markdown([scale, *header], list(map(row, cells(scale)))) for scale in SCALES}
    speedups = []
    for title in CLUSTERS:
        times = predicted(title)
        for name in list(times)[1:]:
            ratios = (times[BASELINE][x] / times[name][x] for x in SHOWN)
            speedups.append([title, name, *(f"{x:.1f}" for x in ratios)])
    return found | {
        "speed-ups": markdown(["", "method", *map("{} Gbit/s".format, SHOWN)], speedups)
    }


def predicted(title: str) -> dict[str, dict[int, float]]:
    """Returns each method's predicted step, times its cost in tokens, by the Gbit/s per host."""
    audits = read_lines(HERE.parent / "overlap")
    steps = {(x["model"], x["method"]): x["step_s"] for x in audits}
    baseline, recipe, in_bfloat16 = CLUSTERS[title]
    times = {}
    for name, row, layout in (
        (BASELINE, (baseline, "all-reduce"), ALL_REDUCE),
        ("gossip in bfloat16", (in_bfloat16, "gossip"), FOUR),
        ("gossip in int2", (f"{recipe}, int2", "gossip"), FOUR_INT2),
        ("all-reduce in int4", (f"{recipe}, all-reduce in int4", "gossip"), FOUR_INT4),
    ):
        cost = costs(Cell(BASE, layout), Results(HERE)).mean()
        times[name] = {int(gbits): cost * seconds for gbits, seconds in steps[row].items()}
    return times


def plot() -> Figure:
    """Draws the predicted time to the same loss against the link rate."""
    figure = Figure(figsize=(9, 4.2), layout="constrained")
    panels = figure.subplots(1, 2, sharey=True, subplot_kw={"xscale": "log", "yscale": "log"})
    for axes, title in zip(panels, CLUSTERS, strict=True):
        times = predicted(title)
        fastest = min(times[BASELINE].values())
        for (name, x), color in zip(times.items(), ("black", "C0", "C1", "C2"), strict=True):
            axes.plot(list(x), np.array(list(x.values())) / fastest, color=color, label=name)
        axes.minorticks_off()
        axes.set_xticks(ticks := [5, 10, 25, 50, 100, 200, 400, 800], map(str, ticks))
        axes.set_yticks(ticks := [1, 1.2, 1.5, 2, 3, 5], map(str, ticks))
        axes.set(xlim=(5, 800), ylim=(0.95, 6), xlabel="link rate per host (Gbit/s)")
        axes.set_title(title, fontsize=10)
        axes.grid(alpha=0.2)
    panels[0].set_ylabel("time, relative to all-reduce at 3,200 Gbit/s")
    panels[0].legend(frameon=False, fontsize=9)
    figure.suptitle("Predicted time to the same loss (lower is better)")
    figure.supxlabel(
        "XLA's schedules at 45 % of the GPUs' peak × tokens measured on a GPT of 61,440 "
        "parameters. Nothing ran on a GPU.",
        fontsize=9,
    )
    return figure


def main() -> None:
    for scale in SCALES:
        tuned = [cell for cell in cells(scale) if cell.length == 1 and cell.layout not in TUNED_AS]
        while runs := [run for cell in tuned for run in cell.to_try(Results(HERE))]:
            train(runs)
        train([run for cell in cells(scale) for run in cell.reported(Results(HERE))])
    report(HERE, tables())
    plot().savefig(HERE / "time.png", dpi=130)


if __name__ == "__main__":
    main()
