"""Donation does not let a step overwrite what it still reads."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxdec import Nodes, nodes, topology
from jaxdec.xla import compiler

OPTIONS = {"compiler_options": compiler.options("cpu"), "donate_argnums": (0, 1, 2)}
LIFTS = {
    "vmap": functools.partial(nodes.simulate, vmapped=True),
    "node by node": functools.partial(nodes.simulate, vmapped=False),
    "mesh": lambda f, **options: nodes.on_mesh(f, nodes.make_mesh(2), **options),
}


@pytest.mark.parametrize("lift", LIFTS.values(), ids=LIFTS)
def test_a_loop_reads_a_donated_array_before_it_is_replaced(lift):
    def gradient(x, batches):
        def add(total, rows):
            return total + rows.T @ (rows @ x), None

        return jax.lax.scan(add, jnp.zeros_like(x), batches)[0]

    def step(x, previous, estimate, batches):
        own = gradient(x, batches)
        batches = jax.lax.pmean(batches + 0 * own.sum(), "node")  # The rest is the joint stage.
        return x - own, 2 * x, gradient(previous, batches) + 0 * estimate

    x, batches = np.ones((2, 3, 2), "f"), np.ones((2, 2, 4, 3), "f")
    found = lift(step, **OPTIONS)(jnp.array(x), jnp.zeros_like(x), jnp.array(x), batches)
    np.testing.assert_array_equal(found[2], np.zeros_like(x))


@pytest.mark.oldest
@pytest.mark.gpu(cards=2, only=True)
@pytest.mark.parametrize("lift", [*LIFTS, "Nodes"])
def test_equal_results_do_not_corrupt_donated_arrays(lift):
    def restart(state, x):
        w, statistics = state
        loss = jnp.sin(x * w).sum()
        if lift == "node by node":
            loss += 0 * jax.lax.pmean(loss, "node")  # The rest is the joint stage.
        return (w - loss, [2 * loss] * 3), statistics

    state = jnp.ones((2, 8)), [jnp.full(2, i, "float32") for i in (1, 2, 3)]
    if lift in ("mesh", "Nodes"):
        state = nodes.shard(state, nodes.make_mesh(2))
    if lift == "Nodes":
        step = Nodes(nodes.make_mesh(2), topology.complete(2)).jit(restart)
        (_, new), old = step(state, np.ones(2, "f"), phase=None)
    else:
        (_, new), old = LIFTS[lift](restart)(state, np.ones((2, 1), "f"))
    np.testing.assert_array_equal(old, [[1, 1], [2, 2], [3, 3]])
    np.testing.assert_allclose(new, np.full((3, 2), 16 * np.sin(1)), rtol=1e-5)
    assert state[0].is_deleted() or lift == "node by node"


@pytest.mark.oldest
@pytest.mark.gpu(cards=2, only=True)
def test_an_ordinary_step_is_compiled_once_and_donates_all(caplog):
    mesh = nodes.make_mesh(2)
    step = nodes.on_mesh(lambda state: [2 * x for x in state], mesh)
    state = nodes.shard([jnp.full(2, i, "float32") for i in (1, 2, 3)], mesh)
    with jax.log_compiles():
        step(step(state))
    assert caplog.text.count("Finished XLA compilation") == 1
    assert all(x.is_deleted() for x in state)
