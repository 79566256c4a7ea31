"""Compares gossip and all-reduce under engine="spmd" with one random straggler per step.

Run under mpirun, on the emulated cluster: python -m experiments.runtime_model.lockstep
"""

import json
import os
import pathlib
import time

import jax
import numpy as np

from configs import default
from experiments.study import markdown, read_lines
from jaxdec import topology as topologies
from jaxdec.distributed import hosts
from jaxdec.distributed.launchers import Job
from jaxdec.run.build import build
from jaxdec.runtime_model.compute import Compute
from jaxdec.runtime_model.model import Work, ends
from jaxdec.runtime_model.network import Link, Network

HERE, FILE = pathlib.Path(__file__).parent, "lockstep.jsonl"
PROCESSES = (2, 4)
WARM, STEPS = 6, 40
SLEEP = 0.1  # The straggler's delay in seconds.
METHODS = {
    "all-reduce": {"algorithm.name": "allreduce", "algorithm.optimizer": "momentum"},
    "one-peer ring": {"algorithm.name": "dsgd", "topology.name": "one_peer_ring"},
    "ring": {"algorithm.name": "dsgd", "topology.name": "ring"},
}


def sleeps(processes: int) -> np.ndarray:
    """Returns the delays in seconds, with shape [steps, processes] and one straggler per step."""
    drawn = np.random.default_rng(3).integers(processes, size=(WARM + STEPS, 1))
    return SLEEP * (drawn == np.arange(processes))


def seconds(method: str, drawn: np.ndarray) -> float:
    """Returns this process's mean step time under the given delays."""
    processes = drawn.shape[1]
    config = default.get_config()
    config.nodes, config.batch_size = processes, 8 * processes
    config.steps = len(drawn)
    config.model.hidden = (64,)
    config.update_from_flattened_dict(METHODS[method])
    run = build(config)
    state, step, batches = run.program.initial_state(), run.program.train_step(), run.data.batches()
    batch = run.program.placement.put_batch(next(batches))
    began = 0.0
    for number, row in enumerate(drawn):
        if number == WARM:
            began = time.perf_counter()
        time.sleep(row[jax.process_index()])
        state, _ = step(state, batch, phase=run.program.phases[number % len(run.program.phases)])
        jax.block_until_ready(state)
    return (time.perf_counter() - began) / STEPS


def missing() -> list[int]:
    """Returns the process counts that have not been measured yet."""
    done = read_lines(HERE, FILE) if (HERE / FILE).exists() else []
    return [each for each in PROCESSES if each not in {line["processes"] for line in done}]


def predicted(method: str, processes: int, alike: float) -> float:
    """Predicts the step time, given the time `alike` of a step without stragglers."""
    graphs = {"one-peer ring": topologies.one_peer_ring, "ring": topologies.ring}
    graph = graphs.get(method, topologies.complete)(processes)
    drawn = [row[:, np.newaxis] + alike for row in sleeps(processes)]
    network = Network(Link(float("inf")))
    found = list(ends(drawn, Work(Compute(alike), 0.0), network, graph, "none"))
    return float((found[-1].mean() - found[WARM - 1].mean()) / STEPS)


def table() -> str:
    """Returns a table with one row per method and process count."""
    lines = read_lines(HERE, FILE)
    rows = []
    for alike, slept in zip(lines[::2], lines[1::2], strict=True):
        said = predicted(slept["method"], slept["processes"], alike["seconds"])
        seen = slept["seconds"]
        shown = [f"{1e3 * each:.1f}" for each in (alike["seconds"], seen, said)]
        error = f"{100 * (said / seen - 1):+.0f} %"
        rows.append([str(slept["processes"]), slept["method"], *shown, error])
    return markdown(
        ["processes", "method", "no straggler", "one straggler", "predicted", "error"], rows
    )


def main() -> None:
    """Times each method with and without stragglers. Process 0 writes the results."""
    rank, size = (int(os.environ[f"OMPI_COMM_WORLD_{what}"]) for what in ("RANK", "SIZE"))
    with hosts.connect(Job("10.77.0.1:9999", size, rank), 60.0, 60.0):
        for method in METHODS:
            if size == 2 and method == "ring":
                continue
            for sleep in (0.0, SLEEP):
                drawn = sleeps(size) * (sleep / SLEEP)
                found = seconds(method, drawn)
                line = {"processes": size, "method": method, "sleep": sleep, "seconds": found}
                if rank == 0:
                    with (HERE / FILE).open("a") as file:
                        file.write(json.dumps(line) + "\n")


if __name__ == "__main__":
    main()
