"""Measures the asynchronous engine in real time: exchanges, a stress test and slow workers.

Run: python -m experiments.async_engine.run   (up to half an hour on an idle machine)
     with mpi4py and Open MPI: pip install 'jaxdec[async]'

Writes results.jsonl and steps.png, and updates the README's tables. Finished runs are skipped.
"""

import json
import os
import pathlib
import subprocess
import sys
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from rich.progress import track

from experiments.async_engine import busy
from experiments.study import markdown, read_lines, report

HERE = pathlib.Path(__file__).parent
NODE = [sys.executable, "-m", "experiments.async_engine.node"]
MPIRUN = [
    str(pathlib.Path(sys.executable).parent / "mpirun"),
    *("--allow-run-as-root", "--oversubscribe", "--with-ft", "ulfm", "-n", "4"),
]
TRANSPORTS = {"threads": NODE, "MPI": [*MPIRUN, *NODE]}
# Four workers with 25 M float32 parameters and random gradient times.
LARGE = ["--seconds=0.2", "--random", "--checks", "--exchanges=560"]
STRESS = ["--workers=16", "--rows=1000", "--seconds=0.05", "--random", "--late=0.01"]
STRESS += ["--kicks", "--checks", "--run-seconds=60"]
# 6.4 M float32 parameters and 0.2 s per gradient. One worker is slower by each of FACTORS.
STEPS = ["--rows=6400", "--seconds=0.2", "--kicks", "--run-seconds=16", "--slow"]
FACTORS = (1, 10, 40)
ROLES = ("active", "passive")  # The roles of workers 0 and 1.
REPEATS = 1
LABELS = {"threads": "AD-PSGD, threads", "MPI": "AD-PSGD, MPI", "all-reduce": "all-reduce, MPI"}
# Make glibc reuse freed memory, because mapping new pages takes longer than an exchange.
KEEPING = {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(2**35), "MALLOC_ARENA_MAX": "1"}


def cases() -> dict[str, list[str]]:
    """Returns the command of each named case, in the order of execution."""
    found = {f"{transport}, pure gossip": [*run, *LARGE] for transport, run in TRANSPORTS.items()}
    found["stress"] = [*NODE, *STRESS]
    slow = [f"{ROLES.index(role)}:{factor}" for factor, role in slow_workers()]
    for repeat in range(REPEATS):
        for transport, command in TRANSPORTS.items():
            found[f"{transport}, steps, {repeat}"] = [*command, *STEPS, *slow]
        lockstep = [*TRANSPORTS["MPI"], "--method=allreduce", *STEPS]
        found[f"all-reduce, steps, {repeat}"] = [*lockstep, *(f"0:{x}" for x in FACTORS)]
    return found


def slow_workers() -> list[tuple[int, str]]:
    """Returns the (slowdown, role) of the slow worker in each run."""
    return [(x, role) for x in FACTORS for role in (ROLES if x > 1 else ROLES[:1])]


def measure(command: list[str]) -> list[dict[str, Any]]:
    """Runs a command and returns the JSON lines that it printed.

    Raises:
      RuntimeError: If it printed none.
    """
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"} | KEEPING
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600)
    lines = [line for line in done.stdout.splitlines() if line.startswith("{")]
    if not lines:
        raise RuntimeError(f"{' '.join(command)} measured nothing: {done.stderr[-2000:]}")
    return [json.loads(line) for line in lines]


def results() -> dict[str, dict[str, Any]]:
    """Returns the stored results by name."""
    path = HERE / "results.jsonl"
    return {line["name"]: line for line in read_lines(HERE)} if path.exists() else {}


def tables() -> dict[str, str]:
    """Returns the README's tables, with one row per finished run."""
    found = results()
    exchanges = [
        [name, *_exchanges(found[name]["runs"][0])]
        for name in (*(f"{transport}, pure gossip" for transport in TRANSPORTS), "stress")
        if name in found
    ]
    steps = [
        [LABELS[method], f"{factor}×", role if factor > 1 else "", *_steps(method, factor, role)]
        for method in _measured(found)
        for factor, role in slow_workers()
        if method != "all-reduce" or role == ROLES[0]
    ]
    return {
        "busy": busy.table(),
        "exchanges": markdown(
            ["run", "exchanges", "ms per exchange", "drift", "torn", "idle: unequal"], exchanges
        ),
        "steps": markdown(
            [
                "method",
                "slowdown",
                "slow worker's role",
                "steps/s of the others",
                "share",
                "slow worker's steps/s",
            ],
            steps,
        ),
    }


def _measured(found: dict[str, dict[str, Any]]) -> list[str]:
    """Returns the methods whose step rates have been measured."""
    return [method for method in LABELS if f"{method}, steps, 0" in found]


def _exchanges(line: dict[str, Any]) -> list[str]:
    low, median, high = (1e3 * each for each in line["exchange_seconds"])
    return [
        f"{line['exchanges']:,}",
        f"{median:.0f} ({low:.0f} … {high:.0f})",
        f"{line['drift']:.1e}",
        str(line["torn"]),
        f"{line['idle']:,}: {line['idle_unequal']}",
    ]


def rates(method: str, factor: int, role: str) -> np.ndarray:
    """Returns the steps per second with shape [repeats, workers]. The slow worker is last."""
    slow, found = ROLES.index(role), results()
    lines = [
        line["steps_per_second"]
        for repeat in range(REPEATS)
        for line in found[f"{method}, steps, {repeat}"]["runs"]
        if (line["factor"], line["slow"]) == (factor, slow)
    ]
    return np.roll(lines, -1 - slow, axis=1)


def _steps(method: str, factor: int, role: str) -> list[str]:
    every, alike = rates(method, factor, role), rates(method, 1, ROLES[0])
    others = every[:, :-1]
    return [
        f"{others.mean():.2f} ({others.min():.2f} … {others.max():.2f})",
        f"{100 * others.mean() / alike.mean():.1f} %",
        f"{every[:, -1].mean():.2f}",
    ]


def plot() -> Figure:
    """Plots the step rate of the other workers against the slowdown of one."""
    figure = Figure(figsize=(6, 4), layout="constrained")
    axes = figure.subplots()
    for method in _measured(results()):
        others = [rates(method, factor, ROLES[0])[:, :-1].mean() for factor in FACTORS]
        axes.plot(FACTORS, others, marker="o", label=LABELS[method])
    alone = [5 / factor for factor in FACTORS]
    axes.plot(FACTORS, alone, "k:", linewidth=0.8, label="gradient rate of the slow worker")
    axes.set(xscale="log", yscale="log")
    axes.set_xticks(FACTORS, [f"{factor}×" for factor in FACTORS])
    axes.set_yticks([0.1, 0.5, 1, 5], ["0.1", "0.5", "1", "5"])
    axes.minorticks_off()
    axes.set(
        xlabel="slowdown of one of four workers", ylabel="steps per second of the other workers"
    )
    axes.grid(alpha=0.3)
    axes.legend()
    return figure


def main() -> None:
    done = results()
    for name, command in track([(n, c) for n, c in cases().items() if n not in done], "runs"):
        line = {"name": name, "runs": measure(command)}
        with (HERE / "results.jsonl").open("a") as file:
            file.write(json.dumps(line) + "\n")
    report(HERE, tables())
    plot().savefig(HERE / "steps.png", dpi=130)


if __name__ == "__main__":
    main()
