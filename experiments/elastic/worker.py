"""One process of a kill trial: worker.py TRIAL FOLDER, where TRIAL is JSON. See run.py."""

import argparse
import json
import os
import pathlib
import signal
import sys
import threading
from typing import Any

import jax
import numpy as np
import optax

import jaxdec

NODES, STEPS, EVAL_EVERY, CONTEXT = 5, 400, 50, 4
METHODS: dict[str, dict[str, Any]] = {"gossip": {}, "local steps": {"local_steps": 10, "delay": 5}}


def loss(model: dict[str, jax.Array], text: jax.Array) -> jax.Array:
    """Returns the cross-entropy of an MLP that predicts the last byte from the ones before it."""
    embedded = model["embedding"][text[:, :-1]].reshape(len(text), -1)
    logits = jax.nn.relu(embedded @ model["hidden"]) @ model["output"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, text[:, -1]).mean()


def fit(method: str, **fields: Any) -> dict[str, Any]:
    """Trains on the source of Python's argparse module, and returns the summary."""
    rng = np.random.default_rng(0)
    text = np.frombuffer(pathlib.Path(argparse.__file__).read_bytes(), np.uint8) % 128
    rows = rng.permutation(np.lib.stride_tricks.sliding_window_view(text, CONTEXT + 1))
    shapes = {"embedding": (128, 8), "hidden": (8 * CONTEXT, 32), "output": (32, 128)}
    return jaxdec.fit(
        {name: 0.2 * rng.normal(size=shape).astype("f") for name, shape in shapes.items()},
        loss,
        train=rows[5000:].astype(np.int32),
        test=rows[:5000].astype(np.int32),
        optimizer=optax.adam(optax.cosine_decay_schedule(0.02, STEPS)),
        nodes=NODES,
        steps=STEPS,
        batch_size=480,  # Three, four or five nodes see the same number of examples.
        eval_every=EVAL_EVERY,
        verbose=False,
        **METHODS[method] | fields,
    ).summary


def main(trial: dict[str, Any], folder: pathlib.Path) -> None:
    """Trains, and kills this process some time after an evaluation if the trial says so."""
    jaxdec.initialize(engine="host")
    rank = int(os.environ["OMPI_COMM_WORLD_RANK"])

    def schedule_kill(progress: Any) -> None:
        for victim, step, seconds in trial["kills"]:
            if victim == rank and progress.step >= step:
                threading.Timer(seconds, os.kill, (os.getpid(), signal.SIGKILL)).start()

    summary = fit(trial["method"], elastic=True, callbacks=[schedule_kill])
    (folder / f"{rank}.json").write_text(json.dumps(summary))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]), pathlib.Path(sys.argv[2]))
