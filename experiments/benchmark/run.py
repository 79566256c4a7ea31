"""Compares all synchronous methods on two problems with non-IID data.

Run: python -m experiments.benchmark.run
     data: jaxdec data prepare fashion_mnist

Writes results.jsonl and two figures, and updates the README's tables. Finished rows are skipped.
"""

import itertools
import pathlib
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter

import jaxdec
from experiments import study
from jaxdec.loop.run_context import keep_compiled

HERE = pathlib.Path(__file__).parent
# The reported metric of each problem, and its label.
PROBLEMS = {
    "least_squares": ("eval/loss", "log₁₀ error"),
    "fashion_mnist": ("eval/accuracy", "test accuracy, %"),
}
TOP_K = {"compressor": "top_k", "keep": 0.1}
ONE_PEER = {"topology": "one_peer_exponential"}
LOCAL = {"optimizer": "dsgd", "local_steps": 10}
REFERENCE = "allreduce"
GROUPS: dict[str, dict[str, dict[str, Any]]] = {
    "SGD and momentum": {
        REFERENCE: {"algorithm": {"optimizer": "momentum"}},
        "dsgd": {},
        "dmsgd": {},
        "awc_dmsgd": {},
        "da_dmsgd": {},
        "dsgd_ac": {},
        "slowmo": {},
        "qg_dmsgd": {},
        "decentlam": {},
    },
    "bias correction": {
        "d2_dmsgd, lazy ring": {"topology": {"name": "ring", "lazy": True}},
        "exact_diffusion": {},
        "gradient_tracking": {},
        "momentum_tracking": {},
        "relay_sgd, binary tree": {"topology": "binary_tree"},
    },
    "adaptive, and other graphs": {
        "decentralized_adamw": {},
        "accumulated_adamw": {},
        "muon": {},
        "decentralized_adamw, one peer": ONE_PEER,
        "dmsgd, one peer": ONE_PEER,
        "qg_dmsgd, one peer": ONE_PEER,
        "gradient_tracking, one peer": ONE_PEER,
        "sgp, random directed": {"topology": "random_directed"},
    },
    "compression and local steps": {
        "choco": {"algorithm": TOP_K | {"consensus_rate": 0.3}},
        "deep_squeeze": {"algorithm": TOP_K | {"consensus_rate": 0.05}},
        "local_sgd, complete": LOCAL | {"outer": "local_sgd", "topology": "complete"},
        "diloco, complete": LOCAL | {"outer": "diloco", "topology": "complete"},
        "nesterov, one peer": LOCAL | ONE_PEER,
        "noloco, random pairs": LOCAL | {"outer": "noloco", "topology": "random_matching"},
        "gasloc, random pairs": LOCAL | {"outer": "gasloc", "topology": "random_matching"},
    },
}
METHODS = {
    name: {"optimizer": name.partition(",")[0]} | arguments
    for group in GROUPS.values()
    for name, arguments in group.items()
}


def measure(problem: str, method: str) -> dict[str, Any]:
    """Runs one method on one problem, and returns its line of results.jsonl."""
    found = jaxdec.benchmark(problem, {method: METHODS[method]})
    print(found, flush=True)
    runs, (metric, _) = found.outcomes[method], PROBLEMS[problem]
    return {
        "problem": problem,
        "method": method,
        "rate": runs[0].learning_rate,
        "tuning": sorted(found.tuning[method].items()),
        "bytes_per_step": runs[0].bytes_per_step,
        "steps": list(runs[0].history[metric]),
        "curves": [list(run.history[metric].values()) for run in runs],
    }


def _read() -> dict[tuple[str, str], dict[str, Any]]:
    lines = study.read_lines(HERE) if (HERE / "results.jsonl").exists() else []
    return {(line["problem"], line["method"]): line for line in lines}


def _scores(line: dict[str, Any]) -> np.ndarray:
    """Returns the log error or the accuracy in percent, with shape [seeds, evaluations]."""
    curves = np.array(line["curves"])
    return np.log10(curves) if line["problem"] == "least_squares" else 100 * curves


def tables() -> dict[str, str]:
    """Returns the README's table from results.jsonl."""
    lines, rows = _read(), []
    for title, group in GROUPS.items():
        rows.append([f"**{title}**", *[""] * 5])
        for method in group:
            name, comma, graph = method.partition(",")
            row = [f"`{name}`{comma}{graph}"]
            for problem in PROBLEMS:
                line = lines[problem, method]
                row += [study.mean_and_error(_scores(line)[:, -1]), f"{line['rate']:.3g}"]
            rows.append([*row, f"{line['bytes_per_step'] * line['steps'][-1] / 1e6:.0f}"])
    header = ["method", "least squares, log₁₀ error", "rate", "Fashion-MNIST, %", "rate", "MB sent"]
    return {"methods": study.markdown(header, rows)}


def plot(problem: str = "fashion_mnist") -> Figure:
    """Plots each method's mean curve against steps and bytes, with one row per group."""
    lines, figure = _read(), Figure(figsize=(10, 10), layout="constrained")
    panels = figure.subplots(len(GROUPS), 2, sharex="col", sharey="row")
    for (by_step, by_bytes), (title, group) in zip(panels, GROUPS.items(), strict=True):
        for method in dict.fromkeys([REFERENCE, *group]):
            line = lines[problem, method]
            style = "k--" if method == REFERENCE else ".-"
            steps, means = np.array(line["steps"]), _scores(line).mean(0)
            by_step.plot(steps, means, style)
            by_bytes.semilogx(steps * line["bytes_per_step"], means, style, label=method)
        by_step.set_ylabel(PROBLEMS[problem][1])
        by_step.set_title(title, loc="left")
        by_bytes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
    by_step.set_xlabel("step")
    by_bytes.set_xlabel("bytes sent per node")
    by_bytes.xaxis.set_major_formatter(EngFormatter("B"))
    for axes in figure.axes:
        axes.grid(alpha=0.3)
    return figure


def main() -> None:
    keep_compiled()
    lines = _read()
    for cell in itertools.product(PROBLEMS, METHODS):
        if cell not in lines:
            lines[cell] = measure(*cell)
            study.write_lines(HERE, lines.values())
    study.report(HERE, tables())
    for problem in PROBLEMS:
        plot(problem).savefig(HERE / f"{problem}.png", dpi=100)


if __name__ == "__main__":
    main()
