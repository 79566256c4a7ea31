"""Times all-reduce, DiLoCo, gossip and sparse updates on a fast link and on a slow one.

Run as root: python -m experiments.slow_links.run --torch=PYTHON   (see README.md)

What is already in results.jsonl is not repeated.
"""

import argparse
import dataclasses
import json
import pathlib
import subprocess
import sys
from typing import Any

import numpy as np

from experiments import study
from experiments.slow_links.pacing import UNLIMITED
from experiments.slow_links.setting import MBITS, PAYLOAD, SETTINGS, STEPS, Setting, message_bytes
from jaxdec import topology
from jaxdec.planning.runtime import local_steps
from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.model import Work
from jaxdec.runtime_model.network import Link, Network

HERE = pathlib.Path(__file__).parent


def _timings() -> dict[tuple[str, str | None], dict[str, Any]]:
    """Returns the timings by method and link. The link None stands for a run without exchanges."""
    lines = study.read_lines(HERE) if (HERE / "results.jsonl").exists() else []
    return {(line["method"], line["link"]): line for line in lines}


def measure(python: str, module: str) -> None:
    """Runs a module of this study on four emulated hosts, and stores the timings that it prints."""
    cluster = [HERE.parent / "cluster" / "cluster.sh", "4", f"{UNLIMITED}mbit"]
    command = [*cluster, python, "-m", f"experiments.slow_links.{module}"]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    new = [json.loads(x) for x in output.splitlines() if x.startswith('{"method"')]
    study.write_lines(HERE, [*_timings().values(), *new])


def _compute(program: str = "jaxdec") -> float:
    return float(np.mean(_timings()[program, None]["seconds"]))


def predicted(own: Setting) -> float:
    """Returns the seconds per step in the model of `jaxdec plan`."""
    graph = getattr(topology, own.topology)(own.nodes)
    if own.method == "sparse":  # Packed messages cannot be summed on their way.
        graph = dataclasses.replace(graph, means=frozenset())
    work = Work(Compute(_compute()), message_bytes(own.form))
    network = Network(Link(MBITS[own.link] * 1e6 / 8 * PAYLOAD))
    return float(local_steps.step_seconds(work, network, graph, "previous", own.sync, draws=1)[0])


def _row(method: str, link: str, own: Setting | None) -> list[str]:
    line = _timings()[method, link]
    step = np.mean(line["seconds"])
    return [
        link,
        method,
        f"{own.sync.every}, {own.sync.delay}, {own.fragments}" if own else "",
        study.mean_and_error(1e3 * np.array(line["seconds"]), 1),
        f"{_compute('jaxdec' if own else method) / step:.0%}",
        f"{predicted(own) / step - 1:+.0%}" if own else "",
        f"{line['sent'] * STEPS / 1e6:,.1f}",
    ]


def tables() -> dict[str, str]:
    """Returns the README's table."""
    rows = []
    for link in MBITS:
        rows += [_row(own.method, link, own) for own in SETTINGS if own.link == link]
        rows.append(_row("torchft", link, None))
    header = ["link", "method", "H, delay, fragments", "step, ms", "computing"]
    header += ["error of the prediction", "MB out of the interface"]
    return {"time": study.markdown(header, rows)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--torch", required=True, help="a Python interpreter that has torchft")
    python = parser.parse_args().torch
    for program, interpreter, module in (
        ("jaxdec", sys.executable, "node"),
        ("torchft", python, "peer"),
    ):
        if (program, None) not in _timings():
            measure(interpreter, module)
    study.report(HERE, tables())


if __name__ == "__main__":
    main()
