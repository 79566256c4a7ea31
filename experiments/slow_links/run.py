"""Compares all-reduce, gossip, DiLoCo and gossip with local steps on slow links.

Run as root: python -m experiments.slow_links.run [--torch=PYTHON]   (see README.md)

Methods that are already in results.jsonl and timings.jsonl are skipped.
"""

import argparse
import json
import subprocess
import sys
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from experiments import study
from experiments.slow_links import losses
from experiments.slow_links.losses import HERE
from experiments.slow_links.pacing import RATES, UNLIMITED
from jaxdec.tools.runtime import options
from jaxdec.tools.runtime.compute import Compute
from jaxdec.tools.runtime.network import Link
from jaxdec.tools.runtime.profile import Model, Profile

OURS, TIMINGS = "local gossip", "timings.jsonl"
PAYLOAD = 1448 / 1514  # the fraction of an Ethernet frame that is TCP payload


def _read(name: str = "results.jsonl") -> dict[str, dict[str, Any]]:
    lines = study.read_lines(HERE, name) if (HERE / name).exists() else []
    return {line["method"]: line for line in lines}


def measure(python: str, module: str, *methods: str) -> None:
    """Runs a module of this study on four emulated hosts, and stores the timings that it prints."""
    cluster = [HERE.parent / "cluster" / "cluster.sh", "4", f"{UNLIMITED}mbit"]
    command = [*cluster, python, "-m", f"experiments.slow_links.{module}", *methods]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    new = [json.loads(line) for line in output.splitlines() if line.startswith('{"method"')]
    study.write_lines(HERE, (_read(TIMINGS) | {x["method"]: x for x in new}).values(), TIMINGS)


def _compute(method: str) -> float:
    """Returns the time of a step without an exchange, scaled to the method's batch size."""
    if method not in losses.METHODS:
        return _read(TIMINGS)[method]["median"]
    fastest = min(_read(TIMINGS)[each]["median"] for each in (OURS, "DiLoCo"))
    return fastest * losses.config_of(method).batch_size / 16


def planned(method: str, mbit: int) -> float:
    """Returns the step time that `jaxdec plan` predicts from the compute time and the link rate."""
    is_all_reduce = method.startswith("all-reduce")
    config = losses.config_of("gossip" if is_all_reduce else method)
    link = Link(mbit * 1e6 / 8 * PAYLOAD * (2 if is_all_reduce else 1))
    model = Model("gpt", _read(TIMINGS)[method]["model_bytes"])
    profile = Profile("emulated", "host", model, Compute(_compute(method)), link)
    found = options.options(profile, config, options.load_of(config, profile), 4, draws=1)
    return next(x.seconds for x in found if (x.name == "all-reduce" if is_all_reduce else x.is_own))


def _duration(method: str, mbit: int) -> float:
    return losses.config_of(method).steps * _read(TIMINGS)[method]["seconds"][str(mbit)]


def tables() -> dict[str, str]:
    """Returns the README's tables."""
    timings = _read(TIMINGS)
    quality = [
        [
            method,
            str(losses.config_of(method).steps),
            ", ".join(f"{x:g}" for x in line["best"].values()),
            study.mean_and_error([curve[-1] for curve in line["curves"]], 3),
            f"{line['curves'][0][-1]:.3f} / {timings[method]['loss']:.3f}",
            *(f"{_duration(method, mbit):.0f}" for mbit in RATES),
        ]
        for method, line in _read().items()
    ]
    speed = []
    for mbit in RATES:
        for method, line in timings.items():
            step = line["seconds"][str(mbit)]
            error = f"{planned(method, mbit) / step - 1:+.1%}" if method in losses.METHODS else "–"
            times = (f"{1e3 * x:.1f}" for x in (step, step - _compute(method)))
            speed.append([str(mbit), method, *times, f"{_compute(method) / step:.1%}", error])
    columns = ["method", "steps", "rate, outer η, μ", "test loss", "seed 1: simulated / on hosts"]
    return {
        "loss": study.markdown([*columns, *(f"s at {mbit} Mbit/s" for mbit in RATES)], quality),
        "time": study.markdown(
            ["Mbit/s", "method", "step, ms", "waiting, ms", "busy", "error of `plan`"], speed
        ),
    }


def plot() -> Figure:
    """Plots the test loss against time at each link rate."""
    figure = Figure(figsize=(9, 3.6), layout="constrained")
    for axes, mbit in zip(figure.subplots(1, 2, sharey=True), RATES, strict=True):
        for method, line in _read().items():
            seconds = np.linspace(0, _duration(method, mbit), losses.EVALUATIONS + 1)[1:]
            study.plot_means(axes, seconds, np.transpose(line["curves"]), label=method)
        axes.set(xscale="log", xlabel="seconds", title=f"{mbit} Mbit/s")
    figure.axes[0].set_ylabel("test loss, nats per byte")
    figure.legend(*axes.get_legend_handles_labels(), loc="outside right center", frameon=False)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--torch", help="a Python interpreter that has torchft")
    python = parser.parse_args().torch
    losses.main()
    if missing := [method for method in losses.METHODS if method not in _read(TIMINGS)]:
        measure(sys.executable, "node", *missing)
    if python is not None and "torchft" not in _read(TIMINGS):
        measure(python, "peer")
    study.report(HERE, tables())
    plot().savefig(HERE / "loss.png", dpi=130)


if __name__ == "__main__":
    main()
