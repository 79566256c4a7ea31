"""A peer's replica of a small model, built without a hub."""

import jax.numpy as jnp
import numpy as np

import jaxdec
from jaxdec.config.task import Task
from jaxdec.contrib.peers.engine import (
    kinds,
    states,
)
from jaxdec.contrib.peers.protocol import PROTOCOL
from jaxdec.run.build import build

RATE, MOMENTUM = 0.8, 0.5
ROWS = {"x": np.linspace(1, 2, 16, dtype="f")}


def model():
    """Its embedding is most of it, and has several pieces."""
    draw = np.random.default_rng(0).standard_normal
    return {
        "bias": draw(300, "f"),
        "embedding": draw((1100, 500), "f"),
        "empty": np.zeros(0, "f"),
        "mask": np.float32([1, -np.inf]),
    }


def loss(model, batch):
    finite = (jnp.where(jnp.isinf(x), 0, x) for x in model.values())
    return sum(jnp.sum((x - batch["x"].mean()) ** 2) for x in finite)


def replica_of(outer="diloco", wire=None, protocol=PROTOCOL):
    config = jaxdec.default_config()
    config.update(nodes=1, batch_size=2, local_steps=2, wire_dtype=wire)
    config.outer.update(name=outer, fragments=2, delay=1, learning_rate=RATE, momentum=MOMENTUM)
    config.topology.name = "complete"
    config.algorithm.update(name="dmsgd", learning_rate=0.1)
    run = build(config, Task(model(), loss, ROWS, ROWS))
    batches = run.data.node_batches([0])
    return kinds.replica(
        run.program, states.initial(run.program), "peer", lambda _, i: batches[i], protocol
    )


def copies(arrays):
    return [np.array(x) for x in arrays]


def flat(arrays):
    """Returns a model as one vector, with 0 in place of ∞."""
    x = np.concatenate([np.ravel(x) for x in arrays]).astype(float)
    return np.where(np.isinf(x), 0, x)
