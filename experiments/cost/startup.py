"""Measures the CPU time that `fit` needs for its first step, beside that of a plain JAX step.

Run: python -m experiments.cost.startup   (about two CPU minutes)
"""

import functools
import json
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments import study
from experiments.cost import timing
from jaxdec import fit
from jaxdec.identity import saved

ARRAYS = (250, 500, 1000)
BATCH = np.ones((16, 8), np.float32)
OPTIMIZER = optax.adamw(1e-3)


def model(arrays: int) -> list[dict[str, np.ndarray]]:
    return [{"w": np.eye(8, dtype="f") / arrays, "b": np.zeros(8, "f")} for _ in range(arrays // 2)]


def loss(layers: Any, x: Any) -> jax.Array:
    for layer in layers:
        x = x + jnp.tanh(x @ layer["w"] + layer["b"])
    return (x**2).mean()


def plain(arrays: int) -> dict[str, float]:
    """Times the first step of a single-device loop, which traces and compiles it."""

    @jax.jit
    def step(params: Any, state: Any, x: Any) -> Any:
        value, grads = jax.value_and_grad(loss)(params, x)
        updates, state = OPTIMIZER.update(grads, state, params)
        return optax.apply_updates(params, updates), state, value

    params, start = model(arrays), time.process_time()
    jax.block_until_ready(step(params, OPTIMIZER.init(params), BATCH[:8]))
    return {"plain": time.process_time() - start}


def with_fit(arrays: int) -> dict[str, float]:
    """Times `fit` on two nodes until it asks for its second batch, and its check of the workdir."""
    seconds, check = {}, saved.check_unfinished

    def timed_check(*args: Any, **kwargs: Any) -> Any:
        before = time.process_time()
        found = check(*args, **kwargs)
        seconds["check"] = time.process_time() - before
        return found

    def batches() -> Iterator[np.ndarray]:
        yield BATCH
        seconds["fit"] = time.process_time() - start
        print(json.dumps(seconds), flush=True)
        sys.exit()

    with (
        tempfile.TemporaryDirectory() as workdir,
        mock.patch.object(saved, "check_unfinished", timed_check),
    ):
        params, start = model(arrays), time.process_time()
        fields: Any = dict(nodes=2, batch_size=len(BATCH), workdir=workdir, verbose=False)
        fit(params, loss, train=batches(), optimizer=OPTIMIZER, **fields)
    raise AssertionError("the run ended before its second batch")


def measure(kind: str, arrays: str) -> dict[str, float]:
    return {"plain": plain, "fit": with_fit}[kind](int(arrays))


def tables() -> dict[str, str]:
    rows = [
        [f"{line['arrays']:,}", f"{line['plain']:.1f}"]
        + [f"{line[name]:.1f} ({line[name] / line['plain']:.1f}×)" for name in ("fit", "check")]
        for line in timing.read("startup")
    ]
    header = ["arrays", "plain JAX step", "`fit` with a workdir", "of which the check"]
    return {"startup": study.markdown(header, rows)}


def main() -> None:
    measured = functools.partial(timing.measured, "startup", **timing.UNCACHED)
    lines = [{"arrays": n} | measured("plain", n) | measured("fit", n) for n in ARRAYS]
    timing.write("startup", lines)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    study.measure_or_run(measure, main)
