"""Times each feature on a small and a large problem, beside a plain JAX loop.

Run: python -m experiments.small_runs.features   (about three minutes)
"""

import functools
import itertools
import pathlib
import tempfile
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdec
from experiments import study

FOLDER = pathlib.Path(__file__).parent
RESULTS = "features.jsonl"
ROWS, COLUMNS, LAPS = 12, 20, 4
OPTIMIZER = optax.adam(1e-3)
Mark = Callable[[int], None]  # It is called with the step whenever a lap has ended.


class Size(NamedTuple):
    """A residual MLP with layer norms, its nodes, and the steps of a lap."""

    nodes: int
    width: int
    layers: int
    lap: int

    def model(self) -> dict[str, Any]:
        def weights(*shape: int) -> np.ndarray:
            return np.float32(rng.normal(0, shape[0] ** -0.5, shape))

        rng, width = np.random.default_rng(0), self.width
        layers = [(weights(width, width), weights(width)) for _ in range(self.layers)]
        return {"first": weights(COLUMNS, width), "layers": layers, "last": weights(width)}

    def examples(self) -> dict[str, np.ndarray]:
        x = np.float32(np.random.default_rng(1).normal(size=(100 * self.nodes, COLUMNS)))
        return {"x": x, "y": np.sin(x).sum(1)}

    def batch(self) -> dict[str, np.ndarray]:
        return jax.tree.map(lambda x: x[: ROWS * self.nodes], self.examples())


SIZES = {"small": Size(8, 24, 2, 100), "large": Size(32, 160, 4, 10)}


def loss(model: Any, batch: Any) -> jax.Array:
    x = batch["x"] @ model["first"]
    for weights, scale in model["layers"]:
        x += jax.nn.gelu(jax.nn.standardize(x) * scale) @ weights
    return optax.huber_loss(x @ model["last"], batch["y"]).mean()


def features(size: Size) -> dict[str, dict[str, Any]]:
    """Returns the arguments of `fit` for each feature."""
    examples, n = size.examples(), size.nodes
    graph = jaxdec.topology.one_peer_exponential(n, symmetric=True)
    listed = [{"x": x, "y": y} for x, y in zip(*examples.values(), strict=True)]
    workers = {"engine": "async", "topology": "complete_bipartite"}
    return {
        "defaults": {},
        "an iterator as data": {"train": itertools.repeat(size.batch())},
        "a list of dicts as data": {"train": listed},
        "`each_node`": {"train": jaxdec.each_node(lambda node: examples)},
        "a log record for each step": {"log_every": 1},
        "all-reduce": {"algorithm": "allreduce"},
        "gradient tracking": {"optimizer": "gradient_tracking", "topology": "ring"},
        "local steps": {"local_steps": 5},
        "`accumulate`": {"accumulate": 3},
        "int8": {"wire_dtype": "int8"},
        "int2": {"wire_dtype": "int2", "topology": graph},
        "a function as topology": {"topology": graph.matrix},
        "`participation`": {"participation": 0.75},
        "simulated AD-PSGD": workers | {"clock": {}},
        "simulated parameter server": {"clock": {"method": "parameter_server"}},
        "simulated wait-free workers": {"clock": {"method": "wait_free"}, "topology": "ring"},
    }


def arguments(size: Size, mark: Mark) -> dict[str, Any]:
    return {
        "train": size.examples(),
        "optimizer": OPTIMIZER,
        "nodes": size.nodes,
        "batch_size": ROWS * size.nodes,
        "steps": LAPS * size.lap,
        "eval_every": size.lap,
        "callbacks": [lambda progress: mark(progress.step)],
        "verbose": False,
    }


def with_fit(feature: str, size: Size, mark: Mark) -> None:
    jaxdec.fit(size.model(), loss, **arguments(size, mark) | features(size)[feature])


def with_workdir(size: Size, mark: Mark) -> None:
    with tempfile.TemporaryDirectory() as folder:
        options = {"workdir": folder, "checkpoint_every": size.lap}
        jaxdec.fit(size.model(), loss, **arguments(size, mark) | options)


def with_compare(size: Size, mark: Mark) -> None:
    jaxdec.compare(size.model(), loss, variants={"gossip": {}}, seeds=1, **arguments(size, mark))


def loop(step: Callable[..., Any], init: Callable[..., Any], size: Size, mark: Mark) -> None:
    """Calls `step(state, batch, t)` for the stacked models and optimizer states of all nodes."""
    models = jax.tree.map(lambda x: jnp.stack([x] * size.nodes), size.model())
    state = models, jax.vmap(init)(models)
    batch = jax.tree.map(lambda x: x.reshape(size.nodes, ROWS, *x.shape[1:]), size.batch())
    for t in range(LAPS * size.lap):
        state = step(state, batch, t)
        if (t + 1) % size.lap == 0:
            jax.block_until_ready(state)
            mark(t + 1)


def node_step(optimizer: Any, state: Any, batch: Any, **phase: int) -> Any:
    model, opt_state = state
    updates, opt_state = optimizer.update(jax.grad(loss)(model, batch), opt_state, model, **phase)
    return optax.apply_updates(model, updates), opt_state


def with_plain_jax(size: Size, mark: Mark) -> None:
    @functools.partial(jax.jit, donate_argnums=0)
    def step(state: Any, batch: Any, t: jax.Array) -> Any:
        new, opt_state = jax.vmap(functools.partial(node_step, OPTIMIZER))(state, batch)
        senders = jnp.arange(size.nodes) - 2 ** (t % (size.nodes.bit_length() - 1))
        return jax.tree.map(lambda y, x: y + (x[senders] - x) / 2, new, state[0]), opt_state

    loop(step, OPTIMIZER.init, size, mark)


def with_simulate(size: Size, mark: Mark) -> None:
    gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(size.nodes))
    optimizer = jaxdec.algorithms.decentralize(OPTIMIZER, gossip)
    step = jaxdec.nodes.simulate(
        lambda state, x, phase: node_step(optimizer, state, x, phase=phase)
    )
    loop(lambda state, batch, t: step(state, batch, phase=t), optimizer.init, size, mark)


def rows() -> dict[str, Callable[[Size, Mark], None]]:
    """Returns the function that trains for each row of the table."""
    of_fit = {name: functools.partial(with_fit, name) for name in features(SIZES["small"])}
    others = {"`compare`": with_compare, "`nodes.simulate`": with_simulate}
    return {
        "plain JAX": with_plain_jax,
        **of_fit,
        "a checkpoint in each lap": with_workdir,
        **others,
    }


def measure(row: str, size: str) -> dict[str, Any]:
    """Returns the CPU seconds of a step in the quickest later lap, and all others as start-up."""
    jax.clear_caches()
    began, marks = time.process_time(), {}
    rows()[row](SIZES[size], lambda step: marks.update({step: time.process_time()}))
    steps, seconds = np.array(list(marks.items())).T
    step = float(np.min(np.diff(seconds) / np.diff(steps)))
    return {"row": row, "size": size, "start": seconds[-1] - began - steps[-1] * step, "step": step}


def tables() -> dict[str, str]:
    """Returns the README's table."""
    lines = {(x["row"], x["size"]): x for x in study.read_lines(FOLDER, RESULTS)}

    def cells(row: str, size: str) -> list[str]:
        line, plain = lines[row, size], lines["plain JAX", size]
        ratio = line["step"] / plain["step"]
        return [f"{line['start']:.1f}", f"{1000 * line['step']:.2f} ({ratio:.1f}×)"]

    header = [f"{size}: {what}" for size in SIZES for what in ("start-up, s", "step, ms")]
    table = [[row, *(x for size in SIZES for x in cells(row, size))] for row in rows()]
    return {"features": study.markdown(["", *header], table)}


def main() -> None:
    """Runs the study, and rewrites its results and its table."""
    jax.config.update("jax_enable_compilation_cache", False)
    measure("a checkpoint in each lap", "small")  # It imports what the others need.
    study.write_lines(FOLDER, [measure(row, size) for size in SIZES for row in rows()], RESULTS)
    study.report(FOLDER, tables())


if __name__ == "__main__":
    main()
