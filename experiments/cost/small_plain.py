"""Trains the workload named on the command line in plain JAX, and prints gossip's accuracy.

A whole run is one `lax.scan`, with the data on the device. Each method is compiled once.
"""

import functools
import sys
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments.cost import small_problem as problem


def train(method: str, nodes: int, rows: jax.Array, rate: jax.Array) -> Any:
    """Returns the metrics of a run on `rows` [evaluations, steps, nodes, examples] of the data."""
    examples, test = jax.device_put(problem.splits())
    eye = np.eye(nodes, dtype=np.float32)
    hops = 2 ** np.arange(nodes.bit_length() - 1)
    matrices = jnp.asarray(np.array([(eye + np.roll(eye, hop, 0)) / 2 for hop in hops]))
    optimizer = optax.adamw(rate)
    gradient = jax.vmap(jax.value_and_grad(problem.loss, has_aux=True))

    def step(carry: Any, chosen: jax.Array) -> Any:
        models, state, count = carry
        metrics, grads = gradient(models, jax.tree.map(lambda x: x[chosen], examples))
        if method == "allreduce":
            grads = [jnp.broadcast_to(x.mean(0), x.shape) for x in grads]
        updates, state = optimizer.update(grads, state, models)
        if method == "gossip":
            models = [jnp.tensordot(matrices[count % len(matrices)], x, 1) for x in models]
        return (optax.apply_updates(models, updates), state, count + 1), metrics

    def steps_and_evaluation(carry: Any, chosen: jax.Array) -> Any:
        carry, metrics = jax.lax.scan(step, carry, chosen)
        of_mean = problem.loss([x.mean(0) for x in carry[0]], test)
        of_nodes = jax.vmap(problem.loss, (0, None))(carry[0], test)
        return carry, {"mean": of_mean, "nodes": of_nodes, "train": metrics}

    models = [jnp.broadcast_to(x, (nodes, *x.shape)) for x in problem.initial_model()]
    return jax.lax.scan(steps_and_evaluation, (models, optimizer.init(models), 0), rows)[1]


def draw_rows(work: problem.Workload, seed: int) -> np.ndarray:
    """Draws each node's examples from its own part of the data."""
    part = problem.TRAINING_EXAMPLES // work.nodes
    evaluations = work.steps // work.eval_every
    shape = evaluations, work.eval_every, work.nodes, problem.BATCH_SIZE // work.nodes
    within = np.random.default_rng(seed).integers(part, size=shape, dtype=np.int32)
    return within + part * np.arange(work.nodes, dtype=np.int32)[:, np.newaxis]


def accuracy(work: problem.Workload) -> float:
    """Returns the mean model's final test accuracy with gossip, at the best rate."""
    best = {}
    for method in ["gossip"] if len(work.rates) == 1 else ["allreduce", "gossip", "isolated"]:
        run = jax.jit(functools.partial(train, method, work.nodes))
        by_rate = []
        for rate in work.rates:
            runs = [run(draw_rows(work, seed), rate) for seed in range(work.seeds)]
            by_rate.append(np.mean([np.asarray(x["mean"][1]["accuracy"])[-1] for x in runs]))
        best[method] = max(by_rate)
    return float(best["gossip"])


if __name__ == "__main__":
    print(accuracy(problem.WORKLOADS[sys.argv[1]]))
