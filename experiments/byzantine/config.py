"""Gossip, a median and clipped gossip on digits, while two of sixteen nodes send false models.

Run: jaxdec sweep --config=experiments/byzantine/config.py --workdir=runs/byzantine
"""

import itertools

import jax
import jax.numpy as jnp
import optax

import jaxdec

NODES, ATTACKERS = 16, (0, 10)  # On the torus, no node has both as neighbours.


def attacked(gossip, learning_rate, aggregate):
    """Momentum SGD, followed by `aggregate(own, theirs, weights)`. Attackers flip their signs."""
    inner = optax.sgd(learning_rate, momentum=0.9)

    def update(grads, state, params, *, phase, key=None, **extra):
        step, state = inner.update(grads, state, params)
        own = optax.apply_updates(params, step)
        attacks = jnp.isin(jax.lax.axis_index("node"), jnp.array(ATTACKERS))
        sent = optax.tree.scale(jnp.where(attacks, -1.0, 1.0), own)
        return optax.tree.sub(aggregate(own, *gossip.neighbours(sent, phase, key)), params), state

    return optax.GradientTransformationExtraArgs(inner.init, update)


def mean(gossip, learning_rate):
    """Plain gossip, which is clipped gossip with a radius that no difference reaches."""
    return clipped(gossip, learning_rate, radius=1e9)


def median(gossip, learning_rate):
    """The median of each coordinate, over the node and its neighbours."""

    def aggregate(own, theirs, weights):
        return jax.tree.map(lambda x, y: jnp.median(jnp.concat([x[None], y]), 0), own, theirs)

    return attacked(gossip, learning_rate, aggregate)


def clipped(gossip, learning_rate, radius=0.1):
    """ClippedGossip (arXiv 2202.01545), with a constant radius."""

    def aggregate(own, theirs, weights):
        def pull(other, weight):
            difference = optax.tree.sub(other, own)
            length = jnp.maximum(optax.tree.norm(difference), radius)
            return optax.tree.scale(weight * radius / length, difference)

        return jax.tree.map(lambda x, y: x + y.sum(0), own, jax.vmap(pull)(theirs, weights))

    return attacked(gossip, learning_rate, aggregate)


jaxdec.algorithms.register("mean", mean)
jaxdec.algorithms.register("median", median)
jaxdec.algorithms.register("clipped", clipped)

METHODS = [("Gossip", {"algorithm.name": "mean"}), ("Median", {"algorithm.name": "median"})]
METHODS += [
    ("Clipped gossip", {"algorithm.name": "clipped", "algorithm.radius": radius})
    for radius in (0.1, 0.3, 1.0, 3.0)
]


def get_config():
    config = jaxdec.default_config()
    config.update(nodes=NODES, steps=300, eval_every=20, model={"hidden": (32,)})
    config.algorithm.name, config.topology.name = "mean", "torus"
    config.data.partition, config.data.alpha = "dirichlet", 1.0
    config.scored_nodes = tuple(i for i in range(NODES) if i not in ATTACKERS)
    return config


def sweep(add):
    tuning = {"tune": ("algorithm.radius",), "tune_on": "eval/accuracy_node_mean"}
    grid = itertools.product(METHODS, (0.1, 1.0, 10.0), (0.03, 0.1, 0.3, 1.0, 3.0))
    for (label, method), alpha, rate in grid:
        run = method | {"data.alpha": alpha, "algorithm.learning_rate": rate}
        add(label=label, **run, **tuning, **{"data.validation_split": 0.1})
        for seed in (1, 2, 3):
            add(label=label, **run, seed=seed)
