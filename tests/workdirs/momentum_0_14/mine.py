"""A sweep of DecentLaM that names no form of its momentum. $SEEDS sets its size."""

import os

import numpy as np

import jaxdec


def get_config():
    config = jaxdec.default_config()
    config.update(nodes=4, steps=8, batch_size=4, lift="simulate")
    config.algorithm.update(name="decentlam", learning_rate=0.1, momentum=0.5)
    config.topology.name, config.schedule.name = "ring", "cosine"
    return config


def task(config):
    return jaxdec.Task(
        {"w": np.zeros(2, "f")},
        lambda model, x: ((model["w"][None] - x) ** 2).mean(0).sum() / 2,
        train=jaxdec.each_node(lambda node: np.full((4, 2), [node, 1], "f")),
        test=np.ones((4, 2), "f"),
    )


def sweep(add):
    for seed in range(int(os.getenv("SEEDS", "1"))):
        add(label="ours", seed=seed)
