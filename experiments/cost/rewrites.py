"""Times a node's gradient with and without each rewrite of `jaxdec/xla/cpu/cpu_rewrites.py`.

Run: python -m experiments.cost.rewrites PYTHON_WITH_OLDEST_JAX   (about three CPU minutes)
"""

import contextlib
import functools
import json
import os
import sys
import time
from collections.abc import Callable
from typing import Any
from unittest import mock

import jax
import numpy as np
from flax import nnx
from jax.extend import core

from experiments import study
from experiments.cost import timing, usual_jaxdec
from jaxdec import models
from jaxdec.xla.cpu import cpu_effort, cpu_rewrites, max_pools, scan_products

ROUNDS = 9
# The builder of each model, and the shape of a node's batch. Rows of two axes are text.
MODELS: dict[str, tuple[Callable[..., nnx.Module], tuple[int, ...]]] = {
    "LeNet-5": (usual_jaxdec.lenet, (32, 28, 28, 1)),
    "ResNet-18": (usual_jaxdec.resnet, (20, 32, 32, 3)),
    "ResNet-20": (functools.partial(models.ResNet20, (32, 32, 3), 10), (16, 32, 32, 3)),
    "LSTM": (usual_jaxdec.lstm, (10, 80)),
    "GPT": (functools.partial(models.Gpt, (256,), 256, layers=2, heads=4, width=128), (2, 256)),
}
# The models on which each rewrite is timed.
REWRITES = {
    "max_pools": ["LeNet-5"],
    "scan_products": ["LSTM"],
    "_row_major_product": ["GPT", "LSTM"],
    "_transposed_product": ["LSTM"],
    "_patch_product": ["ResNet-18"],
    "_kernel_gradient": ["LeNet-5", "ResNet-20"],
    "_widened_convolution": ["LeNet-5"],
}


def without(rewrite: str) -> contextlib.AbstractContextManager[Any]:
    if module := {"max_pools": max_pools, "scan_products": scan_products}.get(rewrite):
        return mock.patch.object(module, "rule_for", return_value=None)
    choose, left_out = cpu_rewrites._choose_rule, getattr(cpu_rewrites, rewrite)
    return mock.patch.object(
        cpu_rewrites, "_choose_rule", lambda x: None if choose(x) is left_out else choose(x)
    )


def measure(name: str) -> list[dict[str, Any]]:
    """Returns the median CPU seconds of a model's gradient. The variants take turns."""
    build, shape = MODELS[name]
    rng = np.random.default_rng(0)
    x = rng.integers(80, size=shape) if len(shape) == 2 else rng.standard_normal(shape, np.float32)
    graph, params, rest = nnx.split(nnx.eval_shape(lambda: build(rngs=nnx.Rngs(0))), nnx.Param, ...)
    params = jax.tree.map(lambda x: 0.05 * rng.standard_normal(x.shape, np.float32), params)

    def loss(params: Any, x: jax.Array) -> jax.Array:
        others = jax.tree.map(jax.numpy.zeros_like, rest)
        return (nnx.merge(graph, params, others)(x) ** 2).mean()

    closed = jax.make_jaxpr(jax.grad(loss))(params, x)
    arrays = jax.device_put(jax.tree.leaves((params, x)))

    def compiled() -> Callable[..., Any]:
        f = jax.jit(core.jaxpr_as_fun(cpu_rewrites.rewrite(closed)))
        return f.lower(*arrays).compile(cpu_effort.options() | cpu_rewrites.OPTIONS)

    variants = {"all": compiled()}
    for rewrite in (each for each, names in REWRITES.items() if name in names):
        with without(rewrite):
            variants[rewrite] = compiled()
    seconds: dict[str, list[float]] = {each: [] for each in variants}
    for _ in range(ROUNDS):
        for each, f in variants.items():
            start = time.process_time()
            jax.block_until_ready(f(*arrays))
            seconds[each].append(time.process_time() - start)
    medians = {each: float(np.median(x)) for each, x in seconds.items()}
    common = {"model": name, "jax": jax.__version__, "with": medians.pop("all")}
    return [common | {"rewrite": each, "without": x} for each, x in medians.items()]


def tables() -> dict[str, str]:
    lines = timing.read("rewrites")
    versions = list(dict.fromkeys(x["jax"] for x in lines))
    cells = {
        (x["rewrite"], x["model"], x["jax"]): f"{1e3 * x['with']:.1f} / {1e3 * x['without']:.1f}"
        f" = {x['with'] / x['without']:.2f}"
        for x in lines
    }
    rows = [
        [f"`{rewrite}`", name, *(cells[rewrite, name, version] for version in versions)]
        for rewrite, names in REWRITES.items()
        for name in names
    ]
    return {"rewrites": study.markdown(["rewrite", "model", *(f"jax {x}" for x in versions)], rows)}


def main(oldest_python: str) -> None:
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    lines = [
        line
        for python in (oldest_python, sys.executable)
        for line in timing.measured("rewrites", python=[python], MALLOC_ARENA_MAX="1")
    ]
    timing.write("rewrites", lines)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    if sys.argv[1:]:
        main(sys.argv[1])
    else:
        print(json.dumps([line for name in MODELS for line in measure(name)]))
