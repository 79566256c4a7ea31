"""Compares all-reduce, DiLoCo, gossip and sparse updates on a fast link and on a slow one.

Run as root: python -m experiments.slow_links.run --torch=PYTHON   (see README.md)

What is already in results.jsonl and timings.jsonl is not repeated.
"""

import argparse
import dataclasses
import fractions
import json
import subprocess
import sys
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from experiments import study
from experiments.slow_links import losses
from experiments.slow_links.losses import HERE
from experiments.slow_links.pacing import UNLIMITED
from experiments.slow_links.setting import MBITS, METHODS, PAYLOAD, STEPS, Setting, message_bytes
from jaxdec import topology
from jaxdec.tools.runtime import local_steps
from jaxdec.tools.runtime.compute import Compute
from jaxdec.tools.runtime.model import Work
from jaxdec.tools.runtime.network import Link, Network

TIMINGS = "timings.jsonl"


def _timings() -> dict[tuple[str, str | None], dict[str, Any]]:
    """Returns the timings by method and link. The link None stands for a run without exchanges."""
    lines = study.read_lines(HERE, TIMINGS) if (HERE / TIMINGS).exists() else []
    return {(line["method"], line["link"]): line for line in lines}


def measure(python: str, module: str) -> None:
    """Runs a module of this study on four emulated hosts, and stores the timings that it prints."""
    cluster = [HERE.parent / "cluster" / "cluster.sh", "4", f"{UNLIMITED}mbit"]
    command = [*cluster, python, "-m", f"experiments.slow_links.{module}"]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    new = [json.loads(x) for x in output.splitlines() if x.startswith('{"method"')]
    study.write_lines(HERE, [*_timings().values(), *new], TIMINGS)


def _compute(program: str = "jaxdec") -> float:
    return float(np.mean(_timings()[program, None]["seconds"]))


def predicted(own: Setting, link: str) -> float:
    """Returns the seconds per step in the model of `jaxdec plan`."""
    graph = getattr(topology, own.topology)(own.nodes)
    if own.method == "sparse":  # Packed messages cannot be summed on their way.
        graph = dataclasses.replace(graph, means=frozenset())
    work = Work(Compute(_compute()), message_bytes(own.form))
    network = Network(Link(MBITS[link] * 1e6 / 8 * PAYLOAD))
    return float(local_steps.step_seconds(work, network, graph, "previous", own.sync, draws=1)[0])


def _megabytes(own: Setting, per_exchange: float) -> float:
    return per_exchange * STEPS / own.sync.every / 1e6


def _loss_table(link: str) -> str:
    rows = []
    for method, nodes, _ in (cell for cell in losses.cells() if cell[2] == link):
        own, final = losses.tuned(method, nodes, link), losses.curves(method, nodes, link)[:, -1]
        form = own.form if method != "sparse" else f"keep {fractions.Fraction(own.form)}"
        outer = "" if method == "all-reduce" else f", {own.outer_rate:g}, {own.momentum:g}"
        excess = 100 * (final / losses.curves("gossip", nodes, link)[:, -1] - 1)
        rows.append(
            [
                str(nodes),
                method,
                f"{form}, {own.sync.every}, {own.sync.delay}, {own.fragments}",
                f"{own.rate:g}{outer}",
                study.mean_and_error(final, 3),
                "" if method == "gossip" else study.mean_and_error(excess, 1),
                " / ".join(f"{_megabytes(own, x):,.1f}" for x in (own.sent, own.received)),
                f"{STEPS * predicted(own, link):.0f}",
            ]
        )
    header = ["nodes", "method", "format, H, delay, fragments", "rate, η, μ", "test loss"]
    return study.markdown([*header, "above gossip, %", "MB up / down", "predicted s"], rows)


def _time_table() -> str:
    rows = []
    for link in MBITS:
        for method in (*METHODS, "torchft"):
            line = _timings()[method, link]
            step, sent = np.mean(line["seconds"]), line["sent"] * STEPS / 1e6
            busy = _compute(method if method == "torchft" else "jaxdec") / step
            row = [link, method, study.mean_and_error(1e3 * np.array(line["seconds"]), 1)]
            row += [f"{busy:.0%}", "", f"{sent:,.1f}"]
            if method in METHODS:
                row[4] = f"{predicted(losses.tuned(method, 4, link), link) / step - 1:+.0%}"
            rows.append(row)
    header = ["link", "method", "step, ms", "computing", "error of the prediction"]
    return study.markdown([*header, "MB out of the interface"], rows)


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    return {link: _loss_table(link) for link in MBITS} | {"time": _time_table()}


def plot() -> Figure:
    """Plots the test loss against bytes and against seconds."""
    figure, groups = Figure(figsize=(12, 9), layout="constrained"), (*losses.NODES, losses.LARGEST)
    grid = figure.subplots(len(groups), 4, sharex="col", sharey=True, squeeze=False)
    labels = ["MB uploaded per node", "MB downloaded per node"]
    labels += [f"predicted seconds, {link} link" for link in MBITS]
    for method, nodes, link in losses.cells():
        own, row = losses.tuned(method, nodes, link), grid[groups.index(nodes)]
        totals = [_megabytes(own, x) for x in (own.sent, own.received)]
        totals += [STEPS * predicted(own, each) for each in MBITS]
        style = {"color": f"C{METHODS.index(method)}", "linestyle": "-" if link == "home" else ":"}
        for axes, total, label in zip(row, totals, labels, strict=True):
            xs = np.linspace(0, total, losses.EVALUATIONS + 1)[1:]
            curve = losses.curves(method, nodes, link).T
            study.plot_means(axes, xs, curve, label=f"{method}, {link} setting", **style)
            axes.set(
                xscale="log" if "centre" not in label else "linear", xlabel=label, ylim=(1.5, 3)
            )
            axes.label_outer()
        row[0].set_ylabel(f"{nodes} nodes: test loss, nats per byte")
    handles = grid[0, 0].get_legend_handles_labels()
    figure.legend(*handles, loc="outside lower center", ncols=4, frameon=False)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--torch", required=True, help="a Python interpreter that has torchft")
    python = parser.parse_args().torch
    losses.main()
    for program, interpreter, module in (
        ("jaxdec", sys.executable, "node"),
        ("torchft", python, "peer"),
    ):
        if (program, None) not in _timings():
            measure(interpreter, module)
    study.report(HERE, tables())
    plot().savefig(HERE / "loss.png", dpi=110)


if __name__ == "__main__":
    main()
