"""Times each feature on a small and a large problem, beside a plain JAX loop.

Run: python -m experiments.cost.features   (about five minutes; it needs the extra `async`)
"""

import functools
import itertools
import json
import os
import pathlib
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree

import jaxdec
from experiments import study
from experiments.cost import residual_mlp, timing
from experiments.cost.residual_mlp import RATE, ROWS, SIZES, Size, loss

LAPS, LONG = 4, 80  # The laps of a run, and the further ones of a long `jaxdec train`.
OPTIMIZER = optax.adam(RATE)
Mark = Callable[[int], None]  # It is called with the step whenever a lap has ended.
Rows = dict[str, Callable[[Size, Mark], None]]  # The first is the baseline of the others.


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


def with_fit(size: Size, mark: Mark, **options: Any) -> None:
    jaxdec.fit(size.model(), loss, **arguments(size, mark) | options)


def with_feature(feature: str, size: Size, mark: Mark) -> None:
    with_fit(size, mark, **features(size)[feature])


def with_workdir(size: Size, mark: Mark) -> None:
    with tempfile.TemporaryDirectory() as folder:
        with_fit(size, mark, workdir=folder, checkpoint_every=size.lap)


def with_compare(size: Size, mark: Mark) -> None:
    jaxdec.compare(size.model(), loss, variants={"gossip": {}}, seeds=1, **arguments(size, mark))


def loop(step: Callable[..., Any], state: Any, batch: Any, size: Size, mark: Mark) -> None:
    for t in range(LAPS * size.lap):
        state = step(state, batch, phase=t)
        if (t + 1) % size.lap == 0:
            jax.block_until_ready(state)
            mark(t + 1)


def stacked(optimizer: Any, size: Size) -> tuple[Any, Any]:
    """Returns the models and optimizer states of all nodes, and their batches."""
    models = jax.tree.map(lambda x: jnp.stack([x] * size.nodes), size.model())
    batch = jax.tree.map(lambda x: x.reshape(size.nodes, ROWS, *x.shape[1:]), size.batch())
    return (models, jax.vmap(optimizer.init)(models)), batch


def node_step(optimizer: Any, state: Any, batch: Any, **phase: int) -> Any:
    model, opt_state = state
    updates, opt_state = optimizer.update(jax.grad(loss)(model, batch), opt_state, model, **phase)
    return optax.apply_updates(model, updates), opt_state


def gossiping(size: Size) -> tuple[Any, Callable[..., Any]]:
    """Returns an optimizer that gossips, and one node's step with it."""
    gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(size.nodes))
    optimizer = jaxdec.algorithms.decentralize(OPTIMIZER, gossip)
    return optimizer, lambda state, x, phase: node_step(optimizer, state, x, phase=phase)


def with_plain_jax(size: Size, mark: Mark) -> None:
    @functools.partial(jax.jit, donate_argnums=0)
    def step(state: Any, batch: Any, phase: jax.Array) -> Any:
        new, opt_state = jax.vmap(functools.partial(node_step, OPTIMIZER))(state, batch)
        senders = jnp.arange(size.nodes) - 2 ** (phase % (size.nodes.bit_length() - 1))
        return jax.tree.map(lambda y, x: y + (x[senders] - x) / 2, new, state[0]), opt_state

    loop(step, *stacked(OPTIMIZER, size), size, mark)


def with_simulate(size: Size, mark: Mark) -> None:
    optimizer, step = gossiping(size)
    loop(jaxdec.nodes.simulate(step), *stacked(optimizer, size), size, mark)


def loop_on_mesh(step: Callable[..., Any], inputs: Any, size: Size, mark: Mark) -> None:
    """Shards the state and the batch over a mesh, and waits for each step."""
    inputs = jaxdec.nodes.shard(inputs, jaxdec.nodes.make_mesh(size.nodes))
    loop(lambda *args, phase: jax.block_until_ready(step(*args, phase=phase)), *inputs, size, mark)


def with_shard_map(size: Size, mark: Mark) -> None:
    n, mesh = size.nodes, jaxdec.nodes.make_mesh(size.nodes)

    def of_device(hop: int, state: Any, batch: Any) -> Any:
        new, opt_state = jax.vmap(functools.partial(node_step, OPTIMIZER))(state, batch)
        theirs = jax.lax.ppermute(state[0], "node", [(i, (i + hop) % n) for i in range(n)])
        return jax.tree.map(lambda y, x, z: y + (z - x) / 2, new, state[0], theirs), opt_state

    sharded = jax.shard_map(mesh=mesh, in_specs=jax.P("node"), out_specs=jax.P("node"))
    rounds = [functools.partial(of_device, 2**k) for k in range(n.bit_length() - 1)]
    steps = [jax.jit(sharded(each), donate_argnums=0) for each in rounds]

    def step(state: Any, batch: Any, phase: int) -> Any:
        return steps[phase % len(steps)](state, batch)

    loop_on_mesh(step, stacked(OPTIMIZER, size), size, mark)


def with_on_mesh(size: Size, mark: Mark) -> None:
    optimizer, step = gossiping(size)
    step = jaxdec.nodes.on_mesh(step, jaxdec.nodes.make_mesh(size.nodes))
    loop_on_mesh(step, stacked(optimizer, size), size, mark)


def with_nodes(size: Size, mark: Mark) -> None:
    graph = jaxdec.topology.one_peer_exponential(size.nodes)
    nodes = jaxdec.Nodes(jaxdec.nodes.make_mesh(size.nodes), graph)
    step = nodes.jit(functools.partial(node_step, OPTIMIZER), params=lambda state: state[0])
    state = nodes.stack((size.model(), OPTIMIZER.init(size.model())))
    loop_on_mesh(step, (state, size.batch()), size, mark)


def with_plain_mpi(size: Size, mark: Mark) -> None:
    from mpi4py import MPI

    (flat, unravel), rank = ravel_pytree(size.model()), MPI.COMM_WORLD.rank

    @functools.partial(jax.jit, donate_argnums=0)
    def mixed(state: Any, batch: Any, theirs: jax.Array) -> Any:
        new, opt_state = node_step(OPTIMIZER, (unravel(state[0]), state[1]), batch)
        return ravel_pytree(new)[0] + (theirs - state[0]) / 2, opt_state

    def step(state: Any, batch: Any, phase: int) -> Any:
        MPI.COMM_WORLD.Sendrecv_replace(theirs := np.array(state[0]), 1 - rank, source=1 - rank)
        return mixed(state, batch, theirs)

    batch = jax.tree.map(lambda x: x[rank::2], size.batch())
    loop(step, (flat, OPTIMIZER.init(size.model())), batch, size, mark)


PLACES: dict[str, Rows] = {
    "one device": {
        "plain JAX": with_plain_jax,
        **{name: functools.partial(with_feature, name) for name in features(SIZES["small"])},
        "a checkpoint in each lap": with_workdir,
        "`compare`": with_compare,
        "`nodes.simulate`": with_simulate,
    },
    "mesh": {
        "mesh: plain `shard_map`": with_shard_map,
        "mesh: defaults": with_fit,
        "mesh: `Nodes.jit`": with_nodes,
        "mesh: `nodes.on_mesh`": with_on_mesh,
    },
    "MPI": {
        "MPI: plain mpi4py": with_plain_mpi,
        'MPI: `engine="host"`': functools.partial(with_fit, engine="host"),
        'MPI: `engine="async"`': functools.partial(with_fit, engine="async", topology="chain"),
    },
}


def measure(train: Callable[[Size, Mark], None], size: Size) -> dict[str, float] | None:
    """Returns the CPU seconds of a step in the quickest later lap, and all others as start-up.

    Under MPI, only rank 0 has a result.
    """
    jax.clear_caches()
    began, laps = time.process_time(), timing.Laps()
    train(size, laps)
    return laps.result(began) if os.environ.get("OMPI_COMM_WORLD_RANK", "0") == "0" else None


def measure_place(place: str, name: str) -> None:
    """Prints a line of results for each row of a place."""
    size, rows = SIZES[name], PLACES[place]
    if place == "MPI":  # A lap keeps its number of gradients.
        jaxdec.initialize(engine="host")
        size = size._replace(nodes=2, lap=size.lap * size.nodes // 2)
    tiny = SIZES["small"]._replace(nodes=2, lap=1)
    warm_up = functools.partial(with_fit, engine="host") if place == "MPI" else with_workdir
    warm_up(tiny, lambda step: None)  # It imports what the others need.
    for row, train in rows.items():
        if seconds := measure(train, size):
            print(json.dumps({"row": row, "size": name} | seconds), flush=True)


def of_place(place: str, name: str) -> list[dict[str, Any]]:
    """Measures the rows of a place in processes of their own."""
    mpirun = [pathlib.Path(sys.executable).with_name("mpirun"), "--allow-run-as-root"]
    launcher = [*mpirun, "--oversubscribe", "-n", 2] if place == "MPI" else []
    devices = SIZES[name].nodes if place == "mesh" else 1
    variables = timing.UNCACHED | {"JAX_NUM_CPU_DEVICES": str(devices), "OMPI_MCA_btl": "self,sm"}
    command, python = ("-m", "experiments.cost.features", place, name), [*launcher, sys.executable]
    printed = timing.run(*command, python=python, **variables).output
    return [json.loads(line) for line in printed.splitlines()]


def of_command(name: str) -> dict[str, Any]:
    """Measures `jaxdec train`, which takes no callbacks, by a short and a long run."""

    def seconds(steps: int) -> float:
        with tempfile.TemporaryDirectory() as folder:
            flags = [f"--config={residual_mlp.__file__}:{name}", f"--config.steps={steps}"]
            command = "-m", "jaxdec", "train", *flags, f"--workdir={folder}"
            return timing.run(*command, **timing.UNCACHED).cpu_seconds

    lap = SIZES[name].lap
    short, long = seconds(LAPS * lap), seconds((LAPS + LONG) * lap)
    step = (long - short) / (LONG * lap)
    return {"row": "`jaxdec train`", "size": name, "start": short - LAPS * lap * step, "step": step}


def tables() -> dict[str, str]:
    """Returns the README's table."""
    lines = {(x["row"], x["size"]): x for x in timing.read("features")}
    baselines = {row: next(iter(rows)) for rows in PLACES.values() for row in rows}

    def cells(row: str, size: str) -> list[str]:
        line, plain = lines[row, size], lines[baselines.get(row, "plain JAX"), size]
        ratio = line["step"] / plain["step"]
        return [f"{line['start']:.1f}", f"{1000 * line['step']:.2f} ({ratio:.1f}×)"]

    header = [f"{size}: {what}" for size in SIZES for what in ("start-up, s", "step, ms")]
    rows = dict.fromkeys(row for row, _ in lines)
    table = [[row, *(x for size in SIZES for x in cells(row, size))] for row in rows]
    return {"features": study.markdown(["", *header], table)}


def main() -> None:
    """Runs the study, and rewrites its results and its table."""
    lines = []
    for name in SIZES:
        lines += [*of_place("one device", name), of_command(name)]
        lines += of_place("mesh", name) + of_place("MPI", name)
    timing.write("features", lines)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    if sys.argv[1:]:
        measure_place(*sys.argv[1:])
    else:
        main()
