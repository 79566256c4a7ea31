"""Compares AD-PSGD with all-reduce, D-PSGD and a parameter server in simulated time.

Run: python -m experiments.ad_psgd.run
     data: jaxdec data prepare fashion_mnist

Writes results.jsonl and time.png, and updates the README's tables. Finished runs are skipped.
"""

import json
import pathlib
import tempfile
from collections.abc import Callable
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from ml_collections import ConfigDict
from rich.progress import track

from configs import default
from experiments.study import (
    Cell,
    Results,
    Study,
    difference,
    markdown,
    mean_and_error,
    read_lines,
    report,
)
from jaxdec.engines.simulator.timing import simulate_timing
from jaxdec.loop.run_context import keep_compiled
from jaxdec.studies.outcome import RATE
from jaxdec.studies.tuning import MethodResult
from jaxdec.trainer.trainer import simulate

HERE = pathlib.Path(__file__).parent
METHODS: dict[str, dict[str, Any]] = {
    "AD-PSGD": {
        "clock.method": "ad_psgd",
        "algorithm.name": "dmsgd",
        "topology.name": "complete_bipartite",
    },
    "all-reduce": {
        "clock.method": "allreduce",
        "algorithm.name": "allreduce",
        "topology.name": "complete",
    },
    "D-PSGD": {
        "clock.method": "dpsgd",
        "algorithm.name": "awc_dmsgd",
        "topology.name": "ring",
    },
    "parameter server": {
        "clock.method": "parameter_server",
        "algorithm.name": "dmsgd",
        "topology.name": "complete",
    },
}
STRICT = METHODS["AD-PSGD"] | {"asynchronous.mode": "strict"}
# ImageNet epochs with 16 workers and 32 images per gradient.
WORKERS, EPOCHS, EPOCH_STEPS = 16, 4, 1_281_167 // (16 * 32)
SLOW = (2, 10, 100)
SIZES = (1, 2, 4, 8, 16, 32, 64, 128)
# The learning rates of the training runs, which have eight workers.
RATES = (0.01, 0.03, 0.1, 0.3)
CONDITIONS = {"equal speed": {}, "one 10× slow": {"clock.preset": "slow_worker_10x"}}
IMAGES, TARGET = 60_000, 0.86


def get_config() -> ConfigDict:
    """Returns a config with ResNet-50's gradient time and model size, on 10 Gb/s links."""
    config = default.get_config()
    config.algorithm.name = "dmsgd"
    config.clock.seconds, config.clock.spread = 0.2, 0.1
    config.clock.model_bytes = 102.2e6
    config.clock.bandwidth, config.clock.latency = 1.25e9, 1e-4
    config.algorithm.momentum = 0.9
    return config


def trained_config() -> ConfigDict:
    """Returns a config that trains an MLP on Fashion-MNIST with ResNet-50's simulated timing."""
    config = get_config()
    config.data.name = "fashion_mnist"
    config.model.hidden = (64,)
    config.batch_size = 256
    config.steps = 4 * IMAGES // 256
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.steps // 10
    config.algorithm.weight_decay = 1e-4
    config.eval_every = IMAGES // 256 // 4
    return config


def slow_cases() -> dict[tuple[str, str], dict[str, Any]]:
    """Returns overrides for each method with a slow worker, a slow link or a shared network."""
    presets = {f"{what} {x}×": f"slow_{what}_{x}x" for what in ("worker", "link") for x in SLOW}
    conditions = {"none": None} | presets | {"shared network": "shared_network"}
    sizes = {"nodes": WORKERS, "steps": EPOCHS * EPOCH_STEPS}
    return {
        (method, condition): fields | sizes | ({"clock.preset": preset} if preset else {})
        for method, fields in (METHODS | {"AD-PSGD, strict": STRICT}).items()
        for condition, preset in conditions.items()
    }


def speed_cases() -> dict[tuple[str, int], dict[str, Any]]:
    """Returns overrides for each method and each worker count that it supports."""
    least = {"AD-PSGD": 2, "D-PSGD": 3}
    return {
        (method, n): fields | {"nodes": n, "steps": 500}
        for method, fields in METHODS.items()
        for n in SIZES
        if n >= least.get(method, 1)
    }


def _cell(method: str, condition: str) -> Cell:
    return Cell(METHODS[method] | CONDITIONS[condition], [r * _scale(method) for r in RATES])


def _scale(method: str) -> float:
    """Returns the learning rate factor. A server applies all workers' gradients to one model."""
    return 1 / 8 if method == "parameter server" else 1.0


training = Study(
    HERE,
    trained_config,
    {
        f"{condition}: {method}": _cell(method, condition)
        for condition in CONDITIONS
        for method in METHODS
    },
)


def train(config: ConfigDict) -> dict[str, Any]:
    """Returns a run's summary, with [virtual seconds, test accuracy] for each evaluation."""
    with tempfile.TemporaryDirectory() as folder:
        summary = simulate(config, folder)
        lines = read_lines(pathlib.Path(folder), "metrics.jsonl")
    curve = [[x["virtual_seconds"], x["eval/accuracy"]] for x in lines if "eval/loss" in x]
    return summary | {"curve": curve}


def do(
    added: list[dict[str, Any]],
    config: Callable[[], ConfigDict],
    run: Callable[[ConfigDict], dict[str, Any]],
) -> None:
    """Runs the cases that are missing from results.jsonl and appends their results."""
    path = HERE / "results.jsonl"
    results = Results(HERE)
    for overrides in track([each for each in added if each not in results], "runs"):
        configured = config()
        configured.update_from_flattened_dict(overrides)
        line = {"overrides": overrides} | run(configured)
        with path.open("a") as file:
            file.write(json.dumps(line) + "\n")


def tables() -> dict[str, str]:
    """Returns the README's tables from results.jsonl."""
    results, trained = Results(HERE), training.outcomes()
    return {
        "slow worker": _slow_table(results, "worker"),
        "slow link": _slow_table(results, "link"),
        "shared network": markdown(
            ["method", "alone", "shared", "growth"],
            [
                [method, *_growth(results, method, ["none", "shared network"])]
                for method in (*METHODS, "AD-PSGD, strict")
            ],
        ),
        "pairs": markdown(
            ["condition", "exchanges per gradient", "staleness", "own", "gap", "gap, uniform"],
            [
                [condition, *_pairs(results.line(overrides))]
                for (method, condition), overrides in slow_cases().items()
                if method == "AD-PSGD"
            ],
        ),
        "speed": _speed_table(results),
        "traffic": markdown(
            ["method", *map(str, SIZES[1:])],
            [[method, *(_sent(results, method, n) for n in SIZES[1:])] for method in METHODS],
        ),
        "training": markdown(
            [
                *("workers", "method", "rate", "test accuracy, %", "− all-reduce"),
                *("virtual s", f"virtual s to {100 * TARGET:.0f} %"),
            ],
            [
                [condition, method, *_trained(trained, method, condition)]
                for condition in CONDITIONS
                for method in METHODS
            ],
        ),
    }


def _epoch(line: dict[str, Any]) -> float:
    """Returns the epoch time divided by the time of computing its gradients."""
    return line["virtual_seconds"] / (EPOCHS * EPOCH_STEPS * get_config().clock.seconds)


def _growth(results: Results, method: str, conditions: list[str]) -> list[str]:
    times = [_epoch(results.line(slow_cases()[method, condition])) for condition in conditions]
    return [*(f"{each:.2f}" for each in times), f"{100 * (times[-1] / times[0] - 1):+.1f} %"]


def _slow_table(results: Results, what: str) -> str:
    conditions = ["none", *(f"{what} {x}×" for x in SLOW)]
    rows = [
        [method, *_growth(results, method, conditions)]
        for method in ("AD-PSGD", "AD-PSGD, strict", "all-reduce", "D-PSGD", "parameter server")
    ]
    return markdown(["method", "none", *(f"{x}×" for x in SLOW), "growth to 100×"], rows)


def _pairs(line: dict[str, Any]) -> list[str]:
    gradients = line["nodes"] * line["steps"]
    return [
        f"{line['exchanges'] / gradients:.3f}",
        f"{line['staleness_mean']:.1f}, max {line['staleness_max']:,}",
        f"{line['own_staleness_mean']:.2f}, max {line['own_staleness_max']:,}",
        f"{line['mixing_gap']:.4f}",
        f"{line['mixing_gap_uniform']:.4f}",
    ]


def _speed_table(results: Results) -> str:
    rows = []
    for method in METHODS:
        row = [method]
        for n in SIZES:
            if (overrides := speed_cases().get((method, n))) is None:
                row.append("–")
                continue
            rate = results.line(overrides)["gradients_per_virtual_second"]
            row.append(f"{rate:.1f} ({100 * rate / _line(n):.0f} %)")
        rows.append(row)
    rows.append(["linear scaling", *(f"{_line(n):.0f}" for n in SIZES)])
    return markdown(["method", *map(str, SIZES)], rows)


def _line(n: int) -> float:
    return n / get_config().clock.seconds


def _sent(results: Results, method: str, n: int) -> str:
    if (overrides := speed_cases().get((method, n))) is None:
        return "–"
    line, exchanges = results.line(overrides), ""
    if "exchanges" in line:
        exchanges = f" ({line['exchanges'] / (line['nodes'] * line['steps']):.2f})"
    return f"{line['bytes_per_gradient'] / 1e6:.0f}{exchanges}"


def _seconds_to_target(line: dict[str, Any]) -> float:
    """Returns the virtual time at which the target accuracy was first reached, or infinity."""
    return next((s for s, accuracy in line["curve"] if accuracy >= TARGET), float("inf"))


def _trained(outcomes: dict[str, MethodResult], method: str, condition: str) -> list[str]:
    outcome = outcomes[f"{condition}: {method}"]
    accuracy = 100 * outcome.values("eval/accuracy")
    theirs = 100 * outcomes[f"{condition}: all-reduce"].values("eval/accuracy")
    reached = np.array(
        [_seconds_to_target(line) for line in [each.summary for each in outcome.runs]]
    )
    scale = "/8" * (method == "parameter server")
    return [
        f"{outcome.settings[RATE] / _scale(method):g}{scale}" + "†" * len(outcome.edges),
        mean_and_error(accuracy),
        "" if method == "all-reduce" else difference(accuracy, theirs),
        mean_and_error(outcome.values("virtual_seconds"), 1),
        mean_and_error(reached, 1) if np.isfinite(reached).all() else "not reached",
    ]


def plot() -> Figure:
    """Plots throughput against worker count, and accuracy against virtual time."""
    results, trained = Results(HERE), training.outcomes()
    figure = Figure(figsize=(13, 4), layout="constrained")
    speed, *panels = figure.subplots(1, 3)
    for index, method in enumerate(METHODS):
        style: dict[str, Any] = {"color": f"C{index}", "label": method}
        rates = {
            n: results.line(overrides)["gradients_per_virtual_second"]
            for (name, n), overrides in speed_cases().items()
            if name == method
        }
        speed.plot(list(rates), list(rates.values()), marker="o", markersize=4, **style)
        for axes, condition in zip(panels, CONDITIONS, strict=True):
            lines = [each.summary for each in trained[f"{condition}: {method}"].runs]
            curves = np.array([line["curve"] for line in lines])
            seconds, accuracy = curves.mean(axis=0).T
            axes.plot(seconds, 100 * accuracy, marker=".", **style)
    speed.plot(SIZES, [_line(n) for n in SIZES], "k:", label="linear scaling")
    speed.set_xscale("log", base=2)
    speed.set_yscale("log", base=2)
    speed.set_xticks(SIZES, map(str, SIZES))
    ticks = [5 * n for n in SIZES]
    speed.set_yticks(ticks, map(str, ticks))
    speed.set(xlabel="workers", ylabel="gradients per virtual second", title="speed")
    for axes, condition in zip(panels, CONDITIONS, strict=True):
        axes.axhline(100 * TARGET, color="k", linewidth=0.8, linestyle=":")
        axes.set_xscale("log")
        axes.set(xlabel="virtual seconds", ylabel="test accuracy, mean model, %")
        axes.set_ylim(70, 89)
        axes.set_title(f"eight workers, {condition}")
    for axes in (speed, *panels):
        axes.grid(alpha=0.3)
    speed.legend(fontsize="small")
    return figure


def main() -> None:
    keep_compiled()
    do([*slow_cases().values(), *speed_cases().values()], get_config, simulate_timing)
    training.run_by(lambda added: do(added, trained_config, train))
    report(HERE, tables())
    plot().savefig(HERE / "time.png", dpi=130)


if __name__ == "__main__":
    main()
