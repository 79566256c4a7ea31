"""Lifted functions as they are called: programs for steps, and donated states."""

import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jaxdec
from tests import execution_modes

N = 4
CHANGING = jaxdec.topology.with_mean(jaxdec.topology.one_peer_exponential(N), every=6)


def _steps(f, lift, steps=14, **kwargs):
    """The results of steps 0, 1, … and how many programs they took."""
    step = execution_modes.lift(f, lift, N, **kwargs)
    x = execution_modes.placed(np.arange(N, dtype=np.float32), lift, N)
    results = [np.asarray(step(x, phase=t)) for t in range(steps)]
    return results, step._cache_size()


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_a_phase_that_is_the_step_takes_a_program_a_round(lift):
    gossip = jaxdec.Gossip(CHANGING)
    found, programs = _steps(lambda x, *, phase: x + gossip(x, phase), lift)
    assert programs == len(CHANGING.distinct_phases) == 3
    for t, x in enumerate(found):
        np.testing.assert_allclose(x, CHANGING.matrix(t) @ np.arange(N), rtol=1e-6)


def test_an_algorithm_that_asks_for_means_takes_a_program_a_round():
    tx = jaxdec.algorithms.slowmo(jaxdec.Gossip(CHANGING), 0.1)

    def step(x, *, phase):
        return x + tx.update(x, tx.init(x), x, phase=phase)[0]

    assert _steps(step, "simulate")[1] == 3


@pytest.mark.parametrize(
    "taken",
    [
        lambda phase: phase,
        lambda phase: 1 if phase < 9 else 2,
        lambda phase: phase % 7,
        lambda phase: np.float32(phase),
        lambda phase: jnp.sqrt(phase),
    ],
)
def test_a_function_that_takes_more_of_a_step_than_its_round_gets_every_step(taken):
    gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(N))
    found, _ = _steps(lambda x, *, phase: x + 0 * gossip(x, phase) + taken(phase), "simulate")
    for t, x in enumerate(found):
        np.testing.assert_allclose(x, np.arange(N) + taken(t), rtol=1e-6)


COUNTS = """
import jax, jax.numpy as jnp, jaxdec
gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(4))
step, x = jaxdec.nodes.simulate(lambda x, *, phase: x + gossip(x, phase)), jnp.arange(4.0)
compiled = []
listen = lambda name, *_, **__: compiled.append(name) if "backend_compile" in name else None
jax.monitoring.register_event_duration_secs_listener(listen)
for t in range(6):
    x = step(x, phase=t)
print(len(compiled))
"""


def test_nothing_but_a_program_a_round_is_compiled():
    """In a process of its own: here others have compiled much already."""
    done = subprocess.run([sys.executable, "-c", COUNTS], capture_output=True, text=True)
    assert done.stdout == "2\n", done.stderr


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_a_donated_state_may_hold_an_array_twice(lift):
    step = execution_modes.lift(
        lambda state, y: (state[0] + y, state[1] * 3), lift, N, donate_argnums=0
    )
    x = execution_modes.placed(np.arange(N, dtype=np.float32), lift, N)
    first, second = step((x, x), x)
    np.testing.assert_array_equal(first, 2 * np.arange(N))
    np.testing.assert_array_equal(second, 3 * np.arange(N))


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_a_state_that_was_donated_is_named(lift):
    step = execution_modes.lift(lambda x, y: (x + y, y + 1), lift, N, donate_argnums=0)
    x, y = (execution_modes.placed(np.ones(N, np.float32), lift, N) for _ in range(2))
    step(x, y)
    with pytest.raises(ValueError, match=r"go on with what that call returned, or .*=\(\)"):
        step(x, y)


def test_a_lifted_function_is_lowered_traced_and_lifted_again():
    step = jaxdec.nodes.simulate(lambda x: x - jax.lax.pmean(x, "node"))
    x = jnp.ones((3, N))
    assert isinstance(step, jax.stages.Wrapped)
    assert step.lower(x[0]).compile()(x[0]).shape == step.eval_shape(x[0]).shape
    assert jax.jit(jax.vmap(step))(x).shape == x.shape


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_options_of_the_compiler_hold_where_nothing_is_around_the_function(lift):
    """`jax.jit` refuses them inside another function."""
    options = {"xla_cpu_no_such_option": True}
    step = execution_modes.lift(lambda x: x + 1, lift, N, compiler_options=options)
    x = execution_modes.placed(np.arange(N), lift, N)
    np.testing.assert_array_equal(jax.jit(lambda x: 2 * step(x))(x), 2 + 2 * np.arange(N))
    np.testing.assert_array_equal(jax.jit(lambda: 2 * step(x))(), 2 + 2 * np.arange(N))
    with pytest.raises(jax.errors.JaxRuntimeError, match="xla_cpu_no_such_option"):
        step(x)


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_a_batch_by_keyword_is_whole_on_each_node_and_that_is_said(lift):
    step = execution_modes.lift(
        lambda x, *, batch, phase: x + batch.sum(), lift, N, donate_argnums=()
    )
    x = execution_modes.placed(np.arange(N), lift, N)
    with pytest.warns(UserWarning, match=f"batch was passed by keyword, .* takes all {N} entries"):
        np.testing.assert_array_equal(step(x, batch=np.ones((N, 3), int), phase=0), x + 3 * N)
    np.testing.assert_array_equal(step(x, batch=np.ones(3, int), phase=0), x + 3)  # and no warning
