"""Trains on 128 GPUs' worth of workers that share a network, in simulated time.

Run: python -m experiments.ad_psgd.many_workers
     data: jaxdec data prepare fashion_mnist

Adds to results.jsonl, and updates the README's tables and averages.png. Finished runs are skipped.
"""

import pathlib
import tempfile
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from ml_collections import ConfigDict

from experiments.ad_psgd import run
from experiments.study import Cell, Study, difference, markdown, mean_and_error, read_lines, report
from jaxdec.errors import TrainingDivergedError
from jaxdec.loop.run_context import keep_compiled
from jaxdec.studies.outcome import RATE
from jaxdec.studies.tuning import MethodResult
from jaxdec.trainer.trainer import simulate

GPUS, PER_HOST, IMAGES, EPOCHS, BYTES = 128, 4, 60_000, 10, 102.2e6
PAPER = run.METHODS["AD-PSGD"] | {"topology.name": "odd_hops"}
# A host is one worker, with four times the batch and a quarter of the bytes.
FAST = {"nodes": GPUS // PER_HOST, "clock.workers_per_host": 1}
FAST_FORMAT = {"wire_dtype": "int8", "clock.model_bytes": BYTES / 4}
METHODS: dict[str, dict[str, Any]] = {
    "AD-PSGD, a worker per GPU": PAPER,
    "the same, strict": PAPER | {"asynchronous.mode": "strict"},
    "AD-PSGD, layout of `:fast`": PAPER | FAST | FAST_FORMAT,
    "D-PSGD": run.METHODS["D-PSGD"],
    "all-reduce": run.METHODS["all-reduce"],
    "all-reduce, half the bytes": run.METHODS["all-reduce"] | {"clock.model_bytes": BYTES / 2},
}
MILLISECONDS = (150, 20)
# Further step times for a worker per GPU, which give other numbers of averages per step.
CURVE = (1500, 300, 150, 20)
RATES = (0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0)
TARGETS = (0.78, 0.80, 0.83)


def get_config() -> ConfigDict:
    """Returns the config for hosts with four GPUs and one shared card of 25 Gbit/s."""
    config = run.get_config()
    config.data.name, config.model.hidden = "fashion_mnist", (64,)
    config.schedule.name, config.algorithm.weight_decay = "cosine", 1e-4
    config.nodes, config.batch_size = GPUS, 32 * GPUS
    config.steps = EPOCHS * IMAGES // config.batch_size
    config.schedule.warmup_steps = config.steps // 10
    config.eval_every, config.eval_nodes = 5, False
    config.clock.bandwidth, config.clock.workers_per_host = 25e9 / 8, PER_HOST
    config.clock.traffic_share = 0.9
    return config


def _cell(method: str, milliseconds: int) -> Cell:
    # A burst of other traffic lasts ten steps on average, so that each run meets several.
    times = {"clock.seconds": milliseconds / 1000, "clock.traffic_seconds": milliseconds / 100}
    return Cell({"nodes": GPUS} | METHODS[method] | times, RATES)


PER_GPU = next(iter(METHODS))
CASES = [(method, ms) for ms in MILLISECONDS for method in METHODS]
CASES += [(PER_GPU, ms) for ms in CURVE if ms not in MILLISECONDS]
training = Study(
    run.HERE,
    get_config,
    {f"{method}, {ms} ms": _cell(method, ms) for method, ms in CASES},
)


def train(config: ConfigDict) -> dict[str, Any]:
    """Returns the figures of a run that the tables need."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            summary = simulate(config, folder)
        except TrainingDivergedError:
            return {"eval/accuracy": 0.0}
        lines = read_lines(pathlib.Path(folder), "metrics.jsonl")
    curve = [[x["virtual_seconds"], x["eval/accuracy"]] for x in lines if "eval/loss" in x]
    kept = "eval/accuracy", "virtual_seconds", "exchanges", "nodes", "steps", "jax"
    return {name: summary[name] for name in kept if name in summary} | {"curve": curve}


def _averages(outcome: MethodResult) -> np.ndarray:
    return 2 * outcome.values("exchanges") / outcome.values("nodes") / outcome.values("steps")


def _seconds_to(target: float, outcome: MethodResult) -> str:
    curves = (line["curve"] for line in [each.summary for each in outcome.runs])
    reached = [next((s for s, accuracy in each if accuracy >= target), None) for each in curves]
    if None in reached:
        return f"{len(reached) - reached.count(None)} of {len(reached)} runs"
    return mean_and_error(np.array(reached), 1)


def _learned(outcomes: dict[str, MethodResult], method: str, ms: int) -> list[str]:
    """Returns the averages per step, the rate, the accuracy, and its difference from all-reduce."""
    outcome = outcomes[f"{method}, {ms} ms"]
    accuracy = 100 * outcome.values("eval/accuracy")
    theirs = 100 * outcomes[f"all-reduce, {MILLISECONDS[0]} ms"].values("eval/accuracy")
    return [
        f"{_averages(outcome).mean():.2f}" if "exchanges" in outcome.runs[0].summary else "",
        f"{outcome.settings[RATE]:g}" + "†" * len(outcome.edges),
        mean_and_error(accuracy),
        "" if method.startswith("all-reduce") else difference(accuracy, theirs),
    ]


def tables() -> dict[str, str]:
    """Returns the README's tables from results.jsonl."""
    outcomes = training.outcomes()
    learned = ["averages per step", "rate", "test accuracy, %", "− all-reduce"]
    found = {
        "averages": markdown(
            ["step, ms", *learned], [[str(ms), *_learned(outcomes, PER_GPU, ms)] for ms in CURVE]
        )
    }
    for ms in MILLISECONDS:
        seconds = {x: outcomes[f"{x}, {ms} ms"].values("virtual_seconds").mean() for x in METHODS}
        rows = [
            [
                method,
                *_learned(outcomes, method, ms),
                f"{seconds['all-reduce'] / seconds[method]:.1f}",
                *(_seconds_to(target, outcomes[f"{method}, {ms} ms"]) for target in TARGETS),
            ]
            for method in METHODS
        ]
        times = [f"virtual s to {100 * target:.0f} %" for target in TARGETS]
        found[f"{ms} ms"] = markdown(["method", *learned, "speed of an epoch", *times], rows)
    return found


def plot() -> Figure:
    """Plots the accuracy against the averages per step, and against virtual time."""
    outcomes = training.outcomes()
    figure = Figure(figsize=(13, 4), layout="constrained")
    left, *panels = figure.subplots(1, 1 + len(MILLISECONDS), sharey=True)
    for outcome in (outcomes[f"{PER_GPU}, {ms} ms"] for ms in CURVE):
        left.plot(_averages(outcome), 100 * outcome.values("eval/accuracy"), "C0.")
    baseline = outcomes[f"all-reduce, {MILLISECONDS[0]} ms"].values("eval/accuracy").mean()
    left.axhline(100 * baseline, color="C4")
    left.set(xscale="log", xlabel="averages per step", title=f"{PER_GPU}, after {EPOCHS} epochs")
    left.set(ylim=(60, 88), ylabel="test accuracy of the mean model, %")
    left.set_xticks([0.1, 0.2, 0.5, 1], ["0.1", "0.2", "0.5", "1"])
    for axes, ms in zip(panels, MILLISECONDS, strict=True):
        for method in METHODS:
            curves = np.array(
                [
                    line["curve"]
                    for line in [each.summary for each in outcomes[f"{method}, {ms} ms"].runs]
                ]
            )
            seconds, accuracy = curves.mean(axis=0).T
            axes.plot(seconds, 100 * accuracy, label=method.replace("`", ""))
        axes.set(xscale="log", xlabel="virtual seconds", title=f"steps of {ms} ms")
    for axes in (left, *panels):
        axes.grid(alpha=0.3)
    left.legend(*panels[0].get_legend_handles_labels(), fontsize="small", loc="lower right")
    return figure


def main() -> None:
    keep_compiled()
    training.run_by(lambda added: run.do(added, get_config, train))
    report(run.HERE, tables())
    plot().savefig(run.HERE / "averages.png", dpi=130)


if __name__ == "__main__":
    main()
