"""Between steps on a mesh, the state's vectors share buffers, and nothing else can tell."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.run import packed_state
from jaxdec.run.build import build
from jaxdec.run.compiled_step import TrainStep
from jaxdec.trainer import arguments
from jaxdec.workdir.state import TrainState

pytestmark = pytest.mark.oldest

RNG = np.random.default_rng(0)
X = RNG.normal(size=(64, 256)).astype(np.float32)
MODEL = [
    {"w": RNG.normal(size=(256, 256)).astype("f") / 16, "b": RNG.normal(size=256).astype("f")}
    for _ in range(2)
]
FIELDS = dict(train=X, optimizer=optax.adam(0.01), nodes=2, lift="mesh", batch_size=16)
LAYOUTS = {"plain": {}, "sharded": {"mesh": {"model": 2}}, "shared": {"nodes": 16}}


def loss(layers, x):
    for layer in layers:
        x = jnp.tanh(x @ layer["w"] + layer["b"][None])
    return (x**2).mean()


def built(model=MODEL, loss=loss, **fields):
    request = arguments.parse(model, loss, **FIELDS | fields)
    return build(request.config, request.task, request.optimizer)


def test_a_state_comes_back_with_its_bits_types_and_shardings():
    run = built()
    arrays = {
        "half": np.array([[1, np.nan, -0.0], [4, 5, np.inf]], jnp.bfloat16),
        "flags": np.array([[True, False], [False, False]]),
        "count": np.array([2**31 - 1, 5], np.int32),
        "empty": np.zeros((2, 0), np.float32),
        "long": RNG.normal(size=(2, packed_state.MAX_LENGTH + 1)).astype("f"),
    }
    own = run.program.placement.put(arrays) | {"none": None}
    others = {"key": jax.random.split(jax.random.key(0)), "weak": jnp.full(2, 0.5)}
    own |= jax.device_put(others, run.program.placement.stacked)
    state, step = (
        dataclasses.replace(run.program.initial_state(), statistics=own),
        run.program.train_step(),
    )
    packed = step.pack(state)
    assert sorted(x.dtype.name for x in packed.buffers) == [
        *("bfloat16", "bool", "float32", "float32", "int32")  # Weak types have their own.
    ]
    assert len(packed.apart) == 3 * len(MODEL) + len(("empty", "long", "key"))
    found = step.unpack(packed)
    assert jax.tree.structure(found) == jax.tree.structure(state)
    for new, old in zip(jax.tree.leaves(found), jax.tree.leaves(state), strict=True):
        assert (jax.typeof(new), new.sharding) == (jax.typeof(old), old.sharding)
        assert new is old or np.asarray(new).tobytes() == np.asarray(old).tobytes()


@pytest.mark.slow
@pytest.mark.gpu("plain", "sharded", cards=4)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_step_takes_either_form_and_compiles_the_audited_program_once(layout):
    run = built(optimizer=optax.sgd(1.0, momentum=0.9), **LAYOUTS[layout])
    step, batches = run.program.train_step(), run.data.batches()
    plain, packed = run.program.initial_state(), step.pack(run.program.initial_state())
    for _ in range(3):
        batch = run.program.put_batch(next(batches))
        plain, _ = step(plain, batch, phase=0)
        packed, _ = step(packed, batch, phase=0)
    assert isinstance(plain, TrainState)
    assert step.jitted_for(packed)._cache_size() == 1
    assert step.lower(packed, batch, phase=0).as_text() == run.program.lower_packed(0).as_text()
    for new, old in zip(*map(jax.tree.leaves, (step.unpack(packed), plain)), strict=True):
        assert new.sharding.is_equivalent_to(old.sharding, old.ndim)
        np.testing.assert_allclose(new, old, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("disabled", "arrays"), [(None, 1 + 6 + 2), ("packed_state", 1 + 12 + 1)])
def test_training_passes_few_arrays_unless_that_is_turned_off(disabled, arrays, monkeypatch):
    counts, call = set(), TrainStep.__call__

    def counting(step, state, batch, *, phase):
        counts.add(len(jax.tree.leaves(state)))
        return call(step, state, batch, phase=phase)

    monkeypatch.setattr(TrainStep, "__call__", counting)
    jaxdec.fit(MODEL, loss, steps=2, verbose=False, disable_passes=disabled, **FIELDS)
    assert counts == {arrays}


@pytest.mark.slow
def test_an_optimizer_may_change_the_types_of_its_state():
    def update(grads, count, params=None):
        return jax.tree.map(lambda g: -0.1 * g / (1 + count), grads), count + 0.5

    optimizer = optax.GradientTransformation(lambda params: jnp.int32(0), update)
    fields = FIELDS | dict(optimizer=optimizer, steps=3, verbose=False)
    packed, plain = (
        jaxdec.fit(MODEL, loss, disable_passes=x, **fields).model for x in (None, "packed_state")
    )
    np.testing.assert_allclose(packed[0]["b"], plain[0]["b"], rtol=1e-6)
