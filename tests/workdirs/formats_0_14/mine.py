"""A sweep that tunes an argument of its own method on the models that `KeepBest` has kept."""

import numpy as np

import jaxdec


def boosted(gossip, learning_rate, boost=1.0):
    return jaxdec.algorithms.dsgd(gossip, lambda step: boost * learning_rate(step))


jaxdec.algorithms.register("boosted", boosted)


def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=4, batch_size=4, eval_every=2, eval_batch=4, lift="simulate")
    config.algorithm.name, config.algorithm.learning_rate = "boosted", 0.05
    return config


def loss(w, x):
    assert len(x) <= 4  # The scores of larger test sets are therefore estimates.
    return ((w - x) ** 2).mean()


def task(config):
    steps = []

    def count(progress):
        steps.append(progress.step)
        progress.log({"calls": len(steps)})

    return jaxdec.Task(
        np.zeros((), "f"),
        loss,
        train=np.ones(8, "f"),
        test=np.arange(8, dtype="f") / 4,
        validation=np.full(4, 0.36, "f"),
        scores=lambda w: {"value": float(w), "calls_seen": len(steps)},
        callbacks=[count, jaxdec.KeepBest()],
    )


def sweep(add):
    for boost in (1.0, 2.0):
        add(label="Ours", tune=("algorithm.boost",), **{"algorithm.boost": boost})
