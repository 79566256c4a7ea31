"""Tests the reuse of executables across steps, and argument donation."""

import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jaxdec
from tests.support import execution_modes

pytestmark = pytest.mark.oldest

N = 4
CHANGING = jaxdec.topology.with_mean(jaxdec.topology.one_peer_exponential(N), every=6)


def _steps(f, lift, steps=14, **kwargs):
    """Returns the results of consecutive steps and the number of compiled executables."""
    step = execution_modes.lift(f, lift, N, **kwargs)
    x = execution_modes.placed(np.arange(N, dtype=np.float32), lift, N)
    results = [np.asarray(step(x, phase=t)) for t in range(steps)]
    return results, step._cache_size()


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_step_numbers_compile_once_per_round(lift):
    gossip = jaxdec.Gossip(CHANGING)
    found, programs = _steps(lambda x, *, phase: x + gossip(x, phase), lift)
    assert programs == (2 if lift == "simulate" else len(CHANGING.distinct_phases))
    for t, x in enumerate(found):
        np.testing.assert_allclose(x, CHANGING.matrix(t) @ np.arange(N), rtol=1e-6)


def test_periodic_averages_compile_once_per_round():
    tx = jaxdec.algorithms.slowmo(jaxdec.Gossip(CHANGING), 0.1)

    def step(x, *, phase):
        return x + tx.update(x, tx.init(x), x, phase=phase)[0]

    assert _steps(step, "simulate")[1] == 2  # Gossip, and the average.


@pytest.mark.slow
@pytest.mark.parametrize(
    "taken",
    [
        lambda phase: phase,
        lambda phase: 1 if phase < 9 else 2,
        lambda phase: phase % 7,
        lambda phase: np.float32(phase),
        lambda phase: jnp.sqrt(phase),
        lambda phase: jnp.sqrt(phase % 3),
        lambda phase: int(str(phase)),
        lambda phase: phase * 6364136223846793005 % 3,
    ],
)
def test_other_uses_of_phase_see_the_real_step(taken):
    gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(N))
    found, _ = _steps(lambda x, *, phase: x + 0 * gossip(x, phase) + taken(phase), "simulate")
    for t, x in enumerate(found):
        np.testing.assert_allclose(x, np.arange(N) + taken(t), rtol=1e-6)


def test_late_steps_run_the_executables_of_the_first_ones():
    gossip, x = jaxdec.Gossip(CHANGING), np.arange(N, dtype=np.float32)
    step = jaxdec.nodes.simulate(lambda x, *, phase: x + gossip(x, phase), donate_argnums=())
    for t in (0, *range(2**16 - 3, 2**16 + 3), 10**9, 5):
        np.testing.assert_allclose(step(x, phase=t), CHANGING.matrix(t) @ x, rtol=1e-6)
    assert step._cache_size() == 2


def test_other_arguments_may_make_the_function_read_the_phase():
    step = jaxdec.nodes.simulate(lambda x, *, phase: x + phase if x.ndim else x)
    assert [step(np.zeros(1), phase=t).item() for t in range(3)] == [0, 0, 0]
    assert [step(np.zeros((1, 1)), phase=t).item() for t in range(3)] == [0, 1, 2]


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


@pytest.mark.slow
def test_nothing_else_is_compiled():
    """Runs in a subprocess, because other tests have filled this process's caches."""
    done = subprocess.run([sys.executable, "-c", COUNTS], capture_output=True, text=True)
    assert done.stdout == "1\n", done.stderr


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_a_donated_state_may_hold_an_array_twice(lift):
    step = execution_modes.lift(
        lambda state, y: (state[0] + y, state[1] * 3), lift, N, donate_argnums=0
    )
    x = execution_modes.placed(np.arange(N, dtype=np.float32), lift, N)
    first, second = step((x, x), x)
    np.testing.assert_array_equal(first, 2 * np.arange(N))
    np.testing.assert_array_equal(second, 3 * np.arange(N))


@pytest.mark.gpu("mesh", cards=4)
@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_reusing_a_donated_state_is_rejected(lift):
    step = execution_modes.lift(lambda x, y: (x + y, y + 1), lift, N, donate_argnums=0)
    x, y = (execution_modes.placed(np.ones(N, np.float32), lift, N) for _ in range(2))
    step(x, y)
    with pytest.raises(ValueError, match=r"use the result of that call, or .*=\(\)"):
        step(x, y)


def test_a_lifted_function_is_lowered_traced_and_lifted_again():
    step = jaxdec.nodes.simulate(lambda x: x - jax.lax.pmean(x, "node"))
    x = jnp.ones((3, N))
    assert isinstance(step, jax.stages.Wrapped)
    assert step.lower(x[0]).compile()(x[0]).shape == step.eval_shape(x[0]).shape
    assert jax.jit(jax.vmap(step))(x).shape == x.shape


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_compiler_options_apply_only_at_top_level(lift):
    """A nested `jax.jit` does not accept compiler options."""
    options = {"xla_cpu_no_such_option": True}
    step = execution_modes.lift(lambda x: x + 1, lift, N, compiler_options=options)
    x = execution_modes.placed(np.arange(N), lift, N)
    np.testing.assert_array_equal(jax.jit(lambda x: 2 * step(x))(x), 2 + 2 * np.arange(N))
    np.testing.assert_array_equal(jax.jit(lambda: 2 * step(x))(), 2 + 2 * np.arange(N))
    with pytest.raises(jax.errors.JaxRuntimeError, match="xla_cpu_no_such_option"):
        step(x)


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_a_batch_passed_by_keyword_is_shared_with_a_warning(lift):
    step = execution_modes.lift(
        lambda x, *, batch, phase: x + batch.sum(), lift, N, donate_argnums=()
    )
    x = execution_modes.placed(np.arange(N), lift, N)
    with pytest.warns(UserWarning, match=f"batch was passed by keyword, .* receives all {N} "):
        np.testing.assert_array_equal(step(x, batch=np.ones((N, 3), int), phase=0), x + 3 * N)
    # This must not warn.
    np.testing.assert_array_equal(step(x, batch=np.ones(3, int), phase=0), x + 3)
