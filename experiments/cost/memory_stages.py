"""The measured processes of `memory`. Arguments: {train,read,job} FOLDER NODES WIDTH."""

import contextlib
import ctypes
import functools
import gc
import json
import pathlib
import sys
import time
from collections.abc import Callable, Iterator

import jax
import jax.numpy as jnp
import numpy as np

import jaxdec
from jaxdec.config.task import OBJECTS
from jaxdec.loop.results.collect import collect_result
from jaxdec.run.build import build
from jaxdec.tools.export import export
from jaxdec.workdir import stored
from jaxdec.workdir.checkpoint import Checkpoints

ALGORITHM = "accumulated_adamw"
LAYERS, WARM_UP_WIDTH, REPEATS = 15, 8, 15
Measure = Callable[[str], contextlib.AbstractContextManager[None]]


def make_model(width: int, key: jax.Array) -> list[jax.Array]:
    """Returns the square matrices of an MLP."""
    initialize = jax.nn.initializers.lecun_uniform()
    layers = 1 if width == WARM_UP_WIDTH else LAYERS
    return [initialize(each, (width, width)) for each in jax.random.split(key, layers)]


def loss(model: list[jax.Array], x: jax.Array) -> jax.Array:
    """Returns the MLP's squared reconstruction error."""
    return jnp.mean((functools.reduce(lambda h, w: jnp.tanh(h @ w), model, x) - x) ** 2)


def examples(width: int) -> np.ndarray:
    """Returns the random data used for both training and evaluation."""
    return np.random.default_rng(0).normal(size=(256, width)).astype("f")


def _status(field: str) -> int:
    """Returns one of this process's memory counters in bytes."""
    return 1024 * int(
        pathlib.Path("/proc/self/status").read_text().split(f"{field}:")[1].split()[0]
    )


@contextlib.contextmanager
def measured(folder: pathlib.Path, nodes: int, width: int, stage: str) -> Iterator[None]:
    """Appends the time of a stage, and how far it raised resident memory, to results.jsonl."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    pathlib.Path("/proc/self/clear_refs").write_text("5")  # Resets this process's peak.
    idle, cpu = _status("VmRSS"), time.process_time()
    yield
    line = {
        "stage": stage,
        "nodes": nodes,
        "peak": round((_status("VmHWM") - idle) / (4 * LAYERS * width**2), 3),
        "cpu_seconds": round(time.process_time() - cpu, 3),
    }
    with (folder / "results.jsonl").open("a") as file:
        file.write(json.dumps(line) + "\n")


def train(folder: pathlib.Path, nodes: int, width: int, _: Measure) -> None:
    """Writes the workdir that `read` uses."""
    model, fields = functools.partial(make_model, width), {"steps": 1, "batch_size": 2 * nodes}
    fields |= {"nodes": nodes, "optimizer": ALGORITHM}
    jaxdec.fit(model, loss, train=examples(width), workdir=folder / "run", **fields)


def read(folder: pathlib.Path, nodes: int, width: int, measure: Measure) -> None:
    """Loads and exports a run in a single process."""
    for i in range(1 if width == WARM_UP_WIDTH else REPEATS):
        with measure("load"):
            jax.block_until_ready(
                jaxdec.load(folder / "run", functools.partial(make_model, width)).model
            )
        with measure("load_arrays"):
            jaxdec.load_arrays(folder / "run")
        with measure("export to Orbax"):
            export(folder / "run", folder / f"model{i}")
        with measure("export to safetensors"):
            export(folder / "run", folder / f"model{i}.safetensors")


def job(folder: pathlib.Path, nodes: int, width: int, measure: Measure) -> None:
    """Runs the stages around training in one process of a job, which holds one FSDP node."""
    config, x = jaxdec.default_config(), examples(width)
    config.nodes, config.mesh.model, config.batch_size = nodes, 2, 2 * nodes
    config.eval_batch, config.task.file, config.algorithm.name = 32, OBJECTS, ALGORITHM
    run = build(config, jaxdec.Task(functools.partial(make_model, width), loss, x, x))
    with measure("FSDP initialization"):
        state = jax.block_until_ready(run.program.initial_state())
    with measure("evaluation"):
        run.evaluator.create()(state.params, state.statistics)
    with Checkpoints(folder / "job") as checkpoints:
        checkpoints.save(0, state, [])
    del state
    with measure("result of fit"):
        collect_result(run, folder / "job", stored.latest(folder / "job"), [], {})
    with measure("restore from the mean"):
        saved = stored.latest(folder / "job")
        saved.verify()
        jax.block_until_ready(saved.restore(run.program.abstract_state(), None))


def main(name: str, root: str, nodes: str, width: str) -> None:
    """Runs a group of stages on a tiny model, to load all libraries, and then on the real one."""
    for size in (WARM_UP_WIDTH, int(width)):
        folder = pathlib.Path(root, str(size))
        folder.mkdir(exist_ok=True)
        arguments = folder, int(nodes), size
        {"train": train, "read": read, "job": job}[name](
            *arguments, functools.partial(measured, *arguments)
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
