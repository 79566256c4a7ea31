"""Races plain JAX, gossip and the all-reduce in int4 to the same test loss, on a real clock.

Run as root: python -m experiments.race.run   (with Python 3.12, whose library is the corpus)
"""

import json
import pathlib
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from experiments import study
from experiments.slow_links.pacing import UNLIMITED
from experiments.token_cost import run as tokens

HERE = pathlib.Path(__file__).parent
SEEDS = 4, 5, 6  # The study of tokens used none of them.
STEPS = 1030  # Of plain JAX. Gossip then takes about the 1,200 for which that study was tuned.
PLAIN = "plain JAX"
LAYOUTS = {
    PLAIN: tokens.ALL_REDUCE,
    "gossip in bfloat16": tokens.FOUR,
    "gossip in int2": tokens.FOUR_INT2,
    "all-reduce in int4": tokens.FOUR_INT4,
}


def settings(method: str) -> dict[str, Any]:
    """Returns the tuned settings, and the steps that the study of tokens predicts for the loss."""
    results, cell = study.Results(tokens.HERE), tokens.Cell(tokens.BASE, LAYOUTS[method])
    rate, b1 = cell.best
    steps = round(STEPS * tokens.costs(cell, results).mean())
    wire_dtype = tokens.LAYOUTS[cell.layout].get("wire_dtype")
    return {"wire_dtype": wire_dtype, "steps": steps, "rate": rate, "b1": b1}


def measure(methods: dict[str, dict[str, Any]], seeds: Sequence[int]) -> list[dict[str, Any]]:
    """Runs the race on four emulated hosts."""
    cluster = [HERE.parent / "cluster" / "cluster.sh", "4", f"{UNLIMITED}mbit"]
    program = [sys.executable, "-m", "experiments.race.host", json.dumps([methods, seeds])]
    output = subprocess.check_output([*cluster, *program], text=True)
    return [json.loads(x) for x in output.splitlines() if x.startswith('{"method"')]


def _lines(method: str) -> list[dict[str, Any]]:
    return [line for line in study.read_lines(HERE) if line["method"] == method]


def target(seed: int) -> float:
    """Returns the lowest test loss that all methods reach with a seed."""
    return max(min(line["losses"]) for line in study.read_lines(HERE) if line["seed"] == seed)


def seconds_to_target(line: dict[str, Any]) -> float:
    """Interpolates between the two evaluations around the first one that reaches the target."""
    wanted = target(line["seed"])
    first = int(np.argmax(np.array(line["losses"]) <= wanted))
    losses, seconds = (line[x][first - 1 : first + 1][::-1] for x in ("losses", "seconds"))
    return float(np.interp(wanted, losses, seconds))


def tables() -> dict[str, str]:
    """Returns the README's table."""
    plain = np.array([*map(seconds_to_target, _lines(PLAIN))])
    rows = []
    for method in LAYOUTS:
        lines = _lines(method)
        seconds = np.array([*map(seconds_to_target, lines)])
        rows.append(
            [
                method,
                f"{lines[0]['mbit']:.0f}",
                f"{np.mean([x['bytes_per_step'] for x in lines]) / 1e3:.0f}",
                f"{lines[0]['steps']:,}",
                study.mean_and_error([1e3 * x["seconds"][-1] / x["steps"] for x in lines], 1),
                study.mean_and_error([x["losses"][-1] for x in lines], 3),
                study.mean_and_error(seconds, 1),
                "1" if method == PLAIN else study.mean_and_error(seconds / plain),
            ]
        )
    header = ["method", "link, Mbit/s", "kB per host and step", "steps", "ms per step"]
    header += ["final test loss", "seconds to the same loss", "relative to plain JAX"]
    return {"race": study.markdown(header, rows)}


def plot() -> Figure:
    """Draws each run's test loss against the time."""
    figure = Figure(figsize=(7.2, 4.4), layout="constrained")
    axes = figure.add_subplot(xlabel="seconds", ylabel="test loss (nats)", ylim=(1.93, 2.5))
    for method, color in zip(LAYOUTS, ("black", "C0", "C1", "C2"), strict=True):
        for i, line in enumerate(_lines(method)):
            label = None if i else method
            axes.plot(line["seconds"], line["losses"], color=color, linewidth=1, label=label)
    axes.axhline(np.mean([*map(target, SEEDS)]), color="grey", linestyle=":", label="the same loss")
    axes.set_xlim(left=0)
    axes.grid(alpha=0.2)
    axes.legend(frameon=False, fontsize=9)
    figure.suptitle("A race on four emulated CPU hosts with limited links")
    axes.set_title(
        "A GPT of 61,440 parameters, with three seeds. Plain JAX has links of twice the rate.",
        fontsize=9,
    )
    return figure


def main() -> None:
    if not (HERE / "results.jsonl").exists():
        study.write_lines(HERE, measure({name: settings(name) for name in LAYOUTS}, SEEDS))
    study.report(HERE, tables())
    plot().savefig(HERE / "race.png", dpi=130)


if __name__ == "__main__":
    main()
