"""One peer that trains a byte-level language model: node.py STEP_SECONDS OPTIONS_AS_JSON.

The model is an MLP with 126,000 parameters, which predicts a byte of Python's standard library from
the eight before it. Each step sleeps until it has lasted STEP_SECONDS. The program appends the
start of each step to steps.txt, and writes result.json at the end. The option "seconds" ends the
run that long after its first step, and lets the learning rate follow the clock. For a joiner,
"start" is the time of that step. With "is_private", the peer trains on `private` rows.
"""

import contextlib
import hashlib
import json
import os
import pathlib
import sys
import sysconfig
import time
from typing import Any

import jax
import numpy as np
import optax

import jaxdec
from jaxdec.contrib.peers.engine.outputs import Outputs
from jaxdec.contrib.peers.engine.replica import BaseLearner

CONTEXT, EMBEDDING, HIDDEN, ROWS, TESTED = 8, 16, 316, 32, 20_000
STARTING = 15  # The added niceness of a peer that does not train, since all hosts share the cores.
SETTINGS = {"local_steps": 20, "delay": 18, "fragments": 1, "log_every": 20, "verbose": False}


def windows(count: int) -> dict[str, np.ndarray]:
    """Returns `count` training examples, and test examples from other files."""
    files = sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"))
    found, rng = {}, np.random.default_rng(0)
    for name, size in (("test", TESTED), ("train", count)):
        chosen = (x for i, x in enumerate(files) if (i % 10 == 0) == (name == "test"))
        text = np.frombuffer(b"".join(x.read_bytes() for x in chosen), np.uint8)
        starts = rng.choice(len(text) - CONTEXT, (size, 1), replace=False)
        found[name] = text[starts + np.arange(CONTEXT + 1)].astype(np.int32)
    return found


def private(rows: np.ndarray) -> np.ndarray:
    """Returns the same examples with contexts in the bytes above 127, which the library lacks.

    The targets stay, since all other peers would teach that such bytes never follow.
    """
    return np.concatenate([rows[:, :-1] ^ 128, rows[:, -1:]], axis=1)


def loss(model: dict[str, jax.Array], rows: jax.Array) -> jax.Array:
    x = model["embedding"][rows[:, :-1]].reshape(len(rows), -1)
    logits = jax.nn.relu(x @ model["hidden"]) @ model["output"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows[:, -1]).mean()


def fit(
    nodes: int, steps: int, seed: int = 0, is_private: bool = False, **options: Any
) -> jaxdec.Result:
    """Trains for one pass over `nodes` × `steps` batches."""
    rng, width = np.random.default_rng(seed), CONTEXT * EMBEDDING
    model = {
        "embedding": rng.standard_normal((256, EMBEDDING), np.float32),
        "hidden": rng.standard_normal((width, HIDDEN), np.float32) / width**0.5,
        "output": np.zeros((HIDDEN, 256), np.float32),
    }
    options = SETTINGS | {"eval_every": steps, "eval_batch": TESTED // 10} | options
    options.setdefault("optimizer", optax.adam(optax.linear_schedule(0.005, 0.0, steps)))
    rows = windows(nodes * steps * ROWS)
    return jaxdec.fit(
        model,
        loss,
        train=private(rows["train"]) if is_private else rows["train"],
        test=rows["test"],
        **{"nodes": nodes, "steps": steps, "batch_size": nodes * ROWS, "seed": seed} | options,
    )


def prioritize(change: int) -> None:
    """Changes the niceness of all threads."""
    for thread in map(int, os.listdir("/proc/self/task")):
        with contextlib.suppress(ProcessLookupError):
            niceness = os.getpriority(os.PRIO_PROCESS, thread)
            os.setpriority(os.PRIO_PROCESS, thread, niceness + change)


def main(seconds: float, options: dict[str, Any]) -> None:
    train, load_model = BaseLearner.train, BaseLearner.load_model

    reached = Outputs.reached
    limit = options.pop("seconds", None)
    first = options.pop("start", None)

    def share_of_time() -> float:
        return (time.monotonic() - first) / limit if limit and first else 0.0

    def is_over(*arguments: Any) -> bool:
        return reached(*arguments) or share_of_time() >= 1

    def slow_train(replica: BaseLearner, node: int, index: int, step: int, *scale: float) -> None:
        nonlocal first
        start = time.monotonic()
        if scale:  # The steps with which "auto" times a peer have none.
            first = first or start
            if not steps.tell():
                prioritize(-STARTING)
            steps.write(f"{start}\n")
        at = int(share_of_time() * options["steps"]) if limit else step
        train(replica, node, index, at, *scale)
        time.sleep(max(0, start + seconds - time.monotonic()))

    def load_and_yield(*arguments: Any) -> None:
        load_model(*arguments)
        prioritize(STARTING)

    BaseLearner.train, BaseLearner.load_model = slow_train, load_and_yield
    Outputs.reached = is_over
    with open("steps.txt", "a", buffering=1) as steps:
        result = fit(engine="peers", **options)
    model = hashlib.sha256(b"".join(np.asarray(x).tobytes() for x in jax.tree.leaves(result.model)))
    found = {"loss": result.summary["eval/loss"], "model": model.hexdigest()}
    found["private_loss"] = float(loss(result.model, private(windows(0)["test"])))
    pathlib.Path("result.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main(float(sys.argv[1]), json.loads(sys.argv[2]))
