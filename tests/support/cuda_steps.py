"""Builds steps for XLA's CUDA compiler as training does, and reads their overlap."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxdec.planning.audit import build_for
from jaxdec.trainer import arguments

WIDTH, LAYERS = 2048, 6
WEIGHTS = [np.zeros((WIDTH, WIDTH), np.float32)] * LAYERS


@pytest.fixture(autouse=True)
def as_in_training():
    """Turns on the optimizations of XLA that the other tests skip, and turns off their cache."""
    settings = {"jax_disable_most_optimizations": False, "jax_enable_compilation_cache": False}
    before = {name: jax.config.values[name] for name in settings}
    for name, value in settings.items():
        jax.config.update(name, value)
    yield
    for name, value in before.items():
        jax.config.update(name, value)


def loss(weights, x):
    for w in weights:
        x = jnp.tanh(x @ w.astype(x.dtype))
    return jnp.mean(x.astype(jnp.float32) ** 2)


def built(target, loss=loss, **options):
    """Builds the run of a call of `fit`."""
    data = np.zeros((1024, WIDTH), np.float32)
    options = dict(optimizer=optax.adamw(1e-3), nodes=8, batch_size=1024) | options
    request = arguments.parse(WEIGHTS, loss, train=data, **options)
    return build_for(request.config, target, request.task, request.optimizer)


def overlap(found):
    return found.share_in_flight(found.gossip)
