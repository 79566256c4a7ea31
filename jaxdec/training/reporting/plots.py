"""Plots of topologies and training runs."""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import networkx as nx
import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import StrMethodFormatter

from jaxdec import storage
from jaxdec.topology import Topology

MOST_PANELS = 8
NODE, EDGE, MEAN = "#1f4e79", "#7f8c9a", "#c0392b"


def plot_topology(topology: Topology) -> Figure:
    """Draws each distinct round of a topology as a graph, with arrows on asymmetric edges.

    >>> import jaxdec
    >>> len(plot_topology(jaxdec.topology.one_peer_exponential(8)).axes)
    3
    """
    phases = topology.distinct_phases
    shown = phases[:MOST_PANELS]
    columns = min(4, len(shown))
    rows = -(-len(shown) // columns)
    figure = Figure(figsize=(2.9 * columns + 0.3, 3.1 * rows + 0.6), layout="constrained")
    for panel, phase in enumerate(shown):
        axes = figure.add_subplot(rows, columns, panel + 1)
        _draw_round(axes, topology.matrix(phase))
        axes.set_title(
            "global average" if topology.is_mean(phase) else f"phase {phase}", fontsize=10
        )
    more = f" (first {len(shown)} of {len(phases)} rounds)" if len(phases) > len(shown) else ""
    figure.suptitle(topology.name + more, fontsize=11)
    return figure


def _draw_round(axes: Any, matrix: np.ndarray) -> None:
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


def task_metrics(history: Sequence[Mapping[str, Any]]) -> list[str]:
    """Returns the metric names without their "train/" or "eval/" prefix, with "loss" first.

    >>> task_metrics([{"train/loss": 2.0, "train/loss_nodes": [2.0]}, {"eval/bleu": 1.0}])
    ['loss', 'bleu']
    """
    names = {
        name.partition("/")[2]: None
        for record in history
        for name in record
        if name.startswith(("train/", "eval/")) and not name.endswith("_nodes")
    }
    return sorted(names.keys() - {"gradient_norm"}, key=lambda name: (name != "loss", name))


def plot_metric(history: Sequence[Mapping[str, Any]], name: str = "loss") -> Figure:
    """Plots a metric's training curves per node, their mean, and the mean model's test curve."""
    figure = Figure(figsize=(6.4, 4), layout="constrained")
    _draw_metric(figure.add_subplot(), history, name)
    return figure


plot_loss = plot_metric


def _draw_metric(axes: Any, history: Sequence[Mapping[str, Any]], name: str) -> None:
    train = [record for record in history if f"train/{name}" in record]
    tests = [record for record in history if f"eval/{name}" in record]
    if train:
        steps = [record["step"] for record in train]
        # The number of nodes changes within an elastic run.
        curves = itertools.zip_longest(*(record[f"train/{name}_nodes"] for record in train))
        by_node = np.array(list(curves), float).T
        axes.plot(steps, by_node, color=EDGE, linewidth=0.6, alpha=0.6)
        axes.plot([], [], color=EDGE, linewidth=0.6, label="train, each node")
        mean = [record[f"train/{name}"] for record in train]
        axes.plot(steps, mean, color=NODE, label="train, mean over nodes")
    if tests:
        axes.plot(
            [record["step"] for record in tests],
            [record[f"eval/{name}"] for record in tests],
            color=MEAN,
            marker="o",
            markersize=3,
            label="test, mean model",
        )
    values = [line.get_ydata() for line in axes.lines if len(line.get_ydata())]
    _finish(axes, name, log=name == "loss" and bool(np.min(np.concatenate(values)) > 0))


def plot_consensus(history: Sequence[Mapping[str, Any]]) -> Figure:
    """Plots the consensus distance against the step."""
    figure = Figure(figsize=(6.4, 4), layout="constrained")
    _draw_consensus(figure.add_subplot(), history)
    return figure


def _draw_consensus(axes: Any, history: Sequence[Mapping[str, Any]]) -> None:
    records = [record for record in history if "consensus_distance" in record]
    axes.plot(
        [r["step"] for r in records],
        [r["consensus_distance"] for r in records],
        color=NODE,
        marker="o",
        markersize=3,
        label="root mean square distance from the mean model",
    )
    _finish(axes, "consensus distance", log=any(r["consensus_distance"] > 0 for r in records))


def plot_history(history: Sequence[Mapping[str, Any]]) -> Figure:
    """Plots every metric of a run and its consensus distance, one panel each."""
    names = task_metrics(history)
    columns = min(3, len(names) + 1)
    rows = -(-(len(names) + 1) // columns)
    figure = Figure(figsize=(4.6 * columns, 3.4 * rows), layout="constrained")
    for panel, name in enumerate(names, 1):
        _draw_metric(figure.add_subplot(rows, columns, panel), history, name)
    _draw_consensus(figure.add_subplot(rows, columns, len(names) + 1), history)
    return figure


def plot_virtual_time(history: Sequence[dict[str, Any]], title: str) -> Figure:
    """Plots the training and test loss of a simulation against virtual time."""
    figure = Figure(figsize=(6.4, 4), layout="constrained")
    axes = figure.add_subplot()
    for name, color, label in (
        ("train/loss", NODE, "train, mean over workers"),
        ("eval/loss", MEAN, "test, mean model"),
    ):
        records = [record for record in history if name in record]
        seconds = [record["virtual_seconds"] for record in records]
        losses = [record[name] for record in records]
        axes.plot(seconds, losses, color=color, marker="o", markersize=3, label=label)
    axes.set_title(title, fontsize=11)
    _finish(axes, "loss", xlabel="virtual seconds")
    return figure


def _finish(axes: Any, ylabel: str, log: bool = True, xlabel: str = "step") -> None:
    if log:
        axes.set_yscale("log")
        for axis in (axes.yaxis.set_major_formatter, axes.yaxis.set_minor_formatter):
            axis(StrMethodFormatter("{x:g}"))
    axes.set_xlabel(xlabel)
    axes.set_ylabel(ylabel, parse_math=False)  # users name their metrics
    axes.grid(alpha=0.25, which="both", linewidth=0.5)
    axes.legend(frameon=False, fontsize=9)


def save_run(folder: storage.Path, topology: Topology, history: Sequence[dict[str, Any]]) -> None:
    """Saves one PNG per metric in `folder`, plus consensus_distance.png and topology.png."""
    figures = {name.replace("/", "_"): plot_metric(history, name) for name in task_metrics(history)}
    figures["consensus_distance"] = plot_consensus(history)
    figures["topology"] = plot_topology(topology)
    with storage.Mirror(folder) as mirror:
        for name, figure in figures.items():
            figure.savefig(mirror.folder / f"{name}.png", dpi=130)
