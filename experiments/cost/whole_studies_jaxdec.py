"""Runs a study with `jaxdec.compare`, given its name and a workdir.

For the study "noise", this is the config file of `jaxdec sweep`.
"""

import itertools
import sys
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

import jaxdec
from experiments.cost import whole_studies_problem as problem
from experiments.cost.whole_studies_problem import GRAPHS, PARTS, RATES

FIELDS: dict[str, Any] = {
    "nodes": problem.NODES,
    "batch_size": problem.NODES * problem.ROWS,
    "steps": problem.STEPS,
    "eval_every": problem.EVAL_EVERY,
}


def noisy(gossip: Any, learning_rate: Any, level: float = 0.0) -> Any:
    """Decentralized SGD with noise in the gradient."""

    def update(
        grads: Any, state: Any, params: Any, *, step: Any, phase: Any, key: Any, node_key: Any
    ) -> Any:
        noise = optax.tree.random_like(node_key, grads)
        local = jax.tree.map(lambda g, z: -learning_rate(step) * (g + level * z), grads, noise)
        return optax.tree.add(local, gossip(optax.apply_updates(params, local), phase, key)), state

    return optax.GradientTransformationExtraArgs(lambda _: (), update)


def power_gossip(gossip: Any, learning_rate: Any) -> Any:
    """PowerGossip, as in docs/edges.md."""
    sgd = optax.sgd(learning_rate)

    def init(matrix: Any) -> Any:
        return [jnp.ones((gossip.slots, n)) / n**0.5 for n in matrix.shape], sgd.init(matrix)

    def update(grad: Any, state: Any, matrix: Any, *, phase: Any, key: Any = None) -> Any:
        step, count = sgd.update(grad, state[1])
        vectors, side = list(state[0]), phase % 2
        ours = vectors[side] @ jnp.moveaxis(matrix + step, side, 0)
        theirs, weights = gossip.send(ours, phase, key)
        change = (weights[:, None] * vectors[side]).T @ (theirs - ours)
        sign = jnp.sign(gossip.peers - jax.lax.axis_index("node"))
        found = sign[:, None] * (theirs - ours)
        length = jnp.linalg.norm(found, axis=1, keepdims=True)
        vectors[1 - side] = jnp.where(length > 0, found / length, vectors[1 - side])
        return step + jnp.moveaxis(change, 0, side), (vectors, count)

    return optax.GradientTransformationExtraArgs(init, update)


def get_config() -> Any:
    """Returns the config of the study "noise"."""
    jaxdec.algorithms.register("noisy", noisy)
    config = jaxdec.default_config()
    config.update(**FIELDS)
    config.algorithm.name, config.algorithm.level, config.schedule.name = "noisy", 0.0, "constant"
    return config


def task(config: Any) -> jaxdec.Task:
    """Returns its task."""
    return jaxdec.Task(problem.MLP, problem.mlp_loss, **PARTS)


def sweep(add: Callable[..., None]) -> None:
    """Lists its runs."""
    for level, graph, rate, seed in itertools.product(problem.LEVELS, GRAPHS, RATES[1:3], range(4)):
        fields = {"algorithm.level": level, "topology.name": graph, "algorithm.learning_rate": rate}
        add(seed=seed, **fields)


def compare(study: str, workdir: str) -> jaxdec.Comparison:
    """Trains one of the other studies."""
    graphs = {name: {"topology": name} for name in GRAPHS}
    own: dict[str, Any] = {"model": problem.MLP, "loss": problem.mlp_loss, "variants": graphs}
    match study:
        case "merging":
            own["variants"] = {f"{x}": {"topology": problem.pairs(x)} for x in problem.SHARES}
            own |= dict(optimizer=optax.sgd(0.1), local_steps=10, outer="local_sgd")
            own |= dict(seeds=3, allow_unstable=True)
        case "rates":
            own |= dict(optimizer=optax.sgd, learning_rates=RATES, seeds=4)
        case "cnn":
            own |= dict(model=problem.CNN, loss=problem.cnn_loss)
            own |= dict(optimizer=optax.sgd, learning_rates=RATES[2:4], seeds=2)
        case "edges":
            own |= dict(model=problem.MATRIX, loss=problem.linear_loss)
            own |= dict(variants={"ring": graphs["ring"]}, optimizer=power_gossip)
            own |= dict(learning_rates=RATES[1:5], seeds=4)
    return jaxdec.compare(**own, **PARTS, **FIELDS, workdir=workdir, verbose=False)


if __name__ == "__main__":
    print(compare(*sys.argv[1:]))
