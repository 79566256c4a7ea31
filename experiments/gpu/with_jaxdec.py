"""Times a workload inside the loop of `jaxdec train`, with its data and logging.

Arguments: NAME SIZE [FLAG...], where SIZE is "full" or "small", and the flags change the config.
"""

import time

BEGAN = time.perf_counter()  # The time to the first step includes the imports.

import io
import os
import pathlib
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from unittest import mock

import jax
import numpy as np

from experiments.gpu import kernels, turns, workloads
from jaxdec import cli
from jaxdec.data.vision import cifar10
from jaxdec.loop.reporter import Reporter
from jaxdec.loop.reporting.throughput import WorkCounter

CONFIG = pathlib.Path(__file__).with_name("config.py")
NEVER = 10**6
IMPORT_SECONDS = time.perf_counter() - BEGAN


def flags(name: str, small: bool, folder: pathlib.Path) -> list[str]:
    """Returns the flags of a workload's run, and writes its data into `folder`."""
    workload = workloads.get(name, small)
    fields = {"nodes": workload.nodes, "batch_size": workload.nodes * workload.rows}
    if name == "resnet20":
        config = "cifar10:resnet20"
        fields |= {"data.data_dir": folder, "topology.name": "ring", "algorithm.name": "dmsgd"}
        _prepare_cifar(folder, 100 if small else 10_000)
    elif workload.sizes and name != "wmt":
        config = "gpt2_small:fast"
        sizes = workload.sizes._asdict()
        fields |= {"data.vocabulary": sizes.pop("vocabulary"), "data.context": workload.shape[0]}
        fields |= {f"model.{field}": value for field, value in sizes.items()}
        fields |= {"data.folder": folder, "mesh.data": 1, "wire_dtype": None}
        for split in ("train", "test"):
            ids = workloads.tokens(workload.sizes.vocabulary, (2**22,))
            ids.astype(np.uint16).tofile(folder / f"{split}.bin")
    else:
        config = f"{CONFIG}:{name}{',small' * small}"
    fields |= dict.fromkeys(("steps", "eval_every", "checkpoint_every"), NEVER)
    fields["log_every"] = 2 if small else 5 if workload.sizes or name == "resnet50" else 20
    return [f"--config={config}", *(f"--config.{field}={x}" for field, x in fields.items())]


def _prepare_cifar(folder: pathlib.Path, images_per_file: int) -> None:
    """Prepares random images as CIFAR-10, so that the recipe reads and augments them as usual."""
    rng, source = np.random.default_rng(0), folder / "cifar.tar"
    with tarfile.open(source, "w") as archive:
        for name in [*(f"data_batch_{i + 1}" for i in range(5)), "test_batch"]:
            records = rng.integers(256, size=(images_per_file, 1 + 3 * 32 * 32), dtype=np.uint8)
            records[:, 0] %= 10
            member = tarfile.TarInfo(f"{name}.bin")
            member.size = records.nbytes
            archive.addfile(member, io.BytesIO(records.tobytes()))
    cifar10.prepare(folder, source)


def measure(reporter: Reporter, folder: pathlib.Path, began: float) -> Iterator[None]:
    """Measures a run that has started its first step. At each `yield`, it takes more steps."""

    def until_logged() -> Iterator[None]:  # Simulated workers compute their gradients only then.
        yield
        while not reporter.due.logs:
            yield
        jax.block_until_ready(jax.live_arrays())

    program = reporter.context.run.program
    jax.block_until_ready(jax.live_arrays())
    turns.report(first_step_s=IMPORT_SECONDS + time.perf_counter() - began)
    while reporter.step <= len(program.phases):  # Each round is compiled at its first step.
        yield from until_logged()
    times = []
    with turns.alone():
        yield from until_logged()  # This uses up the batches that were read during the wait.
        for _ in range(turns.WINDOWS):
            began, first = time.perf_counter(), reporter.step
            while time.perf_counter() - began < turns.WINDOW_SECONDS or reporter.step == first:
                yield from until_logged()
            times.append(1e3 * (time.perf_counter() - began) / (reporter.step - first))
        options, first = jax.profiler.ProfileOptions(), reporter.step
        options.python_tracer_level, options.enable_hlo_proto = 0, False
        jax.profiler.start_trace(folder / "profile", profiler_options=options)
        yield from until_logged()
    batch = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), program.abstract_batch())
    turns.report(
        ms=times,
        ms_at_peak=1e3 * WorkCounter(program)(batch).peak_seconds,
        gigabytes=(jax.devices()[0].memory_stats() or {}).get("peak_bytes_in_use", 0) / 1e9,
        parameters=sum(x.size for x in jax.tree.leaves(program.model.params)),
    )
    jax.profiler.stop_trace()
    spans = [(x.name, (x.end_ns - x.start_ns) / 1e6) for x in kernels.read(folder / "profile")]
    turns.report(**turns.slowest(spans, reporter.step - first))


def main(name: str, size: str, *changes: str) -> int:
    """Trains until all is measured. It returns only if the run fails."""
    folder, advance = pathlib.Path(tempfile.mkdtemp()), Reporter.advance
    measurements: dict[Reporter, Iterator[None]] = {}

    def advance_and_measure(reporter: Reporter, steps: int = 1) -> None:
        advance(reporter, steps)
        if next(measurements.setdefault(reporter, measure(reporter, folder, began)), True):
            os._exit(0)  # A run that is stopped would save a checkpoint first.

    sys.stdout = sys.stderr
    words = [*flags(name, size == "small", folder), *changes, f"--workdir={folder / 'run'}"]
    sys.argv, began = ["jaxdec", "train", *words], time.perf_counter()
    with mock.patch.object(Reporter, "advance", advance_and_measure):
        return cli.main() or 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
