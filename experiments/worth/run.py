"""Reports how many machines a group is worth, from the runs that search.py has recorded.

Run: python -m experiments.worth.run
"""

import numpy as np
from matplotlib.figure import Figure

from experiments import study
from experiments.worth import search
from experiments.worth.search import HERE, SEEDS, TUNING_SEED
from experiments.worth.setting import UPLOAD_STEPS, Cell, Setting, schedule

METHODS = {
    "exact": "exact average",
    "gossip": "gossip",
    "sparse": "sparse updates",
    "all-reduce": "all-reduce",
}


def reported() -> dict[Cell, tuple[Setting, np.ndarray]]:
    """Returns each cell's best setting among those that ran with all seeds, and their losses."""
    found = {}
    for cell in search.recorded_cells():
        tuning, *others = (search.losses(cell, seed) for seed in (TUNING_SEED, *SEEDS))
        if complete := [x for x in tuning if all(x in each for each in others)]:
            setting = min(complete, key=tuning.__getitem__)
            found[cell] = setting, np.array([each[setting] for each in others])
    return found


def worth(losses: np.ndarray, singles: dict[int, np.ndarray]) -> np.ndarray:
    """Returns for each seed the multiple of the time in which one machine reaches this loss.

    One machine's losses, `singles`, are interpolated in the logarithm of its time. Outside their
    range, the result is 0 or infinite.

    >>> worth(np.array([2.5, 4.0]), {1: np.array([3.0, 3.0]), 4: np.array([2.0, 2.0])}).tolist()
    [2.0, 0.0]
    """
    times = sorted(singles, reverse=True)
    curves = zip(losses, np.transpose([singles[k] for k in times]), strict=True)
    return 2 ** np.array([np.interp(x, y, np.log2(times), np.inf, -np.inf) for x, y in curves])


def _singles() -> dict[int, np.ndarray]:
    """Returns the losses of one machine with its better optimizer, by its multiple of the time."""
    runs = [(x.machines, losses) for x, (_, losses) in reported().items() if x.method == "single"]
    return dict(sorted(runs, key=lambda run: -run[1].mean()))


def _groups() -> list[Cell]:
    cells = (cell for cell in reported() if cell.method != "single")
    return sorted(cells, key=lambda x: (x.link, x.machines, list(METHODS).index(x.method)))


def _worth_text(losses: np.ndarray) -> str:
    singles = _singles()
    values = worth(losses, singles)
    if not values.all():
        return f"below {min(singles)}" if not values.any() else f"about {min(singles)}"
    if np.isinf(values).any():
        return f"above {max(singles)}" if np.isinf(values).all() else f"about {max(singles)}"
    return study.mean_and_error(values, 1)


def _columns(cell: Cell) -> list[str]:
    x, losses = reported()[cell]
    has_outer = (x.outer_rate, x.outer_momentum) != (1, 0) or cell.method in ("exact", "gossip")
    sync = schedule(cell, x)
    assert sync is not None
    return [
        f"{x.rate:g}, {x.momentum:g}, {x.warmup:.0%}, {x.accumulate}",
        f"{x.outer_rate:g}, {x.outer_momentum:g}, {x.every}, {sync.delay}, {x.fragments}"
        * has_outer,
        str(len(search.losses(cell, TUNING_SEED))),
        study.mean_and_error(losses, 3),
    ]


def tables() -> dict[str, str]:
    shared = ["rate, β, warm-up, batches", "η, μ, H, delay, fragments", "tuning runs", "test loss"]
    results = reported()
    groups = [
        [x.link, str(x.machines), METHODS[x.method], *_columns(x), _worth_text(results[x][1])]
        for x in _groups()
    ]
    singles = sorted((x for x in results if x.method == "single"), key=lambda x: x.machines)
    alone = [[f"{x.machines}×", f"`{x.optimizer}`", *_columns(x)] for x in singles]
    return {
        "groups": study.markdown(["link", "nodes", "method", *shared, "worth"], groups),
        "one machine": study.markdown(["time", "optimizer", *shared], alone),
    }


def plot() -> Figure:
    figure = Figure(figsize=(6, 4), layout="constrained")
    axes, results, singles = figure.add_subplot(), reported(), _singles()
    sizes = sorted({1, *(x.machines for x in _groups())})
    axes.plot(sizes, sizes, ":", color="gray", label="no loss of efficiency")
    for link, style in zip(UPLOAD_STEPS, ("-", "--"), strict=True):
        for i, (method, name) in enumerate(METHODS.items()):
            own = (x for x in _groups() if (x.link, x.method) == (link, method))
            values = {x.machines: worth(results[x][1], singles) for x in own}
            values = {n: x for n, x in values.items() if x.all() and np.isfinite(x).all()}
            if values:
                points = {1: np.ones(len(SEEDS))} | values
                look = {"color": f"C{i}", "linestyle": style, "label": f"{name}, {link} link"}
                study.plot_means(axes, list(points), list(points.values()), **look)
    axes.set(xscale="log", yscale="log", xlabel="machines", ylabel="worth, in machines")
    ticks = [2**i for i in range(sizes[-1].bit_length())]
    axes.set_xticks(ticks, map(str, ticks))
    axes.set_yticks(ticks, map(str, ticks))
    axes.minorticks_off()
    axes.legend(fontsize=8)
    return figure


def main() -> None:
    study.report(HERE, tables())
    plot().savefig(HERE / "worth.png", dpi=130)


if __name__ == "__main__":
    main()
