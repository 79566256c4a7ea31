"""Checks correctness and measures throughput on one accelerator, in about fifteen minutes.

Run: python -m experiments.gpu_check --out=gpu.json   (--small for a CPU, in a minute)

1. Compares every algorithm in float32 on this device with the NumPy reference in float64.
2. Measures tokens per second for a 20 M-parameter Llama-style model on 4 and 8 simulated nodes:
   with gossip, without it, with all-reduce, and with nodes run sequentially. If there are several
   devices, it also runs one node per device.
3. Times the three models of `cost/throughput.py` on 1 to 64 simulated nodes: vmapped, node by
   node, and in a torch loop if torch supports the device.

Writes the results, hardware and command as JSON after each stage, and prints tables at the end.
The language model fits a GPU with 16 GB.
"""

import argparse
import contextlib
import dataclasses
import json
import pathlib
import platform
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from rich.console import Console
from rich.table import Table

import jaxdec
from configs import default
from experiments.cost import throughput as simulated
from jaxdec import models
from jaxdec.config import factories
from jaxdec.run import build as runs
from jaxdec.run import precision
from tests.references import algorithms as reference
from tests.support import execution_modes

STEPS = 20
TOLERANCE = 1e-4  # Relative to the largest entry, after 20 steps in float32.
REPEATS = 5
HOW = ("vmapped", "node by node", "torch")
NODES = (4, 8)
NODES_BESIDE_TORCH = (1, 8, 64)
ISOLATED = {"topology.name": "isolated", "allow_unstable": True}
SEQUENTIAL = ISOLATED | {"nodes": 1, "lift": "simulate"}
SMALL = {
    "model.layers": 1,
    "model.width": 64,
    "model.heads": 2,
    "data.context": 32,
    "data.vocabulary": 64,
}


def deviations() -> dict[str, float]:
    """Returns each algorithm's largest deviation from the reference, relative to its scale."""
    n = 8
    A, b = reference.least_squares(n, noise=0.5)
    x0 = np.broadcast_to(np.random.default_rng(1).standard_normal(A.shape[-1]), (n, A.shape[-1]))
    found = {}
    for key, (name, fields) in execution_modes.ALGORITHMS.items():
        # These two need a symmetric graph, and one on which they are stable.
        graph = "ring" if name in ("d2_dmsgd", "decentlam") else "one_peer_exponential"
        topology = jaxdec.topology.by_name(graph, n)
        weights = reference.mixing_matrices(graph, n)
        ours, theirs = dict(fields), dict(fields)
        if name == "slowmo":
            topology, theirs["every"] = jaxdec.topology.with_mean(topology, every=6), 6
        tx = jaxdec.algorithms.by_name(
            name, jaxdec.Gossip(topology, safeguards=False), learning_rate=1e-3, **ours
        )
        data = (A.astype(np.float32), b.astype(np.float32))
        ours_at = execution_modes.run(tx, topology, "simulate", x0.astype(np.float32), data, STEPS)
        gradient = reference.least_squares_gradient(A, b)
        expected = np.stack(
            reference.trajectory(
                name,
                lambda t, weights=weights: weights[t % len(weights)],
                x0,
                gradient,
                lambda t: 1e-3,
                STEPS,
                **theirs,
            )
        )
        found[key] = float(np.abs(ours_at - expected).max() / np.abs(expected).max())
    return found


def build(fields: dict[str, Any]) -> runs.Run:
    """Builds a run with a real model and a placeholder dataset."""
    config = default.get_config()
    config.update_from_flattened_dict(
        {
            "data.name": "tokens",
            "data.folder": "random",
            "data.vocabulary": 8192,
            "data.context": 512,
            "model.name": "gpt",
            "model.style": "llama",
            "model.layers": 6,
            "model.heads": 8,
            "model.width": 448,
            "model.dtype": precision.half_dtype(jax.devices()[0]),
        }
        | fields
    )
    run = runs.build(config, abstract=True)
    model = models.take_apart(factories.make_model(config, run.data.dataset))
    return run.with_program(objective=dataclasses.replace(run.program.objective, pure=model))


def stepper(run: runs.Run) -> Callable[[], float]:
    """Returns a function that runs one topology period and returns the seconds per step."""
    step, state = run.program.train_step(), run.program.initial_state()
    rng = np.random.default_rng(0)

    def tokens(like: Any) -> np.ndarray:
        return rng.integers(0, run.config.data.vocabulary, like.shape).astype(like.dtype)

    batch = run.program.placement.put(jax.tree.map(tokens, run.program.abstract_batch()))

    def take() -> float:
        nonlocal state
        start = time.perf_counter()
        for phase in run.program.phases:
            state, metrics = step(state, batch, phase=phase)
        jax.block_until_ready(metrics)
        return (time.perf_counter() - start) / len(run.program.phases)

    take()
    return take


def median_seconds(run: runs.Run) -> float:
    """Returns the time of a step. The run's state is freed before the next run needs the memory."""
    take = stepper(run)
    return float(np.median([take() for _ in range(REPEATS)]))


def throughput(nodes: int, windows: int, small: bool, lift: str = "simulate") -> dict[str, Any]:
    """Measures the total tokens per second of each variant."""
    fields = {"nodes": nodes, "batch_size": nodes * windows, "lift": lift}
    fields |= SMALL if small else {}
    allreduce = default.ALLREDUCE_ADAM
    built = {
        "gossip": build(fields),
        "without gossip": build(fields | ISOLATED),
        "all-reduce": build(fields | allreduce),
        "one node": build(fields | {"batch_size": windows} | SEQUENTIAL),
    }
    tokens = nodes * windows * built["gossip"].config.data.context
    medians = {name: median_seconds(run) for name, run in built.items()}
    medians["one after another"] = nodes * medians.pop("one node")
    leaves = jax.tree.leaves(built["gossip"].program.model.params)
    return {
        "nodes": nodes,
        "lift": lift,
        "dtype": built["gossip"].config.model.dtype,
        "parameters": sum(leaf.size for leaf in leaves),
        "tokens_per_step": tokens,
        "step_s": medians,
        "tokens_per_second": {name: tokens / value for name, value in medians.items()},
        "gossip_s": medians["gossip"] - medians["without gossip"],
    }


def beside_torch(name: str, nodes: int) -> dict[str, Any]:
    """Measures the best step time of simulated nodes and of a torch loop, in milliseconds."""
    device = "cpu" if jax.default_backend() == "cpu" else "cuda"
    takes: dict[str, Callable[[int], float]] = {
        "vmapped": simulated.stepper(name, nodes, vmapped=True),
        "node by node": simulated.stepper(name, nodes, vmapped=False),
    }
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(simulated.NoTorchError):
            takes["torch"] = loop = simulated.Torch(name, nodes, device)
            stack.callback(loop.close)
        times = {how: min(take(2) for _ in range(REPEATS)) for how, take in takes.items()}
    return {"model": name, "nodes": nodes, "ms": {how: 1000 * s for how, s in times.items()}}


def hardware() -> dict[str, Any]:
    """Returns the device, driver and software versions."""
    device = jax.devices()[0]
    driver = None
    if device.platform == "gpu":
        query = ["nvidia-smi", "--query-gpu=name,driver_version", "--format=csv,noheader"]
        driver = subprocess.run(query, capture_output=True, text=True, check=False).stdout.strip()
    return {
        "device": device.device_kind,
        "driver": driver,
        "jax": jax.__version__,
        "jaxdec": jaxdec.__version__,
        "python": platform.python_version(),
    }


def show(console: Console, found: dict[str, Any]) -> None:
    """Prints the results as tables."""
    numbers = Table(title=f"{found['hardware']['device']}: deviation from the oracle, float32")
    numbers.add_column("algorithm")
    numbers.add_column("relative deviation", justify="right")
    for name, value in found["deviations"].items():
        numbers.add_row(name, f"{value:.1e}")
    speed = Table(title="tokens per second")
    speed.add_column("step")
    for entry in found["throughput"]:
        where = "a device each" if entry["lift"] == "mesh" else "simulated"
        speed.add_column(f"{entry['nodes']} nodes, {where}", justify="right")
    for name in found["throughput"][0]["tokens_per_second"]:
        rates = [entry["tokens_per_second"][name] for entry in found["throughput"]]
        speed.add_row(name, *(f"{rate:,.0f}" for rate in rates))
    steps = Table(title="a step of simulated nodes, ms")
    for column in ("model", "nodes", "vmapped", "node by node", "torch"):
        steps.add_column(column, justify="left" if column == "model" else "right")
    for entry in found["beside_torch"]:
        ms = [f"{entry['ms'].get(how, float('nan')):.1f}" for how in HOW]
        steps.add_row(entry["model"], str(entry["nodes"]), *ms)
    console.print(numbers)
    console.print(speed)
    console.print(steps)


def main(argv: list[str] | None = None) -> int:
    """Runs all checks. Returns 1 if an algorithm deviates from the reference."""
    parser = argparse.ArgumentParser(prog="python -m experiments.gpu_check", description=__doc__)
    parser.add_argument("--out", required=True, type=pathlib.Path, help="the JSON file to write")
    parser.add_argument("--small", action="store_true", help="use sizes that suit a CPU")
    arguments = parser.parse_args(argv)
    if not arguments.out.parent.is_dir():
        parser.error(f"--out={arguments.out}: {arguments.out.parent} does not exist; create it")
    windows, devices = 1 if arguments.small else 8, jax.device_count()
    places = [(nodes, "simulate") for nodes in NODES] + [(devices, "mesh")] * (devices > 1)
    found: dict[str, Any] = {
        "command": "python -m experiments.gpu_check" + " --small" * arguments.small,
        "hardware": hardware(),
        "deviations": deviations(),
        "throughput": [],
        "beside_torch": [],
    }

    def save() -> None:
        arguments.out.write_text(json.dumps(found, indent=1) + "\n")

    save()
    for nodes, lift in places:
        found["throughput"].append(throughput(nodes, windows, arguments.small, lift))
        save()
    for name in simulated.MODELS:
        for nodes in NODES_BESIDE_TORCH[:1] if arguments.small else NODES_BESIDE_TORCH:
            found["beside_torch"].append(beside_torch(name, nodes))
            save()
    show(Console(), found)
    far = [name for name, value in found["deviations"].items() if not value <= TOLERANCE]
    if far:
        print(f"error: {', '.join(far)} deviate by more than {TOLERANCE}", file=sys.stderr)
    return 1 if far else 0


if __name__ == "__main__":
    sys.exit(main())
