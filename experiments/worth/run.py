"""Reports how many machines a group is worth, from the runs that search.py has recorded.

Run: python -m experiments.worth.run
"""

import functools
from dataclasses import replace

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from experiments import study
from experiments.worth import search
from experiments.worth.search import HERE, SEEDS, TUNING_SEED
from experiments.worth.setting import GROUPS, Cell, Setting

METHODS = {
    "exact": "exact average",
    "gossip": "gossip",
    "sparse": "sparse updates",
    "all-reduce": "all-reduce",
}
OPTIMIZERS = {"muon_adamw": "Muon", "decentralized_adamw": "AdamW"}


@functools.cache
def reported() -> dict[Cell, tuple[Setting, np.ndarray]]:
    """Returns each cell's latest setting that ran with the reported seeds, and their losses."""
    found = {}
    for cell in search.recorded_cells():
        runs = [search.losses(cell, seed) for seed in SEEDS]
        if cell.task == "lora":  # It has only one seed.
            found[cell] = search.best(cell), np.array([min(search.losses(cell, 0).values())])
        elif runs[0]:
            setting = list(runs[0])[-1]
            found[cell] = setting, np.array([each[setting] for each in runs if setting in each])
    return found


def worth(losses: np.ndarray, singles: dict[int, np.ndarray]) -> np.ndarray:
    """Returns for each seed the multiple of the time in which one machine reaches this loss.

    One machine's losses, `singles`, are interpolated in the logarithm of its time. Outside their
    range, the result is 0 or infinite.

    >>> worth(np.array([2.5, 4.0]), {1: np.array([3.0, 3.0]), 4: np.array([2.0, 2.0])}).tolist()
    [2.0, 0.0]
    """
    times = sorted((k for k in singles if len(singles[k]) >= len(losses)), reverse=True)
    curves = zip(losses, np.transpose([singles[k][: len(losses)] for k in times]), strict=True)
    return 2 ** np.array([np.interp(x, y, np.log2(times), np.inf, -np.inf) for x, y in curves])


def _cells(task: str) -> list[Cell]:
    """Returns the single machines and the equal groups of a task, in the order of its table."""
    cells = (x for x in reported() if x.task == task and not x.group)
    return sorted(cells, key=lambda x: (x.link, x.machines, ["single", *METHODS].index(x.method)))


def singles_of(task: str) -> dict[int, np.ndarray]:
    """Returns the losses of one machine with its better optimizer, by its multiple of the time."""
    runs = [(x.machines, reported()[x][1]) for x in _cells(task) if x.method == "single"]
    return dict(sorted(runs, key=lambda run: -run[1].mean()))


def _text(values: np.ndarray, digits: int) -> str:
    return study.mean_and_error(values, digits) if len(values) > 1 else f"{values[0]:.{digits}f}"


def _worth_text(cell: Cell) -> str:
    singles = singles_of(cell.task)
    values = worth(reported()[cell][1], singles)
    if not values.all():
        return f"below {min(singles)}" if not values.any() else f"about {min(singles)}"
    if np.isinf(values).any():
        return f"above {max(singles)}" if np.isinf(values).all() else f"about {max(singles)}"
    return _text(values, 1)


def _name(cell: Cell) -> list[str]:
    optimizer = f", {OPTIMIZERS[cell.optimizer]}" * (cell.task == "lora")
    if cell.method == "single":
        return [f"one machine, {cell.machines}× the time{optimizer}"]
    method = METHODS[cell.method] + optimizer + f", `{cell.recipe}`" * bool(cell.recipe)
    return [f"{cell.machines} nodes, {cell.link} link, {method}"]


def _results(task: str) -> str:
    rows = [
        [
            *_name(x),
            str(len(search.losses(x, TUNING_SEED))),
            _text(reported()[x][1], 3),
            "" if x.method == "single" else _worth_text(x),
        ]
        for x in _cells(task)
    ]
    return study.markdown(["run", "tuning runs", "test loss", "worth"], rows)


def _unequal() -> str:
    alone = Cell("exact", 8, "fast", group="four alone")
    base, rows = reported()[alone][1], []
    for group in GROUPS:
        for weights in ("work", "equal"):
            if found := reported().get(replace(alone, group=group, weights=weights)):
                change = _text(100 * (found[1] / base[: len(found[1])] - 1), 2)
                rows.append([group, weights, _text(found[1], 3), change * (group != alone.group)])
    return study.markdown(["beside four peers", "weights", "test loss", "change, %"], rows)


def _private() -> str:
    rows, names = [], {"mirrored": "images that are upside down", "digits": "two of the classes"}
    for cell in (x for x in reported() if x.task in names and x.weights == "work"):
        losses = (reported()[replace(cell, weights=x)][1] for x in ("work", "equal"))
        rows.append([cell.group, names[cell.task], *(_text(x, 2) for x in losses)])
    header = ["beside four peers", "only it has", "weights by work", "equal weights"]
    return study.markdown(header, rows)


def tables() -> dict[str, str]:
    results = {task: _results(task) for task in ("stdlib", "dictionary", "perl", "lora")}
    return results | {"unequal": _unequal(), "private": _private()}


def _draw(axes: Axes, values: dict[Cell, np.ndarray], color: str, style: str, label: str) -> None:
    means = [each.mean() for each in values.values()]
    axes.plot([1, *(x.machines for x in values)], [1, *means], style, color=color, label=label)
    for cell, each in values.items():
        error = study.standard_error(each) if len(each) > 1 else None
        is_tuned = len(search.losses(cell, TUNING_SEED)) > 1
        look = {"color": color, "markerfacecolor": color if is_tuned else "white", "capsize": 4}
        axes.errorbar(cell.machines, each.mean(), error, fmt="o", markersize=5, **look)


def plot() -> Figure:
    figure = Figure(figsize=(6, 4), layout="constrained")
    axes, singles, ticks = figure.add_subplot(), singles_of("stdlib"), [2**i for i in range(7)]
    axes.plot(ticks[:5], ticks[:5], ":", color="gray", label="no loss of efficiency")
    tuned = [x for x in _cells("stdlib") if not x.recipe]
    for link, style in {"fast": "-", "home": "--"}.items():
        for i, (method, name) in enumerate(METHODS.items()):
            own = (x for x in tuned if (x.link, x.method) == (link, method))
            values = {x: worth(reported()[x][1], singles) for x in own}
            known = {x: each for x, each in values.items() if each.all()}  # Not those below 1.
            if known:
                _draw(axes, known, color=f"C{i}", style=style, label=f"{name}, {link} link")
    axes.set(xscale="log", yscale="log", xlabel="machines", ylabel="worth, in machines")
    axes.set_xticks(ticks, map(str, ticks))
    axes.set_yticks(ticks[:5], map(str, ticks[:5]))
    axes.minorticks_off()
    axes.legend(fontsize=8)
    return figure


def main() -> None:
    study.report(HERE, tables())
    plot().savefig(HERE / "worth.png", dpi=130)


if __name__ == "__main__":
    main()
