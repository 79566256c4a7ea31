"""Times gossip and Adam without the gradient, and compares them with the memory bandwidth.

Run: MALLOC_ARENA_MAX=1 python -m experiments.throughput.optimizer   (a minute on two cores)

Writes optimizer.jsonl, and updates the README's table.
"""

import json
import pathlib
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdec
from experiments.study import markdown, read_lines, report, write_lines
from jaxdec.xla.per_node import IN_PLACE

HERE = pathlib.Path(__file__).parent
ROUNDS = 7
LEAVES = 12
# Pairs of (parameters per node, nodes).
SIZES = ((1_000_000, 8), (25_000_000, 4), (125_000_000, 2))
# The minimum number of model-sized memory passes. A node reads its parameters, its neighbour's, the
# gradient and both moments, and writes the parameters and both moments.
PASSES = 8


def stepper(parameters: int, nodes: int) -> Callable[[], float]:
    """Returns a function that runs one update of all nodes and returns its duration."""
    gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(nodes))
    tx = jaxdec.algorithms.decentralize(optax.adam(1e-3), gossip)

    def node_step(state: Any, grads: Any) -> Any:
        x, opt_state = state
        updates, opt_state = tx.update(grads, opt_state, x, phase=0)
        return optax.apply_updates(x, updates), opt_state

    x = {str(leaf): jnp.ones(parameters // LEAVES // 64 * 64) for leaf in range(LEAVES)}
    state = jaxdec.nodes.stack((x, tx.init(x)), nodes)
    grads = jaxdec.nodes.stack(x, nodes)
    step = jaxdec.nodes.simulate(node_step, vmapped=True, compiler_options=IN_PLACE)

    def take() -> float:
        nonlocal state
        start = time.perf_counter()
        state = jax.block_until_ready(step(state, grads))
        return time.perf_counter() - start

    take()
    return take


def copier(size: int) -> Callable[[], float]:
    """Returns a function that times `size` bytes of memory traffic on all cores."""
    x = jnp.ones(size // 8)
    add = jax.jit(lambda x: x + 1, donate_argnums=0)

    def take() -> float:
        nonlocal x
        start = time.perf_counter()
        x = jax.block_until_ready(add(x))
        return time.perf_counter() - start

    take()
    return take


def tables() -> dict[str, str]:
    """Returns the README's table from optimizer.jsonl."""
    rows = [
        [
            f"{line['parameters'] / 1e6:.0f} M",
            str(line["nodes"]),
            f"{line['ms']:.1f}",
            f"{line['gb_per_s']:.0f}",
            f"{line['memory_gb_per_s']:.0f}",
        ]
        for line in read_lines(HERE, "optimizer.jsonl")
    ]
    header = ["parameters", "nodes", "ms", "GB/s", "memory bandwidth, GB/s"]
    return {"optimizer": markdown(header, rows)}


def main() -> None:
    results = []
    for parameters, nodes in SIZES:
        size = 4 * parameters * nodes * PASSES
        takes = stepper(parameters, nodes), copier(min(size, 2**31))
        ours, memorys = np.median([[take() for take in takes] for _ in range(ROUNDS)], axis=0)
        results.append(
            {
                "parameters": parameters,
                "nodes": nodes,
                "ms": round(1000 * ours, 1),
                "gb_per_s": round(size / ours / 1e9, 1),
                "memory_gb_per_s": round(min(size, 2**31) / memorys / 1e9, 1),
            }
        )
        print(json.dumps(results[-1]), flush=True)
    write_lines(HERE, results, "optimizer.jsonl")
    report(HERE, tables())


if __name__ == "__main__":
    main()
