"""Measures the main thread's CPU time per step of a ResNet-50, beside that of a plain JAX loop.

Run: python -m experiments.cost.host   (about three minutes)
"""

import json
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
import optax
from flax import nnx

import jaxdec
from experiments import study
from experiments.cost import timing
from jaxdec.models.resnet import ResNet

DEVICES, WARM, STEPS, REPEATS = 4, 20, 50, 5
BATCH = {"inputs": np.ones((8, 32, 32, 3), np.float32), "labels": np.zeros(8, np.int32)}
OPTIMIZER = optax.adamw(1e-3)
LOOPS = {
    "plain": "plain `jax.jit`",
    "fit": "`fit`",
    "unpacked": '`fit(disable_passes="packed_state")`',
    "nodes": "`Nodes.jit`",
}


def resnet() -> nnx.Module:
    return ResNet((32, 32, 3), 10, depth=50, width=4, rngs=nnx.Rngs(0))


def loss(model: Any, batch: Any) -> jax.Array:
    logits = model(batch["inputs"])
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["labels"]).mean()


def timed_batches() -> Iterator[Any]:
    """Yields batches, then prints the milliseconds per step of each repetition, and exits."""
    yield from [BATCH] * WARM
    milliseconds = []
    for _ in range(REPEATS):
        start = time.thread_time()
        yield from [BATCH] * STEPS
        milliseconds.append(1e3 * (time.thread_time() - start) / STEPS)
    print(json.dumps(milliseconds), flush=True)
    sys.exit()


def own_step(reduce: Callable[[Any], Any]) -> tuple[Callable[..., Any], Any]:
    """Returns a trainer's step and its state. The state is plain lists, which are the cheapest."""
    graph, *parts = nnx.split(resnet(), nnx.Param, ...)
    arrays, structures = zip(*map(jax.tree.flatten, parts), strict=True)

    def train_step(state: Any, batch: Any) -> Any:
        def of_params(params: Any) -> Any:
            trees = map(jax.tree.unflatten, structures, (params, state[1]))
            model = nnx.merge(graph, *trees, copy=True)
            return loss(model, batch), jax.tree.leaves(nnx.split(model, nnx.Param, ...)[2])

        (value, statistics), grads = jax.value_and_grad(of_params, has_aux=True)(state[0])
        value, grads = reduce((value, grads))
        updates, moments = OPTIMIZER.update(grads, state[2], state[0])
        return (optax.apply_updates(state[0], updates), statistics, moments), value

    return train_step, (*arrays, OPTIMIZER.init(arrays[0]))


def own_loop(step: Callable[..., Any], state: Any, mesh: jax.sharding.Mesh) -> None:
    """Like `fit`, waits for each step after it has started the next."""
    previous = None
    for batch in timed_batches():
        state, value = step(state, jax.device_put(batch, jax.NamedSharding(mesh, jax.P("node"))))
        jax.block_until_ready(previous)
        previous = value


def measure(loop: str) -> None:
    mesh, graph = jaxdec.nodes.make_mesh(node=DEVICES), jaxdec.topology.ring(DEVICES)
    if loop == "plain":
        train_step, state = own_step(lambda x: jax.lax.pmean(x, "node"))
        specs: Any = dict(in_specs=(jax.P(), jax.P("node")), out_specs=jax.P(), check_vma=False)
        plain = jax.jit(jax.shard_map(train_step, mesh=mesh, **specs), donate_argnums=0)
        own_loop(plain, jax.device_put(state, jax.NamedSharding(mesh, jax.P())), mesh)
    elif loop == "nodes":
        train_step, state = own_step(lambda x: x)
        nodes = jaxdec.Nodes(mesh, graph)
        step = nodes.jit(train_step, params=lambda state: state[0])
        own_loop(lambda *args: step(*args, phase=0), nodes.stack(state), mesh)
    else:
        fields: Any = dict(nodes=DEVICES, lift="mesh", topology=graph, batch_size=8, steps=1000)
        fields |= dict(log_every=STEPS, eval_every=1000, verbose=False)
        fields["disable_passes"] = "packed_state" if loop == "unpacked" else None
        jaxdec.fit(resnet(), loss, train=timed_batches(), optimizer=OPTIMIZER, **fields)


def tables() -> dict[str, str]:
    times = {line["loop"]: line["milliseconds"] for line in timing.read("host")}
    plain = np.median(times["plain"])
    rows = [
        [
            LOOPS[loop],
            f"{np.median(x):.1f} ({min(x):.1f} to {max(x):.1f})",
            f"{np.median(x) / plain:.2f}",
        ]
        for loop, x in times.items()
    ]
    return {"host": study.markdown(["loop", "ms per step", "relative to the plain loop"], rows)}


def main() -> None:
    devices = {"JAX_NUM_CPU_DEVICES": str(DEVICES)}
    lines = [
        {"loop": loop, "milliseconds": timing.measured("host", loop, **devices)} for loop in LOOPS
    ]
    timing.write("host", lines)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    study.measure_or_run(measure, main)
