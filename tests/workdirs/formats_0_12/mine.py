"""A sweep over two conditions."""

import numpy as np

import jaxdec


def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=4, batch_size=4, checkpoint_every=4)
    config.algorithm.name, config.algorithm.learning_rate = "dsgd", 0.1
    return config


def task(config):
    rows = np.arange(16, dtype="f") / 8
    return jaxdec.Task(np.zeros((), "f"), lambda w, x: ((w - x) ** 2).mean(), rows, rows[:4])


def sweep(add):
    for nodes in (2, 4):
        add(label="Ours", nodes=nodes)
