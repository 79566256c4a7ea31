"""Times steps of `fit`. Arguments: the number of nodes, the method, the data's form, the steps."""

import functools
import json
import sys
import time

import jax
import numpy as np
import optax
import scipy.sparse

import jaxdec
from experiments.cost import many_nodes_problem as workload


def random_ring(nodes: int, step: int) -> scipy.sparse.coo_array:
    """Returns the mixing matrix of a ring through the nodes in a new random order."""
    order = np.random.default_rng(step).permutation(nodes)
    senders = np.concatenate([np.roll(order, shift) for shift in (-1, 0, 1)])
    return scipy.sparse.coo_array((np.full(3 * nodes, 1 / 3), (np.tile(order, 3), senders)))


def main(nodes: int, method: str, form: str, steps: int) -> None:
    """Prints the mean time of a step, the time of the whole call, and the final loss."""
    fields: dict = {
        "fedavg": {"topology": "complete", "local_steps": 1, "outer": "fedavg"},
        "changing": {"topology": functools.partial(random_ring, nodes)},
    }[method]
    parts = workload.shards(nodes)
    train = jaxdec.each_node(parts.__getitem__) if form == "each_node" else workload.pooled(parts)
    start = time.perf_counter()
    result = jaxdec.fit(
        workload.model(),
        workload.loss,
        train=train,
        optimizer=optax.sgd(workload.RATE),
        nodes=nodes,
        weight_nodes="examples" if method == "fedavg" else "equal",
        batch_size=nodes * workload.ROWS,
        steps=steps,
        log_every=steps,  # The clock stops while a run logs, but batches are still prefetched.
        eval_every=steps,
        verbose=False,
        **fields,
    )
    found = {
        "ms": 1e3 / result.summary["steps_per_second"],
        "seconds": time.perf_counter() - start,
        "megabytes": workload.peak_megabytes(),
        "jax": jax.__version__,
    }
    print(json.dumps(found | {"loss": float(workload.loss(result.model, workload.pooled(parts)))}))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], sys.argv[3], int(sys.argv[4]))
