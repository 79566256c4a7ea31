"""Interrupts runs of the methods whose momentum has another form since, and trains a study."""

import os
import signal

import numpy as np
import optax

import jaxdec

FIELDS = dict(
    model={"w": np.zeros(2, "f")},
    loss=lambda model, x: ((model["w"][None] - x) ** 2).mean(0).sum() / 2,
    train=jaxdec.each_node(lambda node: np.full((4, 2), [node, 1], "f")),
    test=np.ones((4, 2), "f"),
    nodes=4,
    topology="ring",
    batch_size=4,
    steps=8,
    eval_every=4,
    lift="simulate",
)
SCHEDULE = optax.cosine_decay_schedule(0.1, 8)


def named(name, **options):
    algorithm = {"learning_rate": 0.1, "momentum": 0.5} | options
    return dict(optimizer=name, algorithm=algorithm, schedule="cosine")


def wrapped(**options):
    return dict(
        optimizer=lambda gossip: jaxdec.algorithms.decentlam(gossip, SCHEDULE, 0.5, **options)
    )


RUNS = {
    "default": named("decentlam"),
    "rescaled": named("decentlam", rescale_momentum=True),
    "wrapped_default": wrapped(),
    "wrapped_rescaled": wrapped(rescale_momentum=True),
    "outer": dict(
        optimizer=optax.sgd(0.1),
        local_steps=2,
        outer={"name": "decentlam", "learning_rate": 0.7, "momentum": 0.5},
    ),
    "qg_dmsgd": named("qg_dmsgd"),
    "slowmo": named("slowmo") | dict(topology={"name": "ring", "mean_every": 2}),
}


def interrupt(progress):
    if os.getenv("INTERRUPT"):
        signal.raise_signal(signal.SIGTERM)


def fit(name, **fields):
    return jaxdec.fit(**FIELDS | RUNS[name] | dict(callbacks=[interrupt], workdir=name) | fields)


def study(seeds):
    return jaxdec.compare(
        **FIELDS, variants={"ours": RUNS["default"]}, seeds=seeds, workdir="study"
    )


if __name__ == "__main__":
    study(1)
    for name in RUNS:
        try:
            fit(name)
        except jaxdec.errors.TrainingInterruptedError:
            print(f"{name} was interrupted")
