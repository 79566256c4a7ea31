"""Speed of MPI workers beside one with a busy device: python -m experiments.async_engine.busy."""

import itertools
import os
import pathlib
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdec
from experiments import study

FOLDER, RESULTS = pathlib.Path(__file__).parent, "busy.jsonl"
WORKERS, FAST_SECONDS, SLOW_SECONDS = 4, 0.1, 10.0
ROLES = {"none": None, "active": 0, "passive": 1}


def bind_to_core(index: int) -> None:
    """Leaves this process one core, on which XLA runs one program at a time, as on a GPU."""
    os.environ["PJRT_NPROC"] = "1"
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, [cores[index % len(cores)]])


@jax.jit
def work(turns: Any) -> jax.Array:
    """Occupies the device for a time that is proportional to `turns`."""
    return jax.lax.fori_loop(0, turns, lambda _, x: jnp.cos(x), 0.0)


def turns_for(seconds: float) -> int:
    """Returns the argument with which `work` takes about `seconds` of CPU time."""
    trial = 10**7
    work(1).block_until_ready()
    began = time.process_time()
    work(trial).block_until_ready()
    return int(trial * seconds / (time.process_time() - began))


def loss(model: jax.Array, turns: jax.Array) -> jax.Array:
    """Returns a quadratic loss. The batch says how long it takes."""
    return jnp.mean((model - work(turns[0])) ** 2)


def measure(mode: str, role: str, turns: int) -> dict[str, Any]:
    """Trains with a slow worker in the given role, and returns the speeds of the others."""

    def batches(node: int) -> Iterator[np.ndarray]:
        yield np.ones(1, np.int32)  # The first batch also serves to compile.
        while True:
            time.sleep(FAST_SECONDS)
            yield np.full(1, turns if node == ROLES[role] else 1, np.int32)

    summary = jaxdec.fit(
        np.zeros(100_000, np.float32),
        loss,
        train=jaxdec.each_node(batches),
        optimizer=optax.sgd(0.1),
        topology="complete_bipartite",
        asynchronous={"mode": mode},
        nodes=WORKERS,
        batch_size=WORKERS,
        steps=120,
        eval_every=120,
        verbose=False,
    ).summary
    rates = [x for i, x in enumerate(summary["steps_per_second_workers"]) if i != ROLES[role]]
    counts = {name: summary[name] for name in ("workers_lost", "averages_per_step")}
    return {"mode": mode, "role": role, "rates": rates, **counts}


def table() -> str:
    """Returns the README's table."""
    lines = study.read_lines(FOLDER, RESULTS)
    usual = {line["mode"]: np.mean(line["rates"]) for line in lines if line["role"] == "none"}
    rows = [
        [
            line["mode"],
            line["role"],
            f"{np.mean(line['rates']):.2f} ({min(line['rates']):.2f} … {max(line['rates']):.2f})",
            f"{100 * np.mean(line['rates']) / usual[line['mode']]:.1f} %",
            f"{line['averages_per_step']:.2f}",
            str(line["workers_lost"]),
        ]
        for line in lines
    ]
    header = ["mode", "slow worker", "steps/s of the others", "share", "averages per step", "lost"]
    return study.markdown(header, rows)


def main() -> None:
    """Starts the workers, each of which runs this function too."""
    if (rank := os.environ.get("OMPI_COMM_WORLD_RANK")) is None:
        launch = ["-m", "jaxdec", "launch", "--engine=async", f"--processes={WORKERS}", __file__]
        environment = os.environ | {"PYTHONPATH": str(FOLDER.parents[1])}
        subprocess.run([sys.executable, *launch], check=True, env=environment)
        study.report(FOLDER, {"busy": table()})
        return
    bind_to_core(int(rank))
    jaxdec.initialize(engine="async")
    turns = turns_for(SLOW_SECONDS)
    lines = [measure(*case, turns) for case in itertools.product(("delta", "strict"), ROLES)]
    if jaxdec.is_first_process():
        study.write_lines(FOLDER, lines, RESULTS)


if __name__ == "__main__":
    main()
