"""A character-level GPT on Python's standard library, as a config file for `jaxdec sweep`.

The model has one pre-norm block, linear position biases (ALiBi) and ReLU. It is written for speed
on one CPU core: its matrices are slices of one vector, so that the optimizer compiles quickly.
"""

import functools
import json
import os
import pathlib
import sysconfig
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree
from ml_collections import ConfigDict

import jaxdec
from jaxdec.data.text import stdlib

VOCABULARY, CONTEXT, HEADS = 96, 16, 2
TEST_ROWS = 8192


def get_config() -> ConfigDict:
    config = jaxdec.default_config()
    config.model.width = 64
    config.batch_size = 64
    config.lift = "simulate"
    config.vmapped = True
    config.schedule.name = "cosine"
    config.schedule.warmup_steps = config.get_ref("steps") // 10
    config.schedule.end = 0.1
    config.algorithm.name = "decentralized_adamw"
    config.algorithm.b2 = 0.98
    config.algorithm.weight_decay = 0.1
    config.algorithm.clip_norm = 1.0
    config.log_every = 100
    config.eval_every = config.get_oneway_ref("steps")
    config.checkpoint_every = config.get_oneway_ref("steps")
    config.eval_batch = 256
    config.eval_nodes = False
    return config


def sweep(add: Callable[..., None]) -> None:
    """Adds the runs that run.py asks for, as a JSON list of overrides."""
    for overrides in json.loads(os.environ["TOKEN_COST_RUNS"]):
        add(**overrides)


def task(config: ConfigDict) -> jaxdec.Task:
    return task_of(*ravel_pytree(matrices(config.model.width, config.seed)))


def task_of(model: Any, unravel: Callable[[Any], list[jax.Array]]) -> jaxdec.Task:
    """Returns the task for a model from which `unravel` gets the matrices."""

    def loss(model: Any, rows: jax.Array) -> jax.Array:
        logits = _logits(unravel(model), rows[:, :-1].ravel())
        targets = jax.nn.one_hot(rows[:, 1:].ravel(), VOCABULARY)
        return jnp.mean(jax.nn.logsumexp(logits, axis=1) - jnp.sum(targets * logits, axis=1))

    rows = _rows()
    return jaxdec.Task(model, loss, train=rows[TEST_ROWS:], test=rows[:TEST_ROWS])


@functools.cache
def _rows() -> np.ndarray:
    """Returns shuffled rows of printable ASCII, with each run of white space as one blank."""
    paths = stdlib.source_paths(pathlib.Path(sysconfig.get_path("stdlib"))).values()
    text = b" ".join(b" ".join(path.read_bytes().split()) for path in paths)
    tokens = np.minimum(np.frombuffer(text, np.uint8) - ord(" "), VOCABULARY - 1)
    rows = tokens[len(tokens) % (CONTEXT + 1) :].reshape(-1, CONTEXT + 1)
    return np.random.default_rng(0).permutation(rows).astype(np.int32)


def matrices(width: int, seed: int) -> list[np.ndarray]:
    """Returns the embedding, the block's six matrices, and the output layer."""
    rng = np.random.default_rng(seed)

    def matrix(rows: int, columns: int, gain: float = 1.0) -> np.ndarray:
        return rng.normal(0, gain / rows**0.5, (rows, columns)).astype(np.float32)

    return [
        matrix(VOCABULARY, width, gain=3.0),
        *(matrix(width, width, gain) for gain in (1.0, 1.0, 1.0, 0.3)),
        matrix(width, 4 * width),
        matrix(4 * width, width, gain=0.3),
        matrix(width, VOCABULARY, gain=0.3),
    ]


def _logits(matrices: list[jax.Array], tokens: jax.Array) -> jax.Array:
    embedding, query, key, value, out, up, down, head = matrices
    x = embedding[tokens]
    y = _norm(x)
    x += _attend(y @ query, y @ key, y @ value) @ out
    x += jax.nn.relu(_norm(x) @ up) @ down
    return _norm(x) @ head


def _attend(*projections: jax.Array) -> jax.Array:
    tokens, width = projections[0].shape
    q, k, v = (x.reshape(-1, CONTEXT, HEADS, width // HEADS).swapaxes(1, 2) for x in projections)
    back = np.subtract.outer(np.arange(CONTEXT), np.arange(CONTEXT))
    bias = np.float32([[np.where(back < 0, -1e9, -back / 4**head) for head in range(HEADS)]])
    weights = jax.nn.softmax(q @ k.mT / (width // HEADS) ** 0.5 + bias)
    return (weights @ v).swapaxes(1, 2).reshape(tokens, width)


def _norm(x: jax.Array) -> jax.Array:
    return x * jax.lax.rsqrt(jnp.mean(x**2, axis=1, keepdims=True) + 1e-6)
