"""A sweep whose task imports a module. Version 0.11.0 counted their docstrings as code."""

import numpy as np
import objective

import jaxdec


def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=4, batch_size=4, checkpoint_every=2)
    config.algorithm.name, config.algorithm.learning_rate = "dsgd", 0.1
    return config


def task(config):
    """Estimates a mean."""
    rows = np.arange(16, dtype="f") / 8
    return jaxdec.Task(np.zeros((), "f"), objective.loss, train=rows, test=rows[:4])


def sweep(add):
    for seed in (0, 1):
        add(label="Ours", seed=seed)
