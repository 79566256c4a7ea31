"""Reports how many machines a group is worth, from the runs that search.py has recorded.

Run: python -m experiments.worth.run
"""

import dataclasses
import functools
import shlex
from collections.abc import Callable

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from experiments import study
from experiments.worth import search
from experiments.worth.rows import METHODS, OPTIMIZERS, SEEDS, TUNING_SEED, Row, command
from experiments.worth.search import HERE, Run
from experiments.worth.tasks import TASKS

NAMES = {
    "exact": "exact average",
    "gossip": "gossip",
    "sparse": "sparse updates",
    "all-reduce": "all-reduce",
}
MEASURES = ("batches", "FLOPs")
TUNED = 3  # A row with fewer tuning runs is marked.


@functools.cache
def reported() -> dict[Row, list[Run]]:
    """Returns each row's runs of the reported seeds, with the latest flags that have any."""
    runs = [x for x in search.recorded() if x.seed in SEEDS]
    latest = {x.row: x.flags for x in runs}
    order = sorted(latest, key=_table_order)
    own = {row: [x for x in runs if (x.row, x.flags) == (row, latest[row])] for row in order}
    return {row: sorted(each, key=lambda x: x.seed) for row, each in own.items()}


def _table_order(row: Row) -> tuple[object, ...]:
    measure = MEASURES.index(row.counts)
    optimizer = list(OPTIMIZERS).index(row.optimizer)
    method = list(METHODS).index(row.method)
    return row.link, measure, row.machines, optimizer, method, row.wire


@functools.cache
def tuning_runs(row: Row) -> int:
    earlier = study.read_lines(HERE, "earlier_tuning.jsonl")
    count = sum(line["runs"] for line in earlier if Row(**line["row"]) == row)
    return count + sum((x.row, x.seed) == (row, TUNING_SEED) for x in search.recorded())


def time_to(loss: float, curve: dict[float, float]) -> float:
    """Returns the time at which a curve of losses by time has this loss.

    The losses are interpolated in the logarithm of the time. Outside their range, the result is 0
    or infinite.

    >>> [time_to(loss, {1: 3.0, 4: 2.0}) for loss in (2.5, 4.0, 1.0)]
    [2.0, 0.0, inf]
    """
    times = sorted(curve, reverse=True)
    return float(2 ** np.interp(loss, [curve[x] for x in times], np.log2(times), np.inf, -np.inf))


def _single_rows(task: str) -> list[Row]:
    """Returns the single machines that a task's groups are compared with."""
    name = TASKS[task].compared_with or task
    return [x for x in reported() if x.method == "single" and x.task == name]


def single_time(loss: float, task: str, seed: int, measure: str = "batches") -> float:
    """Returns the time in which one machine reaches a loss, on the best of its curves.

    The result is 0 if that is less than the curve's shortest time.
    """
    curves: dict[Row, dict[float, float]] = {}
    for row in _single_rows(task):
        curve = curves.setdefault(dataclasses.replace(row, machines=1), {})
        curve |= {x.times[measure]: x.loss for x in reported()[row] if x.seed == seed}
    best = min(filter(None, curves.values()), key=lambda x: time_to(loss, x) or min(x))
    return time_to(loss, best)


def worth(row: Row, measure: str) -> np.ndarray:
    """Returns a group's worth for each seed."""
    runs = reported()[row]
    return np.array(
        [single_time(x.loss, row.task, x.seed, measure) / x.times[measure] for x in runs]
    )


def _text(values: np.ndarray, digits: int) -> str:
    return study.mean_and_error(values, digits) if len(values) > 1 else f"{values[0]:.{digits}f}"


def _loss_text(row: Row) -> str:
    return _text(np.array([x.loss for x in reported()[row]]), 3)


def _worth_text(row: Row, measure: str) -> str:
    values = worth(row, measure)
    if values.all() and np.isfinite(values).all():
        return _text(values, 1)
    own = reported()[row][0].times[measure]
    times = [reported()[x][0].times[measure] / own for x in _single_rows(row.task)]
    return f"above {max(times):.2g}" if values.all() else f"below {min(times):.2g}"


def _name(row: Row) -> str:
    if row.method == "single":
        return f"one machine, {row.machines}× the time in {row.counts}, {row.optimizer}"
    method = NAMES[row.method] if row.method == "sparse" else f"{NAMES[row.method]} in {row.wire}"
    return f"{row.machines} nodes, {row.link} link, {method}, {row.optimizer}"


def _groups(is_shown: Callable[[Row], bool]) -> str:
    rows = [
        [
            _name(x),
            str(reported()[x][0].flags["local_steps"] or 1),
            str(tuning_runs(x)),
            _loss_text(x),
            *(_worth_text(x, measure) for measure in MEASURES),
        ]
        for x in reported()
        if x.method != "single" and is_shown(x)
    ]
    header = ["group", "H", "tuning runs", "test loss", "worth in batches", "in FLOPs"]
    return study.markdown(header, rows)


def _singles() -> str:
    rows = [
        [task, _name(x).removeprefix("one machine, "), str(tuning_runs(x)), _loss_text(x)]
        for task in ("stdlib", "lora")
        for x in _single_rows(task)
    ]
    return study.markdown(["task", "one machine", "tuning runs", "test loss"], rows)


def tables() -> dict[str, str]:
    return {
        "recipe": _groups(lambda x: x.task == "stdlib" and x.wire == "int2"),
        "gossip": _groups(lambda x: x.task == "stdlib" and x.wire == "int8"),
        "long": _groups(lambda x: x.task == "long"),
        "lora": _groups(lambda x: x.task == "lora"),
        "single": _singles(),
    }


def commands() -> str:
    """Returns the text of commands.sh."""
    lines = ["# The command of each row. Set SEED to 1, 2 or 3. run.py writes this file."]
    for i, row in enumerate(sorted(reported(), key=lambda x: x.task)):
        words = command(row, reported()[row][0].flags)
        own = f"--config.seed=$SEED --workdir=runs/worth/{i}-$SEED"
        lines += ["", f"# {row.task}: {_name(row)}", f"jaxdec {shlex.join(words)} {own}"]
    return "\n".join(lines) + "\n"


def _draw(axes: Axes, rows: list[Row], measure: str) -> None:
    for place, row in enumerate(rows):
        values, color = worth(row, measure), f"C{list(NAMES).index(row.method)}"
        if values.all():
            error = study.standard_error(values) if len(values) > 1 else None
            face = color if tuning_runs(row) >= TUNED else "white"
            look = {"color": color, "markerfacecolor": face, "capsize": 3, "markersize": 5}
            axes.errorbar(values.mean(), place, xerr=error, fmt="o", **look)
    axes.set(xlabel=f"worth in {measure}, in machines", xlim=(0, 11))
    axes.grid(alpha=0.3)


def plot() -> Figure:
    rows = [x for x in reported() if x.task in ("stdlib", "long") and x.nodes == 16]
    rows.sort(key=lambda x: worth(x, "batches").mean())
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    both = figure.subplots(1, len(MEASURES), sharey=True)
    for axes, measure in zip(both, MEASURES, strict=True):
        _draw(axes, rows, measure)
    steps = [reported()[x][0].flags["local_steps"] or 1 for x in rows]
    names = [_name(x).removeprefix("16 nodes, ") for x in rows]
    labels = [f"{name}, H = {every}" for name, every in zip(names, steps, strict=True)]
    both[0].set_yticks(range(len(rows)), labels, fontsize=8)
    figure.suptitle("16 simulated nodes, 220,000 parameters", fontsize=10)
    return figure


def main() -> None:
    study.report(HERE, tables())
    (HERE / "commands.sh").write_text(commands())
    plot().savefig(HERE / "worth.png", dpi=130)


if __name__ == "__main__":
    main()
