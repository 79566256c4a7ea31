"""Times the epochs of AD-PSGD and its baselines on the virtual clock, without training.

Run: python -m experiments.ad_psgd.run

Writes results.jsonl, and updates the README's tables. Finished runs are skipped.
"""

import json
import pathlib
from collections.abc import Callable
from typing import Any

from ml_collections import ConfigDict
from rich.progress import track

from configs import default
from experiments.study import (
    Results,
    markdown,
    report,
)
from jaxdec.engines.simulator.timing import simulate_timing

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


def get_config() -> ConfigDict:
    """Returns a config with ResNet-50's gradient time and model size, on 10 Gb/s links."""
    config = default.get_config()
    config.algorithm.name = "dmsgd"
    config.clock.seconds, config.clock.spread = 0.2, 0.1
    config.clock.model_bytes = 102.2e6
    config.clock.bandwidth, config.clock.latency = 1.25e9, 1e-4
    config.algorithm.momentum = 0.9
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
    results = Results(HERE)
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


def main() -> None:
    do([*slow_cases().values(), *speed_cases().values()], get_config, simulate_timing)
    report(HERE, tables())


if __name__ == "__main__":
    main()
