"""Runs the study named on the command line in plain JAX, and prints each run's validation loss."""

import functools
import itertools
import sys
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments.cost import whole_studies_problem as problem
from experiments.cost.whole_studies_problem import EVAL_EVERY, NODES, PARTS, RATES, STEPS


def dsgd(models: Any, state: Any, grads: Any, matrix: Any, rate: Any, *_: Any) -> Any:
    """Takes a step of SGD, and mixes."""
    mixed = jax.tree.map(lambda x, g: jnp.tensordot(matrix, x - rate * g, 1), models, grads)
    return mixed, state


def noisy(models: Any, state: Any, grads: Any, matrix: Any, rate: Any, level: Any, key: Any) -> Any:
    """Like `dsgd`, with noise in the gradient."""
    grads = optax.tree.add_scale(grads, level, optax.tree.random_like(key, grads))
    return dsgd(models, state, grads, matrix, rate)


def power_gossip(models: Any, state: Any, grads: Any, _: Any, rate: Any, *others: Any) -> Any:
    """PowerGossip on a ring. Row i of the vectors belongs to the edge from node i to i + 1."""
    (step, vectors), models = state, models - rate * grads

    def exchange(side: int) -> Any:
        difference = jnp.moveaxis(jnp.roll(models, -1, 0) - models, side + 1, 1)
        found = jnp.einsum("ni,nij->nj", vectors[side], difference)
        change = jnp.moveaxis(jnp.einsum("ni,nj->nij", vectors[side], found) / 3, 1, side + 1)
        length, new = jnp.linalg.norm(found, axis=1, keepdims=True), list(vectors)
        new[1 - side] = jnp.where(length > 0, found / length, vectors[1 - side])
        return models + change - jnp.roll(change, 1, 0), (step + 1, new)

    return jax.lax.switch(step % 2, [functools.partial(exchange, side) for side in (0, 1)])


def trainer(model: Any, loss: Any, update: Any, state: Any = ()) -> Callable[..., Any]:
    """Returns a jitted function that trains one run, and gives the scores of its evaluations."""

    def train(matrices: Any, rate: Any, level: Any, seed: Any) -> Any:
        def step(carry: Any, inputs: Any) -> Any:
            matrix, key = inputs
            rows = jax.random.randint(key, (problem.ROWS,), 0, 100)
            batch = jax.tree.map(
                lambda x: jnp.asarray(x).reshape(NODES, -1, *x.shape[1:])[:, rows], PARTS["train"]
            )
            grads = jax.vmap(jax.grad(loss, has_aux=True))(carry[0], batch)[0]
            return update(*carry, grads, matrix, rate, level, key), None

        def interval(carry: Any, inputs: Any) -> Any:
            carry, _ = jax.lax.scan(step, carry, inputs)
            mean, of_nodes = jax.tree.map(lambda x: x.mean(0), carry[0]), jax.vmap(loss, (0, None))
            tests = PARTS["validation"], PARTS["test"]
            return carry, [(loss(mean, x), of_nodes(carry[0], x)) for x in tests]

        models = jax.tree.map(lambda x: jnp.broadcast_to(x, (NODES, *x.shape)), model)
        keys = jax.random.split(jax.random.key(seed), (STEPS // EVAL_EVERY, EVAL_EVERY))
        inputs = matrices.reshape(*keys.shape, NODES, NODES), keys
        return jax.lax.scan(interval, (models, state), inputs)[1]

    return jax.jit(train)


def _merges(share: float) -> np.ndarray:
    draw = problem.pairs(share)
    return np.stack([draw(t // 10) if t % 10 == 9 else problem.EYE for t in range(STEPS)])


def losses(study: str) -> list[float]:
    """Trains all runs of a study, and returns the final validation loss of each."""
    fixed = [np.broadcast_to(x, (STEPS, NODES, NODES)) for x in problem.GRAPHS.values()]
    train, grid = trainer(problem.MLP, problem.mlp_loss, dsgd), list[Any]()
    match study:
        case "noise":
            train = trainer(problem.MLP, problem.mlp_loss, noisy)
            grid = [fixed, RATES[1:3], problem.LEVELS, range(4)]
        case "merging":
            grid = [list(map(_merges, problem.SHARES)), [0.1], [0.0], range(3)]
        case "rates":
            grid = [fixed, RATES, [0.0], range(4)]
        case "cnn":
            train = trainer(problem.CNN, problem.cnn_loss, dsgd)
            grid = [fixed, RATES[2:4], [0.0], range(2)]
        case "edges":
            vectors = [jnp.ones((NODES, n)) / n**0.5 for n in problem.MATRIX.shape]
            train = trainer(problem.MATRIX, problem.linear_loss, power_gossip, (0, vectors))
            grid = [fixed[:1], RATES[1:5], [0.0], range(4)]
    return [float(train(*each)[0][0][0][-1]) for each in itertools.product(*grid)]


if __name__ == "__main__":
    print(losses(sys.argv[1]))
