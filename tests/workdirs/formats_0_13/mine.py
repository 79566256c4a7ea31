"""A sweep of one run."""

import numpy as np

import jaxdec


def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=2, batch_size=4, eval_every=2)
    config.algorithm.name, config.algorithm.learning_rate = "decentralized_adamw", 0.1
    return config


def task(config):
    rows = np.arange(16, dtype="f") / 8
    return jaxdec.Task(np.zeros((), "f"), lambda w, x: ((w - x) ** 2).mean(), rows, rows[:4])


def sweep(add):
    add(label="Ours")
