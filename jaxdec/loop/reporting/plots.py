"""Plots of topologies and training runs."""

import functools
import io
import itertools
import re
import textwrap
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.textpath import TextToPath

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec.errors import warn_on_failure
from jaxdec.loop.reporting.metrics import LOGGED, logged_by_callbacks
from jaxdec.topology import Topology, changing
from jaxdec.topology.labels import are_positions
from jaxdec.workdir.estimates import ESTIMATE, OF_NODES

with lazy_imports():
    import networkx as nx

MOST_PANELS = 8
MOST_NODES = 256  # A larger graph would be illegible, and take minutes to draw.
MOST_LABELS = 64
MOST_LINES = 32  # With more nodes, their curves are summarized by quantiles.
NODE, EDGE, MEAN = "#1f4e79", "#7f8c9a", "#c0392b"
# A user's name may contain "$" or "_", which Matplotlib would otherwise read as TeX.
AS_TEXT: dict[str, Any] = {"parse_math": False, "usetex": False}


class NotebookFigure(Figure):
    """A figure that notebooks display as an image, whether or not pyplot is in use."""

    def _repr_png_(self) -> bytes:
        with io.BytesIO() as file:
            self.savefig(file, format="png")
            return file.getvalue()


def plot_topology(topology: Topology) -> Figure:
    """Draws one graph per distinct mixing matrix of a topology, with arrows on asymmetric edges.

    Args:
      topology: The communication graph. Up to 64 nodes show their labels, if they have any.

    Returns:
      A Matplotlib figure.

    Examples:
      >>> import jaxdec
      >>> len(jaxdec.plot_topology(jaxdec.topology.one_peer_exponential(8)).axes)
      3
    """
    phases = topology.distinct_phases
    shown = phases[:MOST_PANELS]
    columns = min(4, len(shown))
    rows = -(-len(shown) // columns)
    labels = topology.labels or ()
    labels = () if are_positions(labels) or len(labels) > MOST_LABELS else labels
    scale = 2 if labels else 1
    size = 2.9 * scale * columns + 0.3, 3.1 * scale * rows + 0.6
    figure = NotebookFigure(figsize=size, layout="constrained")
    for panel, phase in enumerate(shown):
        axes = figure.add_subplot(rows, columns, panel + 1)
        if topology.n <= MOST_NODES:
            _draw_round(axes, topology.matrix(phase))
            if labels:
                _draw_labels(axes, labels)
        else:
            axes.text(0.5, 0.5, f"{topology.n:,} nodes are too many to draw", ha="center")
            axes.set_axis_off()
        axes.set_title(
            "global average" if topology.is_mean(phase) else f"step {phase}", fontsize=10
        )
    more = f" (first {len(shown)} of {len(phases)} rounds)" if len(phases) > len(shown) else ""
    figure.suptitle(topology.name + more, fontsize=11, **AS_TEXT)
    return figure


def _draw_round(axes: Axes, matrix: np.ndarray) -> None:
    n = len(matrix)
    graph = nx.DiGraph()
    graph.add_nodes_from(range(n))
    both_ways, one_way = [], []
    for i, j in np.argwhere(matrix - np.diag(np.diag(matrix))).tolist():
        if np.isclose(matrix[i, j], matrix[j, i]):
            both_ways.append((j, i))
        else:
            one_way.append((j, i))
    place = nx.circular_layout(graph)
    size = max(30, 330 - 8 * n)
    nx.draw_networkx_nodes(graph, place, ax=axes, node_size=size, node_color=NODE)
    if n <= 32:
        nx.draw_networkx_labels(graph, place, ax=axes, font_size=8, font_color="white")
    nx.draw_networkx_edges(graph, place, edgelist=both_ways, ax=axes, edge_color=EDGE, arrows=False)
    nx.draw_networkx_edges(
        graph,
        place,
        edgelist=one_way,
        ax=axes,
        edge_color=EDGE,
        node_size=size,
        connectionstyle="arc3,rad=0.12",
    )
    axes.set_axis_off()
    axes.margins(0.12)
    axes.set_aspect("equal")


def _draw_labels(axes: Axes, labels: Sequence[Hashable]) -> None:
    """Writes each label outside its node, pointing away from the centre."""
    for label, (x, y) in zip(labels, nx.circular_layout(range(len(labels))).values(), strict=True):
        text, is_left = str(label), x < 0
        axes.text(
            1.12 * x,
            1.12 * y,
            text if len(text) <= 20 else text[:19] + "…",
            fontsize=8,
            ha="right" if is_left else "left",
            va="center",
            rotation=np.degrees(np.arctan2(y, x)) + 180 * is_left,
            rotation_mode="anchor",
            **AS_TEXT,
        )
    axes.set(xlim=(-1.8, 1.8), ylim=(-1.8, 1.8))


def task_metrics(history: Sequence[Mapping[str, Any]]) -> list[str]:
    """Returns the metric names without their "train/" or "eval/" prefix, with "loss" first.

    >>> task_metrics([{"train/loss": 2.0, "train/loss_nodes": [2.0]}, {"eval/bleu": 1.0}])
    ['loss', 'bleu']
    """
    names = {
        name.partition("/")[2]: None
        for record in history
        if LOGGED not in record
        for name in record
        if name.startswith(("train/", "eval/")) and not name.endswith((*OF_NODES, ESTIMATE))
        if name != "train/learning_rate" or f"{name}_nodes" in record
    }
    return sorted(names.keys() - {"gradient_norm"}, key=lambda name: (name != "loss", name))


def plot_metric(history: Sequence[Mapping[str, Any]], name: str = "loss") -> Figure:
    """Plots a metric's training curves per node, their mean, and the mean model's test curve."""
    figure = _plot(_draw_metric, history, name)
    add_legend(figure)
    return figure


def _draw_metric(axes: Axes, history: Sequence[Mapping[str, Any]], name: str) -> None:
    train = [record for record in history if f"train/{name}" in record]
    tests = [record for record in history if f"eval/{name}" in record]
    if train:
        steps = [record["step"] for record in train]
        _draw_nodes(axes, train, f"train/{name}_nodes", EDGE, "train")
        mean = [record[f"train/{name}"] for record in train]
        axes.plot(steps, mean, color=NODE, label="train, mean over nodes")
    if of_nodes := [record for record in tests if f"eval/{name}_nodes" in record]:
        _draw_nodes(axes, of_nodes, f"eval/{name}_nodes", MEAN, "test")
    if tests:
        _draw_points(axes, tests, "step", f"eval/{name}", color=MEAN, label="test, mean model")
    label_axes(axes, "step", name, log=name.endswith("loss"))


def _draw_points(
    axes: Axes, records: Sequence[Mapping[str, Any]], x: str, y: str, **style: Any
) -> None:
    """Draws the records' metric `y` against their `x`, as a line with markers."""
    xs, ys = ([record[name] for record in records] for name in (x, y))
    axes.plot(xs, ys, marker="o", markersize=3, **style)


def _draw_nodes(
    axes: Axes, records: Sequence[Mapping[str, Any]], name: str, color: str, label: str
) -> None:
    """Draws a line per node, or for many nodes the bands that hold 80 % and 50 % of them."""
    steps = [record["step"] for record in records]
    # The number of nodes changes within an elastic run.
    by_node = np.array(list(itertools.zip_longest(*(each[name] for each in records))), float).T
    if by_node.shape[1] <= MOST_LINES:
        axes.plot(steps, by_node, color=color, linewidth=0.6, alpha=0.6)
        axes.plot([], [], color=color, linewidth=0.6, label=f"{label}, each node")
        return
    for low, alpha in ((10, 0.15), (25, 0.35)):
        known = (row[np.isfinite(row)] for row in by_node)  # An absent node has no value.
        band = [np.percentile(x, [low, 100 - low]) if len(x) else [np.nan] * 2 for x in known]
        axes.fill_between(steps, *np.array(band).T, color=color, alpha=alpha, linewidth=0)
        text = f"{label}, {low}–{100 - low} % of nodes"
        axes.plot([], [], color=color, alpha=alpha, linewidth=7, label=text)


def plot_consensus(history: Sequence[Mapping[str, Any]]) -> Figure:
    """Plots the consensus distance against the step."""
    return _plot(_draw_consensus, history)


def _draw_consensus(axes: Axes, history: Sequence[Mapping[str, Any]]) -> None:
    records = [record for record in history if "consensus_distance" in record]
    _draw_points(axes, records, "step", "consensus_distance", color=NODE)
    label_axes(axes, "step", "consensus distance", log=True)


def _plot(draw: Callable[..., None], *args: Any) -> Figure:
    """Returns a figure with one panel, which `draw(axes, *args)` fills."""
    figure = NotebookFigure(figsize=(6.4, 4), layout="constrained")
    draw(figure.add_subplot(), *args)
    return figure


def _draw_logged(axes: Axes, name: str, values: Mapping[int, float]) -> None:
    axes.plot(list(values), list(values.values()), color=NODE, marker="o", markersize=3)
    label_axes(axes, "step", name, log=True)


def plot_members(history: Sequence[Mapping[str, Any]]) -> Figure:
    """Plots every metric of a run with peers, above the steps at which each node took part."""
    names, records = task_metrics(history), [record for record in history if "peers" in record]
    logged = logged_by_callbacks(history)
    panels = len(names) + len(logged)
    figure = NotebookFigure(figsize=(6.4, 2.4 * panels + 2), layout="constrained")
    grid = figure.add_gridspec(panels + 1, height_ratios=[2] * panels + [1])
    members = figure.add_subplot(grid[-1])
    for row, name in enumerate([*names, *logged]):
        axes = figure.add_subplot(grid[row], sharex=members)
        if row < len(names):
            _draw_metric(axes, history, name)
        else:
            _draw_logged(axes, name, logged[name])
        axes.set_xlabel("")
        axes.tick_params(labelbottom=False)
    spans: dict[int, list[tuple[float, float]]] = {}
    for before, record in itertools.pairwise([{"step": 0}, *records]):
        for node, loss in enumerate(record.get("train/loss_nodes", ())):
            if loss is not None:
                spans.setdefault(node, []).append((before["step"], record["step"] - before["step"]))
    for node, found in spans.items():
        members.broken_barh(found, (node - 0.35, 0.7), color=NODE, linewidth=0, antialiased=False)
    members.yaxis.set_major_locator(ticker.MaxNLocator(6, integer=True, min_n_ticks=1))
    label_axes(members, "step", "node present", log=False)
    add_legend(figure)
    return figure


def plot_history(history: Sequence[Mapping[str, Any]]) -> Figure:
    """Plots every metric of a run and its consensus distance or its members, one panel each."""
    if any("peers" in record for record in history):
        return plot_members(history)
    names, logged = task_metrics(history), logged_by_callbacks(history)
    panels = len(names) + 1 + len(logged)
    columns = min(3, panels)
    rows = -(-panels // columns)
    figure = NotebookFigure(figsize=(4.6 * columns, 3.4 * rows + 0.3), layout="constrained")
    for panel, name in enumerate(names, 1):
        _draw_metric(figure.add_subplot(rows, columns, panel), history, name)
    _draw_consensus(figure.add_subplot(rows, columns, len(names) + 1), history)
    for panel, (name, values) in enumerate(logged.items(), len(names) + 2):
        _draw_logged(figure.add_subplot(rows, columns, panel), name, values)
    add_legend(figure)
    return figure


def plot_virtual_time(history: Sequence[dict[str, Any]]) -> Figure:
    """Plots a simulation's training and test loss against the simulated wall-clock time."""
    figure = NotebookFigure(figsize=(6.4, 4), layout="constrained")
    axes = figure.add_subplot()
    for name, color, label in (
        ("train/loss", NODE, "train, mean over workers"),
        ("eval/loss", MEAN, "test, mean model"),
    ):
        if records := [x for x in history if name in x and "virtual_seconds" in x]:
            _draw_points(axes, records, "virtual_seconds", name, color=color, label=label)
    label_axes(axes, "virtual seconds", "loss", log=True)
    add_legend(figure)
    return figure


def label_axes(axes: Axes, xlabel: str, ylabel: str, *, log: bool) -> None:
    """Adds labels and a grid. With `log`, positive curves that span a wide range get a log axis."""
    values = np.concatenate([[], *(np.asarray(line.get_ydata(), float) for line in axes.lines)])
    values = values[np.isfinite(values) & (values != 0)]
    if log and len(values) and 0 < 10 * values.min() < values.max():
        axes.set_yscale("log")
        if values.max() < 300 * values.min():  # Powers of ten alone would give too few ticks.
            axes.yaxis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5)))
        axes.yaxis.set_major_formatter(ticker.StrMethodFormatter("{x:g}"))
        axes.yaxis.set_minor_formatter(ticker.NullFormatter())
    axes.set_xlabel(xlabel, **AS_TEXT)
    axes.set_ylabel(ylabel, **AS_TEXT)
    axes.grid(alpha=0.25, linewidth=0.5)


def add_legend(figure: Figure, last: Sequence[str] = ()) -> None:
    """Adds one legend above all panels. The figure grows, so that no entry or curve is hidden.

    The labels in `last` follow the others.
    """
    lines = {str(line.get_label()): line for axes in figure.axes for line in axes.lines}
    labels = [label for label in lines if not re.fullmatch(r"_child\d+", label)]  # No label.
    labels.sort(key=lambda label: label in last)
    width, height = figure.get_size_inches()
    texts = [textwrap.fill(label, int(8 * width)) for label in labels]
    widest = max((_width(line) for text in texts for line in text.splitlines()), default=0)
    columns = max(1, min(3, int(72 * width // (widest + 45))))
    legend = figure.legend(
        [lines[label] for label in labels],
        [""] * len(labels),  # Matplotlib 3.9 would leave out those that begin with an underscore.
        loc="outside upper center",
        ncols=columns,
        frameon=False,
        fontsize=9,
    )
    for entry, text in zip(legend.get_texts(), texts, strict=True):
        entry.set(text=text, **AS_TEXT)
    tallest = max((text.count("\n") + 1 for text in texts), default=1)
    figure.set_figheight(height + 0.19 * (tallest * -(-len(texts) // columns) - 1))


def _width(text: str) -> float:
    """Returns the width of a line of the legend, in points."""
    return TextToPath().get_text_width_height_descent(text, FontProperties(size=9), False)[0]


def of_curves(history: Sequence[dict[str, Any]]) -> dict[str, Callable[[], Figure]]:
    """Returns the functions that plot a run's curves, by the stems of their files."""
    found: dict[str, Callable[[], Figure]] = {
        name.replace("/", "_"): functools.partial(plot_metric, history, name)
        for name in task_metrics(history)
    }
    found["consensus_distance"] = functools.partial(plot_consensus, history)
    if any("virtual_seconds" in record for record in history):
        found["loss_by_virtual_time"] = functools.partial(plot_virtual_time, history)
    for name, values in logged_by_callbacks(history).items():
        stem = "logged_" + re.sub(r"[^\w.-]", "_", name)
        found[stem] = functools.partial(_plot, _draw_logged, name, values)
    return found


def save_run(
    folder: storage.Path,
    topology: Topology | changing.Changing | None,
    history: Sequence[dict[str, Any]],
) -> None:
    """Saves one PNG per metric in `folder`, one of the consensus distance, and one of the graph.

    A run with peers has no fixed graph, and gets members.png instead.
    """
    for name, plot in of_curves(history).items():
        save(folder, name, plot)
    if any("peers" in record for record in history):
        save(folder, "members", lambda: plot_members(history))
    elif isinstance(topology, Topology):
        save(folder, "topology", lambda: plot_topology(topology))
    elif topology is not None and topology.n <= MOST_NODES:
        rounds = min(topology.count, MOST_PANELS)
        save(folder, "topology", lambda: plot_topology(topology.tabulated(rounds)))


def save(folder: storage.Path, name: str, plot: Callable[[], Figure]) -> None:
    """Saves the figure that `plot` returns as NAME.png, and only warns if that fails."""
    with warn_on_failure(f"saving {folder}/{name}.png"), storage.Mirror(folder) as mirror:
        plot().savefig(mirror.folder / f"{name}.png", dpi=130)
