"""A card's memory decides how many runs and nodes are computed at once, but not their results."""

import threading

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import DeviceMemoryError
from jaxdec.loop import lockstep, stepper
from jaxdec.run import execution
from jaxdec.xla.calls import background
from tests import ON_GPUS
from tests.support.card import Card

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
TRAIN = RNG.normal(size=(256, 8)).astype("f")
WIDE = RNG.normal(size=(8, 2048)).astype("f")
START = np.eye(8, dtype="f")
FIELDS = dict(train=TRAIN, optimizer=optax.sgd(0.1, 0.9), nodes=8, steps=6, verbose=False)
FIELDS |= dict(batch_size=256, lift="simulate", topology="one_peer_exponential")


def loss(w, x):
    """Has 256 kB of activations for each node, and weights of 256 bytes."""
    return jnp.square(jnp.tanh(x @ w @ WIDE) @ WIDE.T / 2048 - x).mean()


@pytest.fixture
def card(monkeypatch):
    if ON_GPUS:
        return None
    made = Card(monkeypatch)
    made.memory = 10**9
    return made


@pytest.fixture
def steppers(monkeypatch):
    """Lists the steppers that have started."""
    found, start = [], stepper.Stepper.start
    monkeypatch.setattr(stepper.Stepper, "start", lambda x, *a: (start(x, *a), found.append(x)))
    return found


def fit(loss=loss, **fields):
    return jaxdec.fit(START, loss, **FIELDS | fields)


def compare(*graphs, **fields):
    variants = {graph: {"topology": graph} for graph in graphs}
    with jax.default_device(jax.devices()[0]):
        return jaxdec.compare(START, loss, variants=variants, seeds=2, **FIELDS | fields).results


@pytest.mark.parametrize("fields", [{}, dict(lift="mesh", nodes=32, batch_size=1024)], ids=str)
def test_nodes_that_do_not_fit_at_once_are_computed_in_groups(fields, card, steppers):
    expected = fit(**fields)
    card.memory, card.peak = int(0.7 * card.peak), 0
    found = fit(**fields)
    placement = steppers[-1]._program.placement
    assert placement.group == placement.nodes_per_device // 2
    np.testing.assert_allclose(found.model, expected.model, atol=1e-6)


def test_a_resumed_run_keeps_its_groups_on_a_larger_card(card, steppers, tmp_path):
    def interrupt(_):
        raise KeyError

    fit()
    card.memory = int(0.4 * card.peak)
    expected = fit()
    with pytest.raises(KeyError):
        fit(workdir=tmp_path, eval_every=3, callbacks=[interrupt])
    card.memory = 10**9
    np.testing.assert_array_equal(fit(workdir=tmp_path, eval_every=3).model, expected.model)
    assert [x._program.placement.group for x in steppers] == [None, 2, 2, 2]


def test_a_model_with_collectives_over_nodes_is_refused_instead(card):
    def centred(w, x):
        return loss(w, x - jax.lax.pmean(x.mean(), "node"))

    fit(centred)
    card.memory = card.peak // 2
    with pytest.raises(DeviceMemoryError, match="a step needs"):
        fit(centred)


@pytest.mark.gpu("loop")
@pytest.mark.parametrize("steps", ["loop", "single"])
def test_stacked_runs_equal_single_ones(steps, card, steppers):
    small = dict(batch_size=16, disable_passes=["step_loop"] * (steps == "single"), log_every=4)
    found = compare("one_peer_exponential", **small)["one_peer_exponential"]
    assert [(x._calls.width, x.execution.steps) for x in steppers] == [(2, steps)]
    for seed, result in enumerate(found):
        alone = fit(seed=seed, **small)
        np.testing.assert_allclose(result.model, alone.model, atol=1e-6)
        assert result.history["train/loss"] == pytest.approx(alone.history["train/loss"], 1e-5)


def test_the_memory_decides_how_many_runs_train_together(card, steppers, monkeypatch):
    monkeypatch.setattr(execution, "MAX_COPIED_BYTES", 1)  # No two would share a CPU.
    card.memory = 10**7
    compare("ring")
    assert [x._calls.width for x in steppers] == [2]
    card.memory, steppers[:] = card.peak * 3 // 4, []
    compare("ring")
    assert [len(x._runs) for x in steppers] == [1, 1]


def test_deterministic_runs_are_not_stacked(card, steppers):
    compare("ring", deterministic=True)
    assert [(len(x._runs), x._calls.width) for x in steppers] == [(2, 0)]


def test_one_method_compiles_while_another_trains(card, monkeypatch):
    has_trained, overlapped = threading.Event(), []
    compile_, train = background._compile, lockstep.train
    turns = iter([True, False])  # The last one to train starts to compile first.

    def slow(*arguments):
        if next(turns):
            overlapped.append(has_trained.wait(100))
        compile_(*arguments)

    monkeypatch.setattr(background, "_compile", slow)
    monkeypatch.setattr(lockstep, "train", lambda *x: (train(*x), has_trained.set()))
    assert compare("ring", "complete").keys() == {"ring", "complete"}
    assert overlapped == [True]
    assert card.compiled["jit_train_runs"] == 2
