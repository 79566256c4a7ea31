"""Runs that exhaust a GPU: python -m tests.programs.out_of_memory CASE FOLDER."""

import pathlib
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.errors import DeviceMemoryError
from jaxdec.run import device_memory

X = np.linspace(0, 1, 512, dtype="f")[:, None]
OPTIONS = dict(train=X, optimizer=optax.sgd(0.1), nodes=2, steps=4, batch_size=2, verbose=False)
OPTIONS |= dict(lift="simulate", topology="complete")
# The second applies if the compiler gets as far as a plan, for which the whole card would suffice.
STEP_REMEDY = "larger accumulate|a step needs .*; set XLA_CLIENT_MEM_FRACTION"


def loss_for(memory):
    """Returns a loss that fills a device with this many bytes at 256 examples."""

    def loss(w, x):
        wide = jax.lax.optimization_barrier(jnp.tile(x * w[0], (1, memory // 1024)))
        return ((wide[:, 0] - 1) ** 2).mean()

    return loss


def fails(match, *arguments, **options):
    with pytest.raises(DeviceMemoryError, match=match) as raised:
        jaxdec.fit(*arguments, **OPTIONS | options)
    print(raised.value)
    assert "\n" not in str(raised.value)


def evaluation(memory, folder):
    """The final evaluation runs out, and the repeated run takes no step."""
    task, options = (np.zeros(1, "f"), loss_for(memory)), dict(test=X, workdir=folder)
    fails("in an evaluation.*smaller eval_batch than 512", *task, **options, eval_batch=512)
    saved = jaxdec.load(folder, task[0])
    assert saved.summary["steps"] == 4
    result = jaxdec.fit(*task, **OPTIONS | options, eval_batch=4, eval_examples=8)
    np.testing.assert_array_equal(result.model, saved.model)
    assert result.summary["eval/loss"] < 1


def callback(memory, folder):
    def score(progress):
        float(jax.jit(loss_for(memory))(progress.model, X))

    model = np.zeros(1, "f")
    fails("in callbacks", model, loss_for(1024), callbacks=[score], eval_every=2, workdir=folder)
    assert jaxdec.load(folder, model).summary["steps"] == 2


def restore(memory, folder):
    """Other arrays leave no room for a checkpoint, which must not be taken for damaged."""
    task = np.zeros(memory // 128, "f"), loss_for(1024)
    jaxdec.fit(*task, **OPTIONS, workdir=folder)
    others = jax.block_until_ready([jnp.zeros(memory // 128) for _ in range(30)])
    fails("optimizer states of nodes=2", *task, steps=6, restore=str(folder))
    del others
    assert jaxdec.load(folder, task[0]).summary["steps"] == 4


def products(memory, folder):
    """The operands on which XLA would time its kernels do not fit."""
    model = {"w": np.ones((64, 4096), "f"), "v": np.ones((4096, 64), "f")}
    rows = memory // (64 * 4096 * 4) + 1

    def loss(model, x):
        return ((jnp.tanh(x @ model["w"]) @ model["v"]) ** 2).mean()

    train = np.ones((2 * rows, 64, 64), "f")
    fails(STEP_REMEDY, model, loss, train=train, batch_size=2 * rows, workdir=folder)


def convolutions(memory, folder):
    rngs, rows = nnx.Rngs(0), memory // (32 * 32 * 256 * 4) + 1
    model = nnx.Sequential(nnx.Conv(3, 256, (3, 3), rngs=rngs), nnx.Conv(256, 8, (3, 3), rngs=rngs))

    def loss(model, x):
        return (model(x) ** 2).mean()

    train = np.ones((2 * rows, 32, 32, 3), "f")
    fails(STEP_REMEDY, model, loss, train=train, batch_size=2 * rows, workdir=folder)


CASES = {f.__name__: f for f in (evaluation, callback, restore, products, convolutions)}

if __name__ == "__main__":
    CASES[sys.argv[1]](device_memory.limit(), pathlib.Path(sys.argv[2]))
