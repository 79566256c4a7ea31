"""Tests jaxdec's transforms in combination with optax wrappers and Flax training states."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState

import jaxdec
from tests.support import execution_modes, marks

pytestmark = marks.TRACED_ROUNDS

N = 8
MATCHINGS = jaxdec.topology.random_matching(N, period=3, seed=5)
CHANGING = jaxdec.Gossip(MATCHINGS)


def _expected(topology, rounds, start=0):
    """Returns the scalar models 0 … n − 1 after the given number of rounds."""
    x = np.arange(topology.n, dtype=np.float64)
    for t in range(start, start + rounds):
        x = topology.matrix(t) @ x
    return x


# The learning rate is zero, so each step is only a gossip round.
COUNTED = {
    "adam": lambda: jaxdec.algorithms.decentralize(optax.adam(0.0), CHANGING),
    "sgd by a schedule": lambda: jaxdec.algorithms.dsgd(CHANGING, optax.constant_schedule(0.0)),
    "masked": lambda: jaxdec.algorithms.decentralize(
        optax.masked(optax.adam(0.0), {"w": True}), CHANGING, "atc"
    ),
    "accumulated": lambda: jaxdec.algorithms.accumulated_adamw(CHANGING, 0.0),
    "decentlam": lambda: jaxdec.algorithms.decentlam(CHANGING, 0.0, momentum=0.0),
}


@pytest.mark.slow
@pytest.mark.parametrize("lift", execution_modes.LIFTS)
@pytest.mark.parametrize("name", COUNTED)
def test_flax_train_state_advances_the_round(name, lift):
    def steps(w):
        state = TrainState.create(apply_fn=None, params={"w": w}, tx=COUNTED[name]())
        grads = {"w": jnp.zeros_like(w)}
        return jax.lax.fori_loop(0, 5, lambda _, s: s.apply_gradients(grads=grads), state).params

    x = execution_modes.lift(steps, lift, N)(
        execution_modes.placed(np.arange(N, dtype=np.float32), lift, N)
    )["w"]
    np.testing.assert_allclose(x, _expected(MATCHINGS, 5), rtol=1e-6)


def test_nnx_optimizer_advances_the_round():
    class Model(nnx.Module):
        def __init__(self, w):
            self.w = nnx.Param(w)

    def steps(w):
        model = Model(w)
        optimizer = nnx.Optimizer(model, COUNTED["adam"](), wrt=nnx.Param)
        grads = jax.tree.map(jnp.zeros_like, nnx.state(model, nnx.Param))
        for _ in range(4):
            optimizer.update(model, grads)
        return model.w[...]

    x = execution_modes.lift(steps, "simulate", N)(np.arange(N, dtype=np.float32))
    np.testing.assert_allclose(x, _expected(MATCHINGS, 4), rtol=1e-6)


def test_missing_phase_without_a_step_counter_is_rejected():
    tx = jaxdec.algorithms.dsgd(CHANGING, 0.1)
    step = execution_modes.lift(lambda x: tx.update(x, tx.init(x), x)[0], "simulate", N)
    with pytest.raises(
        ValueError, match=r"needs a step number, .* has 3 mixing matrices; call update"
    ):
        step(np.arange(N, dtype=np.float32))


@pytest.mark.slow
@pytest.mark.weekly("simulate-constant-*", "mesh-decentlam-*")
@pytest.mark.parametrize("is_passed", [True, False])
@pytest.mark.parametrize("name", ["decentlam", "constant"])
@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_multi_steps_around_gossip_skip_no_round(name, is_passed, lift):
    """Three steps of three accumulated gradients; the third phase alone would never mix."""
    tx = jaxdec.algorithms.dsgd(CHANGING, 0.0) if name == "constant" else COUNTED[name]()
    multi = optax.MultiSteps(tx, 3)

    def steps(x):
        state = multi.init(x)
        for t in range(9):
            passed = {"phase": t} if is_passed else {}
            updates, state = multi.update(jnp.zeros_like(x), state, x, **passed)
            x = x + updates
        return x

    x = execution_modes.lift(steps, lift, N)(
        execution_modes.placed(np.arange(N, dtype=np.float32), lift, N)
    )
    np.testing.assert_allclose(x, _expected(MATCHINGS, 3), rtol=1e-6)


# Required hyperparameters, and others that enable optional code paths.
HYPERPARAMETERS = {
    "accumulated_adamw": dict(window=2, weight_decay=0.1),
    "allreduce": dict(weight_decay=0.1),
    "choco": dict(consensus_rate=0.5),
    "da_dmsgd": dict(clip_norm=0.5),
    "deep_squeeze": dict(consensus_rate=0.5),
}


def _two_steps(make, x):
    tx = make()
    state = tx.init(x)
    for _ in range(2):
        updates, state = tx.update(x, state, x, phase=0)
        x = optax.apply_updates(x, updates)
    return x


@pytest.mark.slow
@pytest.mark.parametrize("name", jaxdec.algorithms.NAMES)
def test_injected_hyperparameters_are_those_of_the_algorithm(name):
    make, fields = jaxdec.algorithms.NAMES[name], HYPERPARAMETERS.get(name, {})
    gossip = jaxdec.Gossip(jaxdec.topology.with_mean(jaxdec.topology.ring(4), every=1))
    if jaxdec.algorithms.TABLE[name].needs_tree:
        gossip = jaxdec.Gossip(jaxdec.topology.chain(4))

    def both(x):
        injected = optax.inject_hyperparams(make)
        return (
            _two_steps(lambda: injected(gossip=gossip, learning_rate=0.1, **fields), x),
            _two_steps(lambda: make(gossip, 0.1, **fields), x),
        )

    found, expected = execution_modes.lift(both, "simulate", 4)(np.arange(4, dtype=np.float32))
    np.testing.assert_allclose(found, expected, rtol=1e-5)


def test_injected_hyperparameters_leave_the_state_as_it_was():
    """The state is created eagerly and updated under jit."""
    make = optax.inject_hyperparams(jaxdec.algorithms.dmsgd)
    tx = make(jaxdec.Gossip(jaxdec.topology.ring(4)), learning_rate=0.1, momentum=0.5)
    x = jnp.arange(4.0)
    state = jax.vmap(tx.init)(x)
    step = jaxdec.nodes.simulate(lambda s, x: tx.update(x, s, x, phase=0), donate_argnums=())
    _, after = step(state, x)
    assert jax.tree.structure(after) == jax.tree.structure(state)


def test_a_hyperparameter_is_swept_by_vmap():
    gossip = jaxdec.Gossip(jaxdec.topology.ring(4))
    x = jnp.arange(4.0)

    def train(momentum):
        def make():
            return jaxdec.algorithms.dmsgd(gossip, 0.1, momentum=momentum)

        return jax.vmap(lambda x: _two_steps(make, x), axis_name="node")(x)

    swept = jax.vmap(train)(jnp.asarray([0.5, 0.9]))
    for found, momentum in zip(swept, (0.5, 0.9), strict=True):
        np.testing.assert_allclose(found, train(momentum), rtol=1e-6)


@pytest.mark.parametrize("name", ["allreduce", "dsgd"])
def test_update_outside_a_per_node_function_is_rejected(name):
    tx = jaxdec.algorithms.by_name(name, jaxdec.Gossip(jaxdec.topology.ring(4)), 0.1)
    x = jnp.ones(3)
    with pytest.raises(NameError, match=r"'node' is not bound; .* by jaxdec.nodes.simulate"):
        tx.update(x, tx.init(x), x)


def test_gossip_without_a_phase_asks_for_one():
    with pytest.raises(TypeError, match=r"call gossip\(tree, phase=step\)"):
        jaxdec.Gossip(jaxdec.topology.ring(4))(jnp.ones(3))


def _schedule_free(W, targets, order, steps, rate=0.1, b1=0.9):
    """Returns the evaluation parameters of Schedule-Free SGD with both sequences averaged."""
    y, z, weights = 0 * targets, 0 * targets, 0.0
    for _ in range(steps):
        gradient = y - targets
        if order == "awc":
            y, z = W @ y, W @ z
        x, z = (y - (1 - b1) * z) / b1, z - rate * gradient
        weights += rate**2
        x += rate**2 / weights * (z - x)
        y = b1 * x + (1 - b1) * z
        if order == "atc":
            y, z = W @ y, W @ z
    return (y - (1 - b1) * z) / b1


@pytest.mark.slow
@pytest.mark.parametrize("lift", execution_modes.LIFTS)
@pytest.mark.parametrize("order", ["awc", "atc"])
def test_a_second_copy_of_the_model_is_averaged_too(order, lift):
    topology = jaxdec.topology.ring(4)
    free = optax.contrib.schedule_free(optax.sgd(0.1), 0.1)
    tx = jaxdec.algorithms.decentralize(free, jaxdec.Gossip(topology), order)

    def train(target):
        def step(_, carry):
            y, state = carry
            updates, state = tx.update(y - target, state, y)
            return optax.apply_updates(y, updates), state

        y = jnp.zeros_like(target)
        y, state = jax.lax.fori_loop(0, 300, step, (y, tx.init(y)))
        return optax.contrib.schedule_free_eval_params(state, y)

    targets = np.arange(4.0)
    with jax.enable_x64(True):
        found = execution_modes.lift(train, lift, 4)(execution_modes.placed(targets, lift, 4))
    expected = _schedule_free(topology.matrix(0), targets, order, 300)
    np.testing.assert_allclose(found, expected, rtol=1e-9)
    np.testing.assert_allclose(found, 1.5, atol=0.2)  # The optimum, up to the learning rate's bias.


@pytest.mark.parametrize("name", ["cocob", "madgrad"])
def test_an_optimizer_that_starts_anew_from_its_first_model_is_refused(name):
    if not hasattr(optax.contrib, name):
        pytest.skip(f"optax {optax.__version__} has no {name}")
    optimizer = getattr(optax.contrib, name)(learning_rate=0.1)
    tx = jaxdec.algorithms.decentralize(optimizer, jaxdec.Gossip(jaxdec.topology.ring(4)))
    step = execution_modes.lift(lambda x: tx.update(x, tx.init(x), x)[0], "simulate", 4)
    with pytest.raises(ValueError, match="would undo every average; use another, such as"):
        step(np.ones((4, 2), np.float32))


def test_both_models_of_lookahead_are_averaged():
    gossip = jaxdec.Gossip(jaxdec.topology.complete(4))
    tx = jaxdec.algorithms.decentralize(optax.lookahead(optax.sgd(0.1), 5, 0.5), gossip, "atc")

    def train(target):
        def step(_, carry):
            params, state = carry
            updates, state = tx.update(params.fast - target, state, params)
            return optax.apply_updates(params, updates), state

        params = optax.LookaheadParams.init_synced(jnp.zeros_like(target))
        return jax.lax.fori_loop(0, 200, step, (params, tx.init(params)))[0].slow

    found = execution_modes.lift(train, "simulate", 4)(np.arange(4, dtype=np.float32))
    np.testing.assert_allclose(found, 1.5, rtol=1e-3)


SKIPPING = {
    "apply_if_finite": lambda tx: optax.apply_if_finite(tx, 5),
    "MultiSteps": lambda tx: optax.MultiSteps(tx, 2, should_skip_update_fn=optax.skip_not_finite),
}


@pytest.mark.parametrize("name", ["allreduce", "decentlam", "dsgd"])
@pytest.mark.parametrize("wrap", SKIPPING)
def test_a_wrapper_that_skips_an_exchange_on_one_node_is_refused(wrap, name):
    gossip = jaxdec.Gossip(jaxdec.topology.ring(4))
    tx = SKIPPING[wrap](jaxdec.algorithms.by_name(name, gossip, 0.1))
    step = execution_modes.lift(lambda x: tx.update(x, tx.init(x), x, phase=0)[0], "mesh", 4)
    with pytest.raises(ValueError, match=r"around .* could skip one node's .* move it inside"):
        step(np.asarray([0, 1, np.nan, 3], np.float32))


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_a_node_whose_gradient_is_not_finite_still_gossips(lift):
    """Uses the order of wrappers that the error message recommends."""
    topology = jaxdec.topology.ring(4)
    inner = optax.apply_if_finite(optax.sgd(0.5), 5)
    tx = jaxdec.algorithms.decentralize(inner, jaxdec.Gossip(topology))
    step = execution_modes.lift(lambda x, g: x + tx.update(g, tx.init(x), x)[0], lift, 4)
    x, g = np.arange(4, dtype=np.float32), np.asarray([2, 2, np.nan, 2], np.float32)
    found = step(execution_modes.placed(x, lift, 4), execution_modes.placed(g, lift, 4))
    np.testing.assert_allclose(found, topology.matrix(0) @ x - [1, 1, 0, 1], rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["adam", "decentlam"])
def test_a_step_count_stored_per_node_selects_the_round_on_a_mesh(name):
    tx = COUNTED[name]()

    def step(x, state):
        updates, state = tx.update(jnp.zeros_like(x), state, x)
        return x + updates, state

    x = jnp.arange(float(N))
    state, step = jax.vmap(tx.init)(x), execution_modes.lift(step, "mesh", N)
    for _ in range(2):
        x, state = step(x, state)
    np.testing.assert_allclose(x, _expected(MATCHINGS, 2), rtol=1e-6)
