"""Simulations on CPUs compile at a lower level, unless the user says otherwise."""

from concurrent.futures import ThreadPoolExecutor

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax._src import compiler

import jaxdec
from jaxdec._arrays import is_key
from jaxdec.models import builders
from jaxdec.run.tasks.tracing import make_objective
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

    options = options | dict(nodes=2, batch_size=2, steps=2, lift="simulate", verbose=False)
    train, tx = np.ones((2, 3), "f"), optax.sgd(0.1)
    jaxdec.fit(build, lambda w, x: (x @ w).mean(), train=train, optimizer=tx, **options)
    assert (levels["jit__lambda"], levels[step]) == (level, level)


def built(builder):
    with cpu_effort.for_initializers():
        return builders.call(builder, 3)


def assert_equal_arrays(found, expected):
    def data(x):
        return jax.random.key_data(x) if is_key(x) else x

    found, expected = (jax.tree.leaves(jax.tree.map(data, x)) for x in (found, expected))
    for x, y in zip(found, expected, strict=True):
        np.testing.assert_array_equal(x, y, strict=True)


class Tied(nnx.Module):
    def __init__(self, rngs):
        self.first = self.second = nnx.Conv(2, 16, (3, 3), rngs=rngs)
        self.dropout = nnx.Dropout(0.5, rngs=rngs)
        self.size = int(jnp.arange(3).sum())  # What is not random stays concrete.


@pytest.mark.slow
def test_a_traced_builder_keeps_its_bits_and_its_shared_layers(levels):
    calls = []

    def build(rngs):
        calls.append(1)
        tied = Tied(rngs)
        return {"tied": tied, "again": tied.first, "x": rngs.normal((7,)), "name": "a"}

    model = built(build)
    assert (levels["jit__truncated_normal"], len(calls)) == (1, 1)
    assert model["again"] is model["tied"].first is model["tied"].second
    jax.clear_caches()
    assert_equal_arrays(model, build(nnx.Rngs(3)))
    assert levels["jit__truncated_normal"] is None


def test_a_builder_may_bind_a_linen_module(levels):
    dense, x = nn.Dense(2), np.ones((1, 3), "f")
    _, variables = built(lambda key: dense.bind(dense.init(key, x)))
    assert_equal_arrays(variables, dense.init(jax.random.key(3), x))


def with_numpy(key):
    return np.asarray(jax.random.normal(key, (3,)))


def with_a_closure(key):
    fixed = jax.random.normal(key, (3,))
    return lambda: fixed


@pytest.mark.parametrize("builder", [with_numpy, with_a_closure])
def test_a_builder_that_cannot_be_traced_is_called_again(builder, levels):
    with pytest.warns(UserWarning, match="cannot be traced"):
        model = built(builder)
    found = model() if callable(model) else model
    np.testing.assert_array_equal(found, jax.random.normal(jax.random.key(3), (3,)))


def test_a_builders_own_error_is_raised_without_a_warning(levels):
    with pytest.raises(ZeroDivisionError):
        built(lambda key: 1 / 0)


@pytest.mark.slow
def test_a_linen_module_is_initialized_at_the_lower_level(levels):
    with cpu_effort.for_initializers():
        make_objective(nn.Dense(2), lambda model, x: model(x).sum(), np.ones((2, 3), "f"))
    assert levels["jit__lambda"] == 1


def test_other_threads_and_a_chosen_level_are_left_alone(levels, monkeypatch):
    with cpu_effort.for_initializers(), ThreadPoolExecutor(1) as thread:
        assert cpu_effort.initializer_options() == {cpu_effort.LEVEL: 1}
        assert thread.submit(cpu_effort.initializer_options).result() == {}
        monkeypatch.setenv("XLA_FLAGS", f"--{cpu_effort.LEVEL}=3")
        assert cpu_effort.initializer_options() == {}
