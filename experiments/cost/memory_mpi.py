"""Memory and time of one MPI process: python -m experiments.cost.memory_mpi [NODES ...]."""

import collections
import contextlib
import ctypes
import functools
import json
import os
import pathlib
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from typing import Any
from unittest import mock

import jax
import optax

import jaxdec
from experiments import study
from experiments.cost import memory_stages as stages
from experiments.cost import timing
from experiments.cost.memory import ALLOCATOR
from jaxdec.loop.reporter import Reporter
from jaxdec.loop.reporting import plots
from jaxdec.loop.store import Store

RESULTS = "ranks.jsonl"  # The ranks append to it.
NODES, WIDTH, STEPS = (2, 4, 8), 1000, 10
MODEL_BYTES = 4 * stages.LAYERS * WIDTH**2
RUNS: dict[str, dict[str, Any]] = {
    "host": {"engine": "host", "optimizer": stages.ALGORITHM},
    "host, optax.adamw": {"engine": "host", "optimizer": optax.adamw(1e-3)},
}


def _resident(field: str) -> int:
    status = pathlib.Path("/proc/self/status").read_text()
    return 1024 * int(status.split(f"{field}:")[1].split()[0])


def _device_bytes() -> int:
    sizes = {}
    for x in jax.live_arrays():
        with contextlib.suppress(RuntimeError, ValueError):  # It may be donated meanwhile.
            if x.size >= WIDTH**2:
                sizes[x.unsafe_buffer_pointer()] = x.nbytes
    return sum(sizes.values())


class Meter:
    """Records the peaks and the CPU time of consecutive stages of a process."""

    def __init__(self) -> None:
        ctypes.CDLL(None).malloc_trim(0)
        self._idle, self._stage, self._cpu = _resident("VmRSS"), "", 0.0
        self.stages: dict[str, collections.Counter[str]] = collections.defaultdict(
            collections.Counter
        )
        self.switch("training")
        self._sampler = threading.Thread(target=self._sample)
        self._sampler.start()

    def _sample(self) -> None:
        while stage := self._stage:
            self.stages[stage] |= {"device": _device_bytes()}
            time.sleep(0.03)

    def switch(self, stage: str) -> None:
        """Ends the current stage and starts another. The empty name ends the measurement."""
        if self._stage:
            self.stages[self._stage] |= {"peak": _resident("VmHWM") - self._idle}
            self.stages[self._stage]["cpu_ms"] += int(1000 * (time.process_time() - self._cpu))
        ctypes.CDLL(None).malloc_trim(0)  # Memory that one stage freed must not count in the next.
        pathlib.Path("/proc/self/clear_refs").write_text("5")  # Resets this process's peak.
        self._stage, self._cpu = stage, time.process_time()
        if not stage:
            self._sampler.join()

    def during(self, stage: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """Returns a version of `function` whose calls count as a stage."""

        def wrapper(*args: Any) -> Any:
            self.switch(stage)
            result = function(*args)
            self.switch("training")
            return result

        return wrapper


def run_rank(root: pathlib.Path) -> None:
    """Trains a tiny model, to load all libraries, and then measures each run with a real one."""
    jaxdec.initialize(engine="host")
    nodes, save = int(os.environ["OMPI_COMM_WORLD_SIZE"]), Reporter.save

    def fit(name: str, width: int) -> None:
        x = stages.examples(width)[:64]
        fields = RUNS[name] | {"steps": STEPS}
        fields |= {"nodes": nodes, "batch_size": 2 * nodes, "eval_batch": 8, "verbose": False}
        model, workdir = functools.partial(stages.make_model, width), root / f"{name}{width}"
        jaxdec.fit(model, stages.loss, train=x, test=x, workdir=workdir, **fields)

    def save_and_wait(reporter: Reporter, *args: Any) -> None:
        save(reporter, *args)
        reporter.context.checkpoints.wait()  # Keeps the background write out of the next stage.

    fit("host", stages.WARM_UP_WIDTH)
    for run in RUNS:
        meter = Meter()
        with (
            mock.patch.object(Reporter, "save", meter.during("checkpoint", save_and_wait)),
            mock.patch.object(Reporter, "evaluate", meter.during("evaluation", Reporter.evaluate)),
            mock.patch.object(Store, "result", meter.during("result", Store.result)),
        ):
            try:
                fit(run, WIDTH)
            finally:
                meter.switch("")
        with (root / RESULTS).open("a") as file:
            for stage, found in meter.stages.items():
                line = {name: round(found[name] / MODEL_BYTES, 2) for name in ("device", "peak")}
                keys = {"stage": f"{run}: {stage}", "nodes": nodes}
                file.write(json.dumps(keys | line | {"cpu_seconds": found["cpu_ms"] / 1000}) + "\n")


def tables() -> dict[str, str]:
    """Returns the README's tables for the host engine."""
    lines = timing.read("memory_mpi")

    def table(field: str, summarize: Callable[[list[float]], str]) -> str:
        def cell(stage: str, n: int) -> str:
            return summarize([x[field] for x in lines if (x["stage"], x["nodes"]) == (stage, n)])

        counts = sorted({line["nodes"] for line in lines})
        names = dict.fromkeys(line["stage"] for line in lines)
        rows = [[stage, *(cell(stage, n) for n in counts)] for stage in names]
        return study.markdown(["stage", *(f"{n} nodes" for n in counts)], rows)

    return {
        "mpi_device": table("device", lambda values: f"{max(values):.1f}"),
        "mpi_memory": table("peak", study.mean_and_error),
    }


def main() -> None:
    """Measures the given node counts again, and updates the results and the README."""
    for nodes in map(int, sys.argv[1:] or NODES):
        with tempfile.TemporaryDirectory() as root:
            launch = ["-m", "jaxdec", "launch", "--engine=host", f"--processes={nodes}"]
            timing.run(
                *launch, __file__, root, PYTHONPATH=str(timing.FOLDER.parents[1]), **ALLOCATOR
            )
            new = study.read_lines(pathlib.Path(root), RESULTS)
        old = timing.read("memory_mpi")
        timing.write("memory_mpi", [x for x in old if x["nodes"] != nodes] + new)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    if "OMPI_COMM_WORLD_SIZE" in os.environ:
        with mock.patch.object(plots, "save_run"):
            run_rank(pathlib.Path(sys.argv[1]))
    else:
        main()
