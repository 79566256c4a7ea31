"""Measures how many more tokens than an exact all-reduce other methods need for the same loss.

Run: jaxdec data prepare stdlib && python -m experiments.token_cost.run
     Use Python 3.12.1 for both, because its library is the corpus.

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
from experiments.study import Results, difference, markdown, mean_and_error, read_lines, report
from jaxdec.studies import rows

HERE = pathlib.Path(__file__).parent
RATES = (0.001, 0.0016, 0.0025, 0.004, 0.0063, 0.01, 0.016, 0.025, 0.04, 0.063, 0.1)
BETAS = (0.0, 0.3, 0.6, 0.8, 0.9, 0.95, 0.975, 0.99)
DECAYS = (0.0, 0.01, 0.03, 0.1, 0.3, 1.0)
GRIDS = {"algorithm.b1": ("β₁", BETAS), "algorithm.weight_decay": ("weight decay", DECAYS)}
TUNING_SEED, SEEDS = 0, (1, 2, 3)
Setting = tuple[float, float]  # The learning rate, and the value of a field of `GRIDS`.

ALL_REDUCE = "all-reduce"
PAPER = "the paper's 16 nodes, accumulated Adam"
FOUR = "4 hosts, one peer, bfloat16"
SIXTEEN = "16 hosts, one peer, bfloat16"
FOUR_INT2 = "4 hosts, one peer, int2"
FOUR_INT4, SIXTEEN_INT4 = "4 hosts, all-reduce in int4", "16 hosts, all-reduce in int4"
_PAPER = {"nodes": 16, "topology.name": "alternating_exponential_ring", "topology.local": 4}
LAYOUTS: dict[str, dict[str, Any]] = {
    # One node with the whole batch computes the same gradient as an all-reduce of many.
    ALL_REDUCE: ALLREDUCE_ADAM | {"nodes": 1},
    PAPER: _PAPER | {"algorithm.name": "accumulated_adamw", "algorithm.window": 8},
    FOUR: {"nodes": 4, "wire_dtype": "bfloat16"},
    SIXTEEN: {"nodes": 16, "wire_dtype": "bfloat16"},
    FOUR_INT2: {"nodes": 4, "wire_dtype": "int2"},
    FOUR_INT4: ALLREDUCE_ADAM | {"nodes": 4, "wire_dtype": "int4"},
    SIXTEEN_INT4: ALLREDUCE_ADAM | {"nodes": 16, "wire_dtype": "int4"},
}
DELAYED = "delayed all-reduce in int4"
UNCHANGED, RULE, MOMENTUM = "unchanged settings", "the rule", "the rule and momentum"
OPTIONS: dict[str, dict[str, Any]] = {
    UNCHANGED: {},
    RULE: {"algorithm.scale_to_nodes": True},
    MOMENTUM: {"algorithm.scale_to_nodes": True, "gossip_momentum": 0.95},
}


def untuned(nodes: int, options: str) -> str:
    """Names gossip in int2 that is given all-reduce's settings."""
    return f"{nodes} nodes, {options}"


LAYOUTS |= {
    untuned(nodes, name): {"nodes": nodes, "wire_dtype": "int2"} | fields
    for nodes in (4, 16, 64)
    for name, fields in OPTIONS.items()
}


def delayed(nodes: int) -> str:
    """Names the delayed all-reduce in int4."""
    return f"{nodes} nodes, {DELAYED}"


LAYOUTS |= {
    delayed(nodes): ALLREDUCE_ADAM
    | {"nodes": nodes, "wire_dtype": "int4", "algorithm.delayed": True}
    for nodes in (4, 16, 64)
}
MUON_GOSSIP = "16 nodes, gossip in int2 with momentum"
MUON_LAYOUTS: dict[str, dict[str, Any]] = {
    ALL_REDUCE: {"algorithm.name": "muon_adamw", "nodes": 1},
    MUON_GOSSIP: {"algorithm.name": "gossip_muon", "nodes": 16, "wire_dtype": "int2"},
    delayed(16): {"algorithm.name": "delayed_muon", "nodes": 16, "wire_dtype": "int4"},
}
# Other layouts that are not tuned have all-reduce's setting.
TUNED_AS = {FOUR_INT2: FOUR}

BASELINE = "all-reduce in bfloat16"
SHOWN = 10, 25, 100, 400  # Gbit/s per host.
# The hosts, and the rows of the study of overlap for the baseline and for few bits.
CLUSTERS = {
    "GPT-2 small, 4 × 4 A100s": (4, "`gpt2_small`", "`gpt2_small:fast`"),
    "Llama 1.1B, 4 × 8 H100s": (4, "`llama:1b`", "`llama:1b`"),
    "Llama 1.1B, 16 × 8 H100s": (16, "`llama:1b`, 16 hosts, int2", "`llama:1b`, 16 hosts"),
}


class Scale(NamedTuple):
    """A model and a length of training, and the layouts that are compared on them."""

    fields: dict[str, Any]
    steps: int
    tunes: str  # The field that is tuned beside the learning rate.
    tuned: dict[str, Setting]  # The settings that each tuned layout has chosen. See the README.
    others: list[str]  # The layouts that are not tuned.
    shorter: tuple[float, ...] = (0.7, 0.5)  # The further lengths of all-reduce.
    seeds: tuple[int, ...] = SEEDS
    config: str = "gpt.py"
    was_searched: bool = True  # Otherwise `tuned` was taken from another scale.
    layouts: dict[str, dict[str, Any]] = LAYOUTS
    folder: pathlib.Path = HERE  # The runs of one folder are from the same machine.


MAIN = "248,064 parameters, 4,800 steps"
SHORT = "61,440 parameters, 1,200 steps"
LARGE_BATCHES = "61,440 parameters, 600 steps of 512 rows"
BUILT_IN = "the built-in GPT, 5,000 steps"
BASE = "61,440 parameters, 20 tokens each"
SCALES = {
    MAIN: Scale(
        {"model.width": 136, "algorithm.b1": 0.9},
        4800,
        "algorithm.weight_decay",
        {ALL_REDUCE: (0.004, 0.03)},
        [untuned(nodes, x) for nodes in (4, 16) for x in OPTIONS],
    ),
    SHORT: Scale(
        {"model.width": 64, "algorithm.b1": 0.9},
        1200,
        "algorithm.weight_decay",
        {ALL_REDUCE: (0.01, 0.01)},
        [untuned(4, MOMENTUM), untuned(16, MOMENTUM), *(untuned(64, x) for x in OPTIONS)],
        (0.7, 0.5, 0.25),
        SEEDS[:1],
    ),
    LARGE_BATCHES: Scale(
        {"model.width": 64, "algorithm.b1": 0.9, "batch_size": 512},
        600,
        "algorithm.weight_decay",
        {ALL_REDUCE: (0.016, 0.3)},
        [untuned(16, x) for x in OPTIONS],
        seeds=SEEDS[:1],
    ),
    BUILT_IN: Scale(
        {"model.layers": 4, "model.width": 64, "algorithm.b1": 0.9},
        5000,
        "algorithm.weight_decay",
        {ALL_REDUCE: (0.004, 0.03)},
        [untuned(16, MOMENTUM)],
        (0.6,),
        SEEDS[:1],
        config="built_in.py",
        was_searched=False,
    ),
    BASE: Scale(
        {"model.width": 64},
        1200,
        "algorithm.b1",
        {ALL_REDUCE: (0.01, 0.8), PAPER: (0.01, 0.6), FOUR: (0.016, 0.8), SIXTEEN: (0.016, 0.9)},
        [FOUR_INT2, FOUR_INT4, SIXTEEN_INT4],
        (0.7, 0.5, 0.35),
    ),
    "61,440 parameters, 80 tokens each": Scale(
        {"model.width": 64},
        4800,
        "algorithm.b1",
        {ALL_REDUCE: (0.0063, 0.8), FOUR: (0.01, 0.9)},
        [],
    ),
}


def with_delay(title: str) -> str:
    """Names the scale that repeats another's all-reduce beside the delayed one."""
    return f"{title}, with a delay"


SCALES |= {
    with_delay(title): SCALES[title]._replace(
        tuned={ALL_REDUCE: tuned},
        others=list(map(delayed, nodes)),
        shorter=SCALES[title].shorter[:1],
        was_searched=False,
        folder=HERE / "delayed",
    )
    for title, tuned, nodes in (
        (MAIN, (0.004, 0.03), (4, 16)),
        (SHORT, (0.01, 0.01), (4, 16, 64)),
        (LARGE_BATCHES, (0.016, 0.3), (16,)),
        (BUILT_IN, (0.004, 0.03), (16,)),
    )
}
MUON = "61,440 parameters, 1,200 steps of Muon"
SCALES[MUON] = SCALES[SHORT]._replace(
    tuned={ALL_REDUCE: (0.01, 0.1)},
    others=[MUON_GOSSIP, delayed(16)],
    shorter=(0.7, 0.5),
    config="muon.py",
    layouts=MUON_LAYOUTS,
    folder=HERE / "delayed",
)


class Cell(NamedTuple):
    """A layout at a scale, trained for the fraction `length` of the scale's steps."""

    scale: str
    layout: str
    length: float = 1.0

    @property
    def is_tuned(self) -> bool:
        scale = SCALES[self.scale]
        return scale.was_searched and self.length == 1 and self.layout in scale.tuned

    @property
    def grid(self) -> tuple[float, ...]:
        return GRIDS[SCALES[self.scale].tunes][1]

    def at(self, setting: Setting, seed: int) -> dict[str, Any]:
        """Returns the config overrides of one run."""
        scale = SCALES[self.scale]
        size = scale.fields | {"steps": round(self.length * scale.steps)}
        tuned = dict(zip(("algorithm.learning_rate", scale.tunes), setting, strict=True))
        return scale.layouts[self.layout] | size | tuned | {"seed": seed}

    def tried(self, results: Results) -> int:
        """Returns how many settings were compared on the tuning seed."""
        return sum(self.at((rate, x), TUNING_SEED) in results for rate in RATES for x in self.grid)

    @property
    def best(self) -> Setting:
        """The chosen setting. Shorter runs have that of the full length."""
        layout = self.layout if self.is_tuned else TUNED_AS.get(self.layout, ALL_REDUCE)
        return SCALES[self.scale].tuned[layout]

    def reported(self) -> list[dict[str, Any]]:
        seeds = SEEDS[:1] if self.layout.endswith(UNCHANGED) else SCALES[self.scale].seeds
        return [self.at(self.best, seed) for seed in seeds]

    def losses(self, results: Results) -> np.ndarray:
        return np.array([results.line(run)["eval/loss"] for run in self.reported()])


def cells(scale: str) -> list[Cell]:
    shorter = [Cell(scale, ALL_REDUCE, length) for length in SCALES[scale].shorter]
    first, *others = (Cell(scale, layout) for layout in SCALES[scale].tuned)
    return [first, *shorter, *others, *(Cell(scale, x) for x in SCALES[scale].others)]


def train(runs: list[dict[str, Any]], scale: Scale) -> None:
    """Trains the missing runs, and moves the row of each to results.jsonl when it has finished."""
    results, folder = Results(scale.folder), scale.folder / "unfinished"
    for run in (each for each in runs if each not in results):
        flags = f"--config={HERE / scale.config}", f"--workdir={folder}", "--together=1"
        variables = os.environ | {"TOKEN_COST_RUNS": json.dumps([run])}
        subprocess.run([sys.executable, "-m", "jaxdec", "sweep", *flags], env=variables, check=True)
        kept = "key", "overrides", "eval/loss", "consensus_distance", "bytes_sent_per_node"
        new = [{name: row[name] for name in kept} for row in rows.read(folder).values()]
        rows.write(scale.folder, [*rows.read(scale.folder).values(), *new])
        shutil.rmtree(folder)


def costs(cell: Cell, results: Results) -> np.ndarray:
    """Returns for each seed the cell's tokens, over those of all-reduce with the same loss.

    The logarithm of all-reduce's length is interpolated linearly between its losses.
    """
    lengths = (1.0, *SCALES[cell.scale].shorter)
    curves = np.array([Cell(cell.scale, ALL_REDUCE, x).losses(results) for x in lengths]).T
    pairs = zip(curves, cell.losses(results), strict=False)
    return np.exp([-make_interp_spline(curve, np.log(lengths), k=1)(loss) for curve, loss in pairs])


def _summary(values: np.ndarray, digits: int) -> str:
    return mean_and_error(values, 3) if len(values) > 1 else f"{values[0]:.{digits}f}"


def _row(cell: Cell, results: Results) -> list[str]:
    loss = _summary(cell.losses(results), 3)
    if cell.length < 1:
        return [f"{cell.layout}, {cell.length} of the tokens", loss, "", ""]
    cost = "1" if cell.layout == ALL_REDUCE else _summary(costs(cell, results), 2)
    if costs(cell, results).max() > 1 / min(SCALES[cell.scale].shorter):
        cost += " (extrapolated)"
    if not cell.is_tuned:
        return [cell.layout, loss, cost, ""]
    rate, other = cell.best
    edge = "" if rate in RATES[1:-1] and other in cell.grid[1:-1] else ", at the edge of the grid"
    return [cell.layout, loss, cost, f"{rate}, {other} (best of {cell.tried(results)}{edge})"]


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    found = {}
    for title, scale in SCALES.items():
        results = Results(scale.folder)
        header = [title, "test loss", "cost in tokens", f"rate, {GRIDS[scale.tunes][0]}"]
        found[title] = markdown(header, [_row(cell, results) for cell in cells(title)])
    gains, results = [], Results(HERE)
    for nodes in (4, 16):
        both, alone = (Cell(MAIN, untuned(nodes, x)).losses(results) for x in (MOMENTUM, RULE))
        gains.append([str(nodes), difference(both, alone, 4)])
    found["momentum"] = markdown(["nodes", "test loss with momentum, minus that without"], gains)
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
    hosts, baseline, recipe = CLUSTERS[title]
    with_a_delay = Cell(with_delay(MAIN), delayed(hosts))
    times = {}
    for name, row, cell in (
        (BASELINE, (baseline, "all-reduce"), Cell(BASE, ALL_REDUCE)),
        ("gossip in int2", (f"{recipe}, int2", "gossip"), Cell(MAIN, untuned(hosts, MOMENTUM))),
        (DELAYED, (f"{recipe}, {DELAYED}", "gossip"), with_a_delay),
    ):
        cost = costs(cell, Results(SCALES[cell.scale].folder)).mean()
        times[name] = {int(gbits): cost * seconds for gbits, seconds in steps[row].items()}
    return times


def plot() -> Figure:
    """Draws the predicted time to the same loss against the link rate."""
    figure = Figure(figsize=(11, 4.2), layout="constrained")
    panels = figure.subplots(1, 3, sharey=True, subplot_kw={"xscale": "log", "yscale": "log"})
    for axes, title in zip(panels, CLUSTERS, strict=True):
        times = predicted(title)
        fastest = min(times[BASELINE].values())
        for (name, x), color in zip(times.items(), ("black", "C1", "C2"), strict=True):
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
        "XLA's schedules at 45 % of the GPUs' peak × tokens measured on GPTs of up to 248,064 "
        "parameters. Nothing ran on a GPU.",
        fontsize=9,
    )
    return figure


def measure(title: str) -> None:
    """Trains what is missing at a scale."""
    train([run for cell in cells(title) for run in cell.reported()], SCALES[title])


def main() -> None:
    for title in SCALES:
        measure(title)
    report(HERE, tables())
    plot().savefig(HERE / "time.png", dpi=130)


if __name__ == "__main__":
    main()
