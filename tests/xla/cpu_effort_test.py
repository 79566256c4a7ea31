"""Simulations on CPUs compile at a lower level, unless the user says otherwise."""

import threading

import jax
import numpy as np
import optax
import pytest
from flax import nnx
from jax._src import compiler

import jaxdec
from jaxdec.xla.cpu import cpu_effort

pytestmark = pytest.mark.oldest


@pytest.fixture
def levels(monkeypatch):
    """Turns XLA's optimizations on, and records by name the levels that programs ask for."""
    found, usual = {}, compiler.compile_or_get_cached

    def compile_or_get_cached(backend, module, *others, **keywords):
        [options] = [x for x in others if hasattr(x, "env_option_overrides")]
        name = module.operation.attributes["sym_name"].value
        found[name] = dict(options.env_option_overrides).get(cpu_effort.LEVEL)
        return usual(backend, module, *others, **keywords)

    monkeypatch.setattr(compiler, "compile_or_get_cached", compile_or_get_cached)
    before = jax.config.read("jax_disable_most_optimizations")
    jax.config.update("jax_disable_most_optimizations", False)
    yield found
    jax.config.update("jax_disable_most_optimizations", before)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "step", "level"),
    [
        ({}, "jit_train_steps", 1),
        ({"vmapped": False}, "jit_alone", 1),
        ({"vmapped": False, "disable_passes": "cpu_rewrites"}, "jit_alone", None),
    ],
    ids=["loop", "node by node", "turned off"],
)
def test_a_run_lowers_the_level_of_its_initializers_and_steps(options, step, level, levels):
    def build(key):
        return jax.jit(lambda key: jax.random.normal(key, (3,)))(key)

    usual = compiler.get_compile_options
    options = options | dict(nodes=2, batch_size=2, steps=2, lift="simulate", verbose=False)
    train, tx = np.ones((2, 3), "f"), optax.sgd(0.1)
    jaxdec.fit(build, lambda w, x: (x @ w).mean(), train=train, optimizer=tx, **options)
    assert (levels["jit__lambda"], levels[step]) == (level, level)
    assert compiler.get_compile_options is usual


@pytest.mark.slow
def test_initial_weights_keep_their_bits(levels):
    def initialize():  # A new function, so that it is compiled again.
        kernel = jax.jit(lambda key: nnx.initializers.lecun_normal()(key, (3, 3, 2, 16)))
        return kernel(jax.random.key(0)), levels["jit__lambda"]

    with cpu_effort.for_eager_calls():
        lowered, level = initialize()
    plain, no_level = initialize()
    assert (level, no_level) == (1, None)
    np.testing.assert_array_equal(lowered, plain)


def test_other_threads_and_a_chosen_level_are_left_alone(levels, monkeypatch):
    def in_a_thread():
        return 1.0

    def with_a_flag():
        return 2.0

    with cpu_effort.for_eager_calls():
        (thread := threading.Thread(target=jax.jit(in_a_thread))).start()
        thread.join()
        monkeypatch.setenv("XLA_FLAGS", f"--{cpu_effort.LEVEL}=3")
        jax.jit(with_a_flag)()
    assert levels == {"jit_in_a_thread": None, "jit_with_a_flag": None}
