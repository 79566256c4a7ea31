"""Trains every feature: python -m tests.programs.placements FOLDER PLACEMENT."""

import itertools
import os
import pathlib
import pickle
import sys

import jax
import numpy as np
import optax
from flax import nnx

import jaxdec
from jaxdec.errors import ConfigError

_X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
DATA = {"x": _X, "y": np.tanh(_X[:, ::-1])}

# The arguments of `fit` that each feature changes. They are built anew for each run. Features that
# set different arguments and work on every engine share a run.
FEATURES = {
    "LoRA": lambda: dict(
        model=nnx.LoRALinear(4, 4, lora_rank=2, rngs=nnx.Rngs(0)), trainable=nnx.LoRAParam
    ),
    "BatchNorm, optax optimizer": lambda: dict(
        model=_model(nnx.tanh, nnx.BatchNorm(4, momentum=0.5, rngs=nnx.Rngs(0))),
        optimizer=optax.adam(0.05),
        algorithm={},
    ),
    "dropout, each_node, microbatches": lambda: dict(
        model=_model(nnx.Dropout(0.5, rngs=nnx.Rngs(1))),
        train=jaxdec.each_node(lambda node: _rows(node * 32, 32)),
        accumulate=2,
    ),
    "iterator": lambda: dict(train=(_rows(i % 4 * 16, 16) for i in itertools.count())),
    "restore": lambda: dict(restore="source", steps=8, callbacks=[jaxdec.KeepBest()]),
    "FSDP": lambda: dict(mesh={"model": 2}),
    "no workdir": lambda: dict(workdir=None),
}
PLACEMENTS = {
    "simulated": dict(lift="simulate"),
    "mesh": dict(lift="mesh"),
    "two hosts": {},
    "host": dict(engine="host"),
    "async": dict(engine="async"),
}


def _rows(start, count):
    return {name: x[start : start + count] for name, x in DATA.items()}


def _model(*layers):
    return nnx.Sequential(nnx.Linear(4, 4, rngs=nnx.Rngs(0)), *layers)


def _loss(model, batch):
    return ((model(batch["x"]) - batch["y"]) ** 2).mean()


def arguments(**changed):
    task = dict(model=_model(), loss=_loss, train=DATA, test=DATA)
    algorithm = dict(optimizer="decentralized_adamw", algorithm={"learning_rate": 0.05})
    return task | algorithm | dict(nodes=2, steps=4, batch_size=16) | changed


def weights(model):
    return jax.device_get(jax.tree.leaves(nnx.state(model, (nnx.Param, nnx.BatchStat))))


def outcome(**changed):
    """Returns what a run computed, or its error message."""
    try:
        result = jaxdec.fit(**arguments(**changed))
    except ConfigError as error:
        return str(error)
    return {
        "models": [weights(model) for model in (result.model, result.node(0), result.node(-1))],
        "losses": [result.summary["eval/loss"], *result.history["train/loss"].values()],
        "evaluated": list(result.history["eval/loss"].items()),
    }


def train_all(placement):
    """Trains every feature, in workdirs below the current folder."""
    fields = PLACEMENTS[placement]
    if placement == "two hosts":  # Each has two devices, which FSDP needs.
        fields = dict(mesh={"data": 2})
    return {
        name: outcome(**dict(workdir=f"{placement}/{name}") | fields | feature())
        for name, feature in FEATURES.items()
    }


if __name__ == "__main__":
    folder, placement = sys.argv[1:]
    jaxdec.initialize(engine=PLACEMENTS[placement].get("engine"))
    os.chdir(folder)
    outcomes = train_all(placement)
    if placement == "two hosts":
        outcomes["one node"] = outcome(nodes=1, topology="complete", mesh={"model": 4})
    pathlib.Path(f"{placement}.{os.uname().nodename}.pickle").write_bytes(pickle.dumps(outcomes))
