"""Times a training step with `gossip.send` beside one with `gossip.neighbours`, on simulated rings.

Run: python -m experiments.cost.send
"""

import itertools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdec
from experiments import study
from experiments.cost import many_nodes_problem as workload
from experiments.cost import timing

CALLS, NODES, REPEATS = ("neighbours", "send"), (100, 1000), 5


def method(call: str, gossip: jaxdec.Gossip) -> optax.GradientTransformationExtraArgs:
    """Returns decentralized SGD. With `send`, each row is scaled by a factor for its peer."""

    def update(grads: Any, state: Any, params: Any, *, phase: int, key: jax.Array) -> Any:
        own = optax.tree.add_scale(params, -workload.RATE, grads)
        if call == "send":
            factors = 1 + 1e-7 * gossip.peers
            rows = jax.tree.map(lambda x: jnp.tensordot(factors, x, 0), own)
            theirs, weights = gossip.send(rows, phase, key)
        else:
            theirs, weights = gossip.neighbours(own, phase, key)

        def change(x: jax.Array, own: jax.Array, theirs: jax.Array) -> jax.Array:
            return own - x + sum(w * (y - own) for w, y in zip(weights, theirs, strict=True))

        return jax.tree.map(change, params, own, theirs), state

    return optax.GradientTransformationExtraArgs(lambda _: (), update)


def measure(call: str, nodes: str) -> dict[str, Any]:
    """Returns the mean time of a step of `fit`, and the peak memory of this process."""
    n = int(nodes)
    steps = 40_000 // n
    result = jaxdec.fit(
        workload.model(),
        workload.loss,
        train=workload.pooled(workload.shards(n)),
        optimizer=lambda gossip: method(call, gossip),
        topology="ring",
        nodes=n,
        batch_size=n * workload.ROWS,
        steps=steps,
        log_every=steps,
        eval_every=steps,
        verbose=False,
    )
    ms = 1e3 / result.summary["steps_per_second"]
    return {"call": call, "nodes": n, "ms": ms, "megabytes": workload.peak_megabytes()}


def tables() -> dict[str, str]:
    lines, rows = timing.read("send"), []

    def values(name: str, call: str, nodes: int) -> np.ndarray:
        return np.array([x[name] for x in lines if (x["call"], x["nodes"]) == (call, nodes)])

    for nodes in NODES:
        ms = [values("ms", call, nodes) for call in CALLS]
        memory = [f"{values('megabytes', call, nodes).mean():,.0f}" for call in CALLS]
        times = [study.mean_and_error(each, 1) for each in ms]
        rows.append([f"{nodes:,}", *times, study.mean_and_error(ms[1] / ms[0]), *memory])
    header = ["nodes", *(f"`{call}`, ms" for call in CALLS), "ratio"]
    return {"send": study.markdown([*header, *(f"`{call}`, MB" for call in CALLS)], rows)}


def main() -> None:
    cases = itertools.product(range(REPEATS), NODES, CALLS)
    lines = [timing.measured("send", call, n, MALLOC_ARENA_MAX="1") for _, n, call in cases]
    timing.write("send", lines)
    study.report(timing.FOLDER, tables())


if __name__ == "__main__":
    study.measure_or_run(measure, main)
