"""Compares predicted step times with an emulated cluster and with published measurements.

Run as root: python -m experiments.runtime_model.run   (about twenty minutes)

Runs the measurements that are missing from results.jsonl and lockstep.jsonl, and updates the
README's tables.
"""

import argparse
import functools
import itertools
import json
import os
import pathlib
import subprocess
import sys
from collections.abc import Iterable

import numpy as np
from matplotlib.figure import Figure

from experiments.runtime_model import cells, lockstep, published
from experiments.runtime_model.cells import METHODS, Cell
from experiments.runtime_model.predictions import predict, profile_of
from experiments.study import Results, markdown, report
from jaxdec.planning.runtime.options import options, traffic_of

HERE = pathlib.Path(__file__).parent
UNMEASURED = "Not measured yet."
CLUSTER = HERE.parent / "cluster" / "cluster.sh"


def on_cluster(hosts: int, module: str, *arguments: str) -> None:
    """Runs a module on emulated hosts."""
    environment = {
        "JAX_PLATFORMS": "cpu",
        "JAX_NUM_CPU_DEVICES": "1",
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        "PYTHONPATH": str(HERE.parents[1]),
    }
    command = [str(CLUSTER), str(hosts), "1gbit", sys.executable, "-m", module, *arguments]
    subprocess.run(command, env=os.environ | environment, check=True)


def measure(only: int | None = None) -> None:
    """Runs the missing measurements, with one mpirun per host count."""
    results = Results(HERE)
    missing = [cell for cell in cells.every() if vars(cell) not in results]
    calibrated = {hosts for hosts in cells.CALIBRATED_ON if (HERE / f"hosts_{hosts}.json").exists()}
    for hosts in sorted({cell.hosts for cell in missing} | {*cells.CALIBRATED_ON} - calibrated):
        if only in (None, hosts):
            ours = json.dumps([vars(cell) for cell in missing if cell.hosts == hosts])
            on_cluster(hosts, "experiments.runtime_model.node", ours)
    for processes in lockstep.missing():
        if only in (None, processes):
            on_cluster(processes, "experiments.runtime_model.lockstep")


@functools.cache
def _results() -> Results:
    return Results(HERE)


def measured(cell: Cell) -> float:
    """Returns the measured mean seconds per step."""
    line = _results().line(vars(cell))
    return float(np.sum([np.mean(line[part]) for part in ("compute", "update", "wait")]))


@functools.cache
def both(cell: Cell) -> tuple[float, float]:
    """Returns the measured and the predicted seconds per step."""
    return measured(cell), predict(cell)


def _milliseconds(cell: Cell) -> str:
    seen, said = both(cell)
    return f"{1e3 * seen:.0f} / {1e3 * said:.0f} ({100 * (said / seen - 1):+.0f} %)"


def _errors(found: list[Cell]) -> np.ndarray:
    pairs = np.array([both(cell) for cell in found])
    return np.abs(pairs[:, 1] / pairs[:, 0] - 1)


def _ranked(found: list[Cell]) -> tuple[int, int]:
    """Returns (correctly ranked, total) for the pairs of cells that differ by more than 10 %."""
    right = total = 0
    for i, one in enumerate(found):
        for other in found[:i]:
            (seen, said), (seen_other, said_other) = both(one), both(other)
            if max(seen, seen_other) > 1.1 * min(seen, seen_other):
                total += 1
                right += (seen > seen_other) == (said > said_other)
    return right, total


def _conditions() -> dict[tuple[int, int, float], list[Cell]]:
    found: dict[tuple[int, int, float], list[Cell]] = {}
    for cell in cells.matrix():
        found.setdefault((cell.hosts, cell.rate, cell.spread), []).append(cell)
    return found


def _summary() -> str:
    rows = []
    for hosts in (4, 8):
        conditions = [row for key, row in _conditions().items() if key[0] == hosts]
        errors = _errors([cell for row in conditions for cell in row])
        right, total = np.sum([_ranked(row) for row in conditions], axis=0)
        shares = [f"{100 * x:.1f} %" for x in (np.median(errors), errors.max())]
        rows.append([str(hosts), str(len(errors)), *shares, f"{right} of {total}"])
    header = ["hosts", "cells", "median error", "worst", "pairs > 10 % apart, ranked correctly"]
    return markdown(header, rows)


def _choice(row: list[Cell]) -> str:
    """Returns the method that the planner prefers in `row`, whose first cell is all-reduce."""
    names = {"all-reduce": "all-reduce"}
    names |= {cell.config().topology.name: cell.method for cell in row[1:]}
    config, profile = row[-1].config(), profile_of(row[-1])
    plan = options(profile, config, traffic_of(config, profile), row[-1].hosts)
    unrounded = [each for each in plan if " in " not in each.name]  # No other format was measured.
    places = [names.get(each.name.split()[0]) for each in unrounded]
    return next(name for name in places if name is not None)


def _held_out() -> str:
    """Returns the table of held-out measurements and the planner's choices."""
    rows = []
    for rate, of_rate in itertools.groupby(cells.held_out(), lambda cell: cell.rate):
        turns = [list(row) for _, row in itertools.groupby(of_rate, lambda cell: cell.turn)]
        chosen = _choice(turns[0])
        for row in turns:
            seconds = {cell.method: measured(cell) for cell in row}
            regret = seconds[chosen] / min(seconds.values()) - 1
            rows.append([str(rate), *map(_milliseconds, row), chosen, f"{100 * regret:.1f} %"])
    methods = [cell.method for cell in cells.held_out()[: len(rows[0]) - 3]]
    return markdown(["Mbit/s", *methods, "the plan's choice", "regret"], rows)


def _factors() -> str:
    rows = []
    for name, (baseline, gossip) in cells.ablation().items():
        (slow, slow_said), (fast, fast_said) = both(baseline), both(gossip)
        # torch DDP overlaps with the backward pass. XLA on CPU returns all gradients at once.
        hiding = predict(baseline, engine="buckets")
        ratios = [f"{x:.2f}" for x in (slow / fast, slow_said / fast_said, hiding / fast_said)]
        rows.append([name, _milliseconds(baseline), _milliseconds(gossip), *ratios])
    header = ["factor", "all-reduce", "pairs", "speed-up, measured", "predicted"]
    header.append("predicted against overlapped all-reduce")
    return markdown(header, rows)


def _crossovers() -> str:
    rows = [
        [str(pair[0].hosts), str(pair[0].rate), name]
        + [_milliseconds(cell) if _are_measured([cell]) else UNMEASURED for cell in pair]
        for name, pair in cells.crossovers().items()
    ]
    return markdown(["hosts", "Mbit/s", "graph", "all-reduce", "gossip"], rows)


def _are_measured(wanted: Iterable[Cell]) -> bool:
    return all(vars(cell) in _results() for cell in wanted)


def tables() -> dict[str, str]:
    """Returns the README's tables. Entries are measured / predicted milliseconds (error)."""
    return {
        "summary": _summary(),
        "held out": _held_out() if _are_measured(cells.held_out()) else UNMEASURED,
        "factors": _factors(),
        "crossovers": _crossovers(),
        "lock step": UNMEASURED if lockstep.missing() else lockstep.table(),
        "published": published.table(),
    }


def plot() -> Figure:
    """Plots predicted against measured step times, and the speed-up from each factor."""
    figure = Figure(figsize=(10, 4.4), layout="constrained")
    left, right = figure.subplots(1, 2)
    for method in METHODS:
        pairs = np.array([both(cell) for cell in cells.matrix() if cell.method == method])
        left.plot(*pairs.T, "o", markersize=4, label=method)
    ends = np.array(left.get_xlim())
    left.plot(ends, ends, color="black", linewidth=0.8)
    left.fill_between(ends, 0.9 * ends, 1.1 * ends, color="black", alpha=0.08, label="± 10 %")
    left.set_xlabel("seconds per step, measured")
    left.set_ylabel("predicted")
    left.legend(frameon=False, fontsize=8)
    names = list(cells.FACTORS)
    ratios = []
    for baseline, gossip in cells.ablation().values():
        (slow, slow_said), (fast, fast_said) = both(baseline), both(gossip)
        ratios.append((slow / fast, slow_said / fast_said))
    places = np.arange(len(names))
    for offset, label, values in zip(
        (-0.2, 0.2), ("measured", "predicted"), np.array(ratios).T, strict=True
    ):
        right.barh(places + offset, values, 0.38, label=label)
    right.axvline(1.0, color="black", linewidth=0.8)
    right.set_yticks(places, names)
    right.invert_yaxis()
    right.set_xlabel("speed-up of pairwise gossip over all-reduce")
    right.legend(frameon=False, fontsize=8)
    return figure


def main() -> None:
    """Runs the missing measurements and updates the README."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", type=int, help="measure only this host count; skip the README")
    args = parser.parse_args()
    measure(args.hosts)
    if args.hosts is None:
        report(HERE, tables())
        plot().savefig(HERE / "seconds.png", dpi=130)


if __name__ == "__main__":
    main()
