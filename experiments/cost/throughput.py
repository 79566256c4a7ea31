"""Compares the step time of simulated nodes with four ways to train as many models in torch.

Run: python -m experiments.cost.throughput [--models cnn gpt] [--nodes 8]
     needs torch, and a C++ compiler for torch.compile

Updates its results and the README's table. A step is the gradient, gossip and Adam update of
all nodes.
"""

import argparse
import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import jaxdec
from experiments.cost import timing
from experiments.study import markdown, report
from jaxdec import models
from jaxdec.xla.simulation.per_node import cores

STARTS = 2  # Times vary by about 10 % between process starts.
ROUNDS = 10
NODES = (8,)
BASELINES = {
    "loop": [],
    "compiled": ["--compile"],
    "workers": [f"--workers={cores()}"],
    "compiled workers": ["--compile", f"--workers={cores()}"],
}


class Cnn(nnx.Module):
    """A small CNN built from standard Flax layers."""

    def __init__(self, rngs: nnx.Rngs):
        self.convs = nnx.List([nnx.Conv(i, o, (3, 3), rngs=rngs) for i, o in ((1, 32), (32, 64))])
        self.dense = nnx.Linear(7 * 7 * 64, 256, rngs=rngs)
        self.head = nnx.Linear(256, 10, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        for conv in self.convs:
            x = nnx.avg_pool(nnx.relu(conv(x)), (2, 2), strides=(2, 2))
        return self.head(nnx.relu(self.dense(x.reshape(len(x), -1))))


# Each model and its per-node input shape. throughput_torch.py defines the same models.
MODELS: dict[str, tuple[Callable[[nnx.Rngs], nnx.Module], tuple[int, ...]]] = {
    "cnn": (Cnn, (32, 28, 28, 1)),
    "resnet20": (lambda rngs: models.ResNet20((32, 32, 3), 10, rngs=rngs), (16, 32, 32, 3)),
    "gpt": (lambda rngs: models.Gpt((256,), 256, 5, 4, 128, rngs=rngs), (2, 256)),
}
TITLES = {
    "cnn": "two convolutions, 32 images of 28 × 28",
    "resnet20": "ResNet-20, 16 images of 32 × 32",
    "gpt": "byte-GPT, 5 blocks of width 128, 2 × 256 bytes",
}


def loss(model: Any, batch: dict[str, jax.Array]) -> jax.Array:
    logits = model(batch["x"])
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["y"]).mean()


def stepper(name: str, nodes: int) -> Callable[[int], float]:
    """Returns a function that runs a number of steps and returns the seconds per step."""
    make, (examples, *shape) = MODELS[name]
    rng = np.random.default_rng(0)
    if name.startswith("gpt"):
        x = y = rng.integers(0, 256, (nodes, examples, *shape))
    else:
        x = rng.standard_normal((nodes, examples, *shape), np.float32)
        y = rng.integers(0, 10, (nodes, examples))
    batch = {"x": jnp.asarray(x), "y": jnp.asarray(y)}
    graph, params, rest = nnx.split(make(nnx.Rngs(0)), nnx.Param, ...)
    exchanges = "one_peer_exponential" if nodes > 1 else "isolated"
    gossip = jaxdec.Gossip(jaxdec.topology.by_name(exchanges, nodes))
    tx = jaxdec.algorithms.decentralize(optax.adam(1e-3), gossip)

    def node_step(state: Any, batch: Any, *, phase: int) -> Any:
        params, rest, opt_state = state

        def value(params: Any) -> Any:
            model = nnx.merge(graph, params, rest, copy=True)
            return loss(model, batch), nnx.state(model, nnx.Not(nnx.Param))

        (found, rest), grads = jax.value_and_grad(value, has_aux=True)(params)
        updates, opt_state = tx.update(grads, opt_state, params, phase=phase)
        return (optax.apply_updates(params, updates), rest, opt_state), found

    step = jaxdec.nodes.simulate(node_step)
    state = jaxdec.nodes.stack((params, rest, tx.init(params)), nodes)
    taken = 0

    def take(count: int) -> float:
        nonlocal state, taken
        start = time.perf_counter()
        for _ in range(count):
            state, losses = step(state, batch, phase=taken % gossip.topology.period)
            taken += 1
        jax.block_until_ready((state, losses))
        return (time.perf_counter() - start) / count

    take(gossip.topology.period)
    return take


class Torch:
    """Controls a throughput_torch.py subprocess. Calling it times a number of steps.

    Raises:
      RuntimeError: If the subprocess fails to start.
    """

    def __init__(self, name: str, nodes: int, flags: Sequence[str] = ()):
        command = [
            sys.executable,
            str(timing.FOLDER / "throughput_torch.py"),
            name,
            str(nodes),
            *flags,
        ]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        started = self._read()
        if not started:
            self.close()
            raise RuntimeError("the torch loop did not start; pip install torch")
        self.parameters = int(started)
        self(2)

    def __call__(self, count: int) -> float:
        assert self._process.stdin is not None
        print(count, file=self._process.stdin, flush=True)
        return float(self._read())

    def _read(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline()

    def close(self) -> None:
        self._process.communicate()


def seconds(name: str, nodes: int) -> tuple[int, list[tuple[float, ...]]]:
    """Returns the parameter count, and each round's step times of jaxdec and the baselines."""
    with contextlib.ExitStack() as stack:
        loops = [
            stack.enter_context(contextlib.closing(Torch(name, nodes, flags=flags)))
            for flags in BASELINES.values()
        ]
        sides, count = [stepper(name, nodes), *loops], max(1, 16 // nodes)
        return loops[0].parameters, [tuple(side(count) for side in sides) for _ in range(ROUNDS)]


def in_turns(pairs: Sequence[tuple[float, float]]) -> dict[str, Any]:
    """Summarizes paired timings by the median and quartiles of their ratios."""
    sides = np.array(pairs)
    low, middle, high = np.percentile(sides[:, 0] / sides[:, 1], [25, 50, 75])
    return {
        "ratio": round(middle, 3),
        "quartiles": [round(low, 3), round(high, 3)],
        "ms": np.round(1000 * np.median(sides, axis=0), 2).tolist(),
    }


def compare(name: str, nodes: int) -> dict[str, Any]:
    with ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as pool:
        started = [*pool.map(seconds, [name] * STARTS, [nodes] * STARTS)]
    ours, *others = np.concatenate([rounds for _, rounds in started]).T
    against = {
        baseline: in_turns(list(zip(ours, theirs, strict=True)))
        for baseline, theirs in zip(BASELINES, others, strict=True)
    }
    return {"model": name, "nodes": nodes, "parameters": started[0][0], "against": against}


def tables() -> dict[str, str]:
    """Returns the README's table."""

    def ratio(result: dict[str, Any]) -> str:
        return "{:.2f} ({:.2f} … {:.2f})".format(result["ratio"], *result["quartiles"])

    rows = []
    for line in timing.read("throughput"):
        results = [line["against"][baseline] for baseline in BASELINES]
        loop, fastest = results[0], min(results, key=lambda result: result["ms"][1])
        times = [f"{ms:.0f}" for ms in (loop["ms"][0], *(each["ms"][1] for each in results))]
        rows.append(
            [TITLES[line["model"]], str(line["nodes"]), *times, ratio(loop), ratio(fastest)]
        )
    header = ["model and batch per node", "nodes", "jaxdec", *BASELINES]
    return {"throughput": markdown([*header, "jaxdec / loop", "jaxdec / fastest"], rows)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--nodes", nargs="+", type=int, default=NODES, help="powers of two")
    args = parser.parse_args()
    results = {(x["model"], x["nodes"]): x for x in timing.read("throughput")}
    for name in args.models:
        for nodes in args.nodes:
            results[name, nodes] = compare(name, nodes)
            print(json.dumps(results[name, nodes]), flush=True)
            timing.write("throughput", results.values())
    report(timing.FOLDER, tables())


if __name__ == "__main__":
    main()
