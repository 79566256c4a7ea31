"""Deterministic runs: python -m tests.programs.deterministic_runs MODEL HISTORY FOLDER.

It prints their results as JSON. Without arguments, it is a rank of the host engine on a stand-in.
"""

import contextlib
import hashlib
import json
import sys

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from tests.support.card import Card
from tests.support.gpus import IS_EMULATED

RNG = np.random.default_rng(0)


def mlp(rngs):
    layers = nnx.Linear(4, 8, rngs=rngs), nnx.BatchNorm(8, rngs=rngs), nnx.Linear(8, 3, rngs=rngs)
    return nnx.Sequential(*layers)


def small_run():
    """Returns the arguments of `fit` for a run that takes many of its optional programs."""
    data = {"inputs": RNG.standard_normal((32, 4), "f"), "labels": np.arange(32, dtype="i") % 3}
    options = dict(model=mlp, loss=jaxdec.make_loss(), train=data, test=data, batch_size=8)
    options |= dict(algorithm={"clip_norm": 1.0}, nodes=2, topology="complete", steps=4)
    options |= dict(recalibrate_batches=1, callbacks=[jaxdec.KeepBest()], eval_every=2)
    return options | dict(deterministic=True, verbose=False)


def gpt():
    """Its attention is cuDNN's, and its embedding's gradient a scatter."""
    length, width = (16, 16) if IS_EMULATED else (512, 128)
    sizes = dict(layers=1, heads=2, width=width, dtype="bfloat16")
    tokens = RNG.integers(0, 64, (64, length + 1), np.int32)
    data = {"inputs": tokens[:, :-1], "labels": tokens[:, 1:]}
    model = jaxdec.models.Gpt((length,), 64, **sizes, rngs=nnx.Rngs(0))
    return dict(model=model, train=data, test=data, batch_size=8)


def cnn():
    side, width, rows, rngs = *((4, 4, 8) if IS_EMULATED else (32, 32, 128)), nnx.Rngs(0)
    model = nnx.Sequential(
        nnx.Conv(3, width, (3, 3), rngs=rngs),
        nnx.BatchNorm(width, rngs=rngs),
        lambda x: nnx.max_pool(x, (3, 3), (2, 2), "SAME"),
        nnx.Conv(width, width, (3, 3), rngs=rngs),
        lambda x: x.mean((1, 2)),
        nnx.Linear(width, 10, rngs=rngs),
    )
    images = RNG.standard_normal((2 * rows, side, side, 3), "f")
    data = {"inputs": images, "labels": RNG.integers(0, 10, 2 * rows, np.int32)}
    return dict(model=model, train=data, test=data, batch_size=rows, recalibrate_batches=1)


def interrupt(progress):
    raise InterruptedError


def train(name, history, folder):
    """Returns the results of a run that is "fresh", "resumed", or comes "after_usual"."""
    options = {"gpt": gpt, "cnn": cnn}[name]() | dict(loss=jaxdec.make_loss(), verbose=False)
    options |= dict(optimizer=optax.adam(1e-2), nodes=2, topology="complete", lift="simulate")
    options |= dict(steps=4, log_every=2, eval_every=2)
    if history == "after_usual":  # XLA keeps the kernels that it finds fastest.
        jaxdec.fit(**options)
    options |= dict(deterministic=True, workdir=folder)
    if history == "resumed":
        with contextlib.suppress(InterruptedError):
            jaxdec.fit(**options, callbacks=[interrupt])
    result = jaxdec.fit(**options)
    found = {k: x for k, x in result.history.items() if k.startswith(("train/", "eval/", "cons"))}
    for label, model in {"mean": result.model, "node": result.node(1)}.items():
        leaves = jax.tree.leaves(nnx.state(model, (nnx.Param, nnx.BatchStat)))
        found[label] = [hashlib.sha256(np.asarray(x).tobytes()).hexdigest()[:6] for x in leaves]
    return found


if __name__ == "__main__":
    if sys.argv[1:]:
        print("\nresult:", json.dumps(train(*sys.argv[1:])))
    else:
        jaxdec.initialize(engine="host")
        card = Card(pytest.MonkeyPatch())
        jaxdec.fit(**small_run(), engine="host")
        jaxdec.fit(**small_run(), engine="host", wire_dtype="int4")
        assert card.compiled
        assert card.may_vary == [], card.may_vary
