"""A task and an algorithm that read fields of the user's own, at the top level and in groups."""

import numpy as np
import optax

import jaxdec


def descent(gossip, learning_rate, delayed=False):
    momentum = 0.5 if delayed else None
    return jaxdec.algorithms.decentralize(optax.sgd(learning_rate, momentum), gossip)


jaxdec.algorithms.register("descent", descent)


def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=4, batch_size=2, lift="simulate", checkpoint_every=2)
    config.algorithm.update(name="descent", learning_rate=0.125)
    config.algorithm.delayed = True
    config.checkpoint_minutes = 3
    config.schedule.offset = 0.25
    return config


def task(config):
    size = config.checkpoint_minutes
    targets = np.arange(2 * size, dtype="f").reshape(2, size) + config.schedule.offset
    return jaxdec.Task(
        {"w": np.zeros(size, "f")},
        lambda model, x: ((model["w"] - x[0]) ** 2).sum(),
        train=jaxdec.each_node(lambda node: targets[[node]]),
    )


def sweep(add):
    add(checkpoint_minutes=2)
