"""Trains a model on eight shards, and checks the memory of every program that XLA compiles.

With `spmd`, one node spans both hosts. With `host`, each host has a node.
"""

import sys
from unittest import mock

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax._src import compiler

import jaxdec
from jaxdec.errors import ConfigError

LAYERS, WIDTH = 20, 128
MODEL_BYTES = 4 * LAYERS * WIDTH**2
X = np.random.default_rng(0).normal(size=(8, WIDTH)).astype("f")


class Model(nnx.Module):
    def __init__(self):
        weights = np.random.default_rng(1).normal(size=(LAYERS, WIDTH, WIDTH)).astype("f") / WIDTH
        self.weights = nnx.List(map(nnx.Param, weights))
        self.norm = nnx.BatchNorm(WIDTH, rngs=nnx.Rngs(0))

    def __call__(self, x):
        for w in self.weights:
            x = x + jnp.tanh(x @ w[...])
        return self.norm(x)


def loss(model, x):
    return jnp.mean((model(x) - x) ** 2)


def main(folder, engine):
    jaxdec.initialize(engine=engine)
    nodes, sizes, compile_ = {"spmd": 1, "host": 2}[engine], [], compiler.compile_or_get_cached

    def measured(*args, **kwargs):
        executable = compile_(*args, **kwargs)
        sizes.append((executable.hlo_modules()[0].name, executable.get_compiled_memory_stats()))
        return executable

    def fit(loss):
        fields = dict(engine=engine, nodes=nodes, mesh={"model": 8})
        fields |= dict(
            steps=1, batch_size=8 * nodes, recalibrate_batches=1, workdir=f"{folder}/run"
        )
        train = jaxdec.each_node(lambda _: X)
        return jaxdec.fit(Model(), loss, train=train, test=X, optimizer=optax.sgd(1.0), **fields)

    with (
        mock.patch.object(compiler, "compile_or_get_cached", measured),
    ):
        result = fit(loss)
    assert "jit_for_each_node" in dict(sizes)  # The statistics have been recalibrated.
    for name, x in sizes:
        assert x.argument_size_in_bytes + x.temp_size_in_bytes < 0.9 * MODEL_BYTES, name
    if engine == "spmd":
        with pytest.raises(ConfigError, match="changed: loss or model"):
            fit(lambda model, x: 2 * loss(model, x))
    expected = Model().weights[0][...] - nnx.grad(loss)(Model(), X).weights[0][...]
    np.testing.assert_allclose(result.model.weights[0][...], expected, atol=1e-6)
    print("passed")


if __name__ == "__main__":
    main(*sys.argv[1:])
