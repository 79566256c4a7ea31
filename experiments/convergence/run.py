"""Measures the convergence rates of decentralized Adam and of AD-PSGD, with γ ∝ 1/√K.

Run: python -m experiments.convergence.run   (about 25 minutes on two cores)

Writes results.jsonl, ad_psgd.jsonl and gradient.png, and updates the README's tables.
"""

import collections
import pathlib

import numpy as np
from matplotlib.figure import Figure
from rich.progress import track

from experiments import study
from experiments.convergence import ad_psgd, adam

HERE = pathlib.Path(__file__).parent
HORIZONS = (1000, 4000, 16_000, 64_000)
SEEDS = range(3)

# For the cells that name a row, the mean squared gradients of shape [horizons, seeds].
Curves = dict[tuple[str, ...], np.ndarray]


def curves() -> tuple[Curves, Curves]:
    """Returns the stored results of Adam and of AD-PSGD."""
    found = collections.defaultdict(list), collections.defaultdict(list)
    for x in study.read_lines(HERE):
        graph = "" if x["method"] == "allreduce" else x["topology"].replace("_", " ")
        found[0][f"`{x['method']}`", graph, x["split"]].append(x["gradient"])
    for x in study.read_lines(HERE, "ad_psgd.jsonl"):
        found[1][x["setting"],].append(x["gradient"])
    shape = len(HORIZONS), len(SEEDS)
    first, second = ({name: np.reshape(x, shape) for name, x in each.items()} for each in found)
    return first, second


def _table(header: list[str], found: Curves) -> str:
    rows = []
    for names, values in found.items():
        slope = study.mean_and_error([study.log_slope(HORIZONS, x) for x in values.T])
        rows.append([*names, *(f"{1e3 * x.mean():.3f}" for x in values), slope])
    return study.markdown([*header, *(f"K = {K:,}" for K in HORIZONS), "slope in K"], rows)


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    first, second = curves()
    return {
        "adam": _table(["method", "graph", "data"], first),
        "ad_psgd": _table(["setting"], second),
    }


def plot() -> Figure:
    """Plots the mean of ‖∇f(x̄)‖² against K, with 1/√K for reference."""
    first, second = curves()
    panels = {
        f"Adam, {split}": {names[:2]: x for names, x in first.items() if names[2] == split}
        for split in adam.SPLITS
    } | {"AD-PSGD": second}
    figure = Figure(figsize=(12, 4.4), layout="constrained")
    for axes, (title, found) in zip(
        figure.subplots(1, 3, sharey=True), panels.items(), strict=True
    ):
        for names, values in found.items():
            study.plot_means(axes, HORIZONS, values, label=" ".join(names).replace("`", ""))
        axes.plot(HORIZONS, 0.04 * (HORIZONS[0] / np.array(HORIZONS)) ** 0.5, "k:", label="1/√K")
        axes.set(xscale="log", yscale="log", xlabel="K", title=title, ylim=(2e-4, 0.05))
        axes.grid(alpha=0.3)
        axes.legend(fontsize="x-small", loc="lower left")
    figure.axes[0].set_ylabel("mean ‖∇f(x̄)‖² over the run")
    return figure


def main() -> None:
    study.write_lines(HERE, track(adam.lines(HORIZONS, SEEDS), "Adam"))
    study.write_lines(HERE, track(ad_psgd.lines(HORIZONS, SEEDS), "AD-PSGD"), "ad_psgd.jsonl")
    study.report(HERE, tables())
    plot().savefig(HERE / "gradient.png", dpi=110)


if __name__ == "__main__":
    main()
