"""A user's method gets the run's step and loss, gossips with periods, and matches NumPy."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import topology
from jaxdec.errors import ConfigError
from jaxdec.trainer.trainer import train_and_evaluate
from tests.support import hlo, methods
from tests.support.method_runs import ONE_PEER, RING, STEPS, built, check, shuffled_chain
from tests.support.methods import (
    NODES,
    PERIODS,
    RATE,
    SIZE,
    TARGETS,
    Mixing,
    fit,
    stateless,
)

TRACED = "needs more than max_executables"


def test_des_loc_fits_on_half_a_page():
    assert len(methods.DES_LOC.splitlines()) <= 25


@pytest.mark.parametrize(
    ("graph", "fields"),
    [
        (ONE_PEER, {"lift": "simulate"}),
        pytest.param(ONE_PEER, {"lift": "mesh"}, marks=pytest.mark.slow),
        pytest.param(topology.complete(NODES), {"lift": "mesh"}, marks=pytest.mark.slow),
        pytest.param(ONE_PEER, {"lift": "simulate", "participation": 0.75}, marks=pytest.mark.slow),
        pytest.param(shuffled_chain, {"lift": "simulate"}, marks=pytest.mark.slow),
    ],
    ids=["simulated", "mesh", "complete", "absent", "function"],
)
def test_des_loc_matches_numpy(graph, fields):
    methods.des_loc()
    result = fit("des_loc", algorithm=PERIODS, topology=graph, steps=STEPS, **fields)
    mix = Mixing(getattr(graph, "matrix", graph), fields.get("participation", 1))
    check(result, methods.des_loc_models(mix, STEPS, **PERIODS), mix)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "lift"),
    [(ONE_PEER, "simulate"), (ONE_PEER, "mesh"), (topology.with_mean(ONE_PEER, 3), "simulate")],
    ids=["simulated", "mesh", "graph as data"],
)
def test_too_many_programs_become_one_with_a_switch(graph, lift):
    method = functools.partial(methods.des_loc(), learning_rate=lambda _: RATE, **PERIODS)
    with pytest.warns(UserWarning, match=TRACED):
        result = fit(method, topology=graph, steps=STEPS, lift=lift, max_executables=2)
    mix = Mixing(graph.matrix)
    check(result, methods.des_loc_models(mix, STEPS, **PERIODS), mix)


@pytest.mark.slow
def test_hierarchical_gossip_takes_periods_and_the_step():
    methods.des_loc()
    graph = topology.hierarchical(topology.complete(2), 2)
    fields = {"algorithm": PERIODS, "topology": graph, "lift": "mesh"}
    assert built("des_loc", **fields).program.gossip.local_axis == "local"
    expected = methods.des_loc_models(Mixing(graph.matrix), STEPS, **PERIODS)
    check(fit("des_loc", steps=STEPS, **fields), expected)


def test_long_periods_need_no_more_programs_and_other_steps_have_no_collective():
    methods.des_loc()
    periods = {"kx": 256, "ku": 768, "kv": 1536}
    run = built("des_loc", algorithm=periods, topology="ring", lift="mesh", steps=10)
    assert (sorted(set(run.program.phases)), len(run.program.phases)) == ([0, 255, 767, 1535], 1536)
    one = 2 * 4 * SIZE
    assert [run.traffic.bytes_until(t) for t in (255, 256, 1536, 3072)] == [
        0,
        one,
        9 * one,
        18 * one,
    ]
    sent = [hlo.collectives(run.program.lower(phase).compile().as_text()) for phase in (0, 1535)]
    assert sent == [{}, {"collective-permute": 3 * one}]


@pytest.mark.slow
def test_a_run_resumes_between_exchanges_and_notices_another_period(tmp_path):
    def stop(progress):
        if progress.step == 5:
            raise ZeroDivisionError

    def method(**periods):
        return functools.partial(methods.des_loc(), learning_rate=lambda _: RATE, **periods)

    fields = {"topology": RING, "steps": STEPS, "eval_every": 5, "workdir": tmp_path}
    with pytest.raises(ZeroDivisionError):
        fit(method(**PERIODS), callbacks=[stop], **fields)
    with pytest.raises(ConfigError, match="changed: optimizer"):
        fit(method(**PERIODS | {"ku": 6}), **fields)
    mix = Mixing(RING.matrix)
    check(fit(method(**PERIODS), **fields), methods.des_loc_models(mix, STEPS, **PERIODS), mix)


@pytest.mark.slow
def test_runs_that_are_compared_keep_their_periods():
    methods.des_loc()
    given = methods.problem() | {"test": np.float32(TARGETS), "topology": "ring", "steps": STEPS}
    periods = {"often": PERIODS, "rarely": dict.fromkeys(PERIODS, 5)}
    variants = {name: {"algorithm": x | {"learning_rate": RATE}} for name, x in periods.items()}
    model, loss = given.pop("model"), given.pop("loss")
    study = jaxdec.compare(
        model, loss, variants=variants, seeds=2, optimizer="des_loc", schedule="constant", **given
    )
    for name, each in periods.items():
        mix = Mixing(RING.matrix)
        check(study.results[name][1], methods.des_loc_models(mix, STEPS, **each), mix)


@pytest.mark.slow
def test_a_built_in_task_notices_that_a_registered_method_has_changed(tmp_path):
    def train(scale):
        def method(gossip, learning_rate):
            inner = optax.chain(optax.sgd(learning_rate), optax.scale(scale))
            return jaxdec.algorithms.decentralize(inner, gossip)

        jaxdec.algorithms.register("mine", method)
        config = jaxdec.default_config()
        config.update(nodes=2, steps=2, lift="simulate", algorithm={"name": "mine"})
        config.model.hidden = (4,)
        train_and_evaluate(config, tmp_path)

    train(1.0)
    train(1.0)
    with pytest.raises(ConfigError, match="changed: optimizer"):
        train(0.5)


def sometimes(condition):
    """Returns SGD that gossips after the steps for which `condition(phase)` holds."""

    def method(gossip):
        def update(grads, params, *, phase, key):
            change = -RATE * grads
            return change + gossip(params + change, phase, key) if condition(phase) else change

        return stateless(update)

    return method


CONDITIONS = {
    "remainder": lambda t: t % 4 == 0,
    "long": lambda t: (t + 1) % 1000 == 0,
    "warm-up": lambda t: t < 6,
    "quotient": lambda t: divmod(t, 3)[0] % 2,
    "table": lambda t: [True, False, True][t % 3],
    "set": lambda t: t % 5 in {1, 2},
}


@pytest.mark.parametrize("name", CONDITIONS)
def test_each_step_gets_a_phase_that_decides_as_the_step_would(name):
    condition, graph = CONDITIONS[name], topology.with_mean(RING, 50)
    run = built(sometimes(condition), topology=graph, steps=3000)
    for t in range(3000):
        phase = run.program.phases[t % len(run.program.phases)]
        assert condition(phase) == condition(t)
        assert not condition(t) or graph.phase(phase) == graph.phase(t)


def test_a_python_condition_on_the_phase_matches_numpy():
    mix = Mixing(ONE_PEER.matrix)
    expected = methods.sgd_models(STEPS, lambda X, t: X if t % 3 else mix(X, t))
    check(fit(sometimes(lambda t: t % 3 == 0), topology=ONE_PEER, steps=STEPS), expected, mix)


@pytest.mark.slow
def test_steps_with_one_mixing_matrix_keep_their_own_programs():
    """The first two steps run the same code, but the third does not."""
    sends, graph = [False, False, True, True], topology.with_mean(RING, 4)
    mix = Mixing(graph.matrix)
    expected = methods.sgd_models(7, lambda X, t: mix(X, t) if sends[t % 4] else X)

    def method(gossip):
        def update(grads, params, *, phase, key):
            change = -RATE * grads
            return change + sends[phase % 4] * gossip(params + change, phase, key)

        return stateless(update)

    check(fit(method, topology=graph, steps=7, lift="mesh"), expected)


def test_a_phase_that_jax_computes_with_is_the_step():
    def method(gossip):
        def update(grads, params, *, phase, key):
            change = -RATE * grads / jnp.sqrt(phase + 1)
            return change + gossip(params + change, phase, key)

        return stateless(update)

    mix = Mixing(RING.matrix)
    expected = methods.sgd_models(STEPS, mix, lambda t: RATE / np.sqrt(t + 1))
    check(fit(method, topology=RING, steps=STEPS), expected, mix)


def test_bytes_are_those_of_the_calls_in_loops_and_branches():
    def method(gossip, learning_rate):
        def update(grads, params, *, phase, step, key):
            def pull():
                return gossip(params, phase, key)

            thrice = jax.lax.fori_loop(0, 3, lambda _, x: x + gossip(x, phase, key), params)
            rarely = jax.lax.cond(step % 5 == 1, pull, lambda: 0 * params)
            by_chance = jax.lax.cond(jax.random.bernoulli(key), pull, lambda: 0 * params)
            return thrice + rarely + by_chance

        return stateless(update)

    jaxdec.algorithms.register("mine", method, models_sent=7)
    run = built("mine", topology="ring", steps=STEPS, seed=3)
    keys = (jax.random.fold_in(jax.random.key(3), t) for t in range(STEPS))
    heads = [int(jax.random.bernoulli(jax.random.fold_in(key, NODES))) for key in keys]
    calls = np.cumsum([3 + (t % 5 == 1) + heads[t] for t in range(STEPS)])
    assert [run.traffic.bytes_until(t + 1) for t in range(STEPS)] == (2 * 4 * SIZE * calls).tolist()


def decaying(gossip, learning_rate=None):
    """SGD with the rate RATE / (1 + step), which needs the loss and a second gradient."""

    def scale(grads, params, *, step, **_):
        return -RATE * grads / (1 + step)

    def again(grads, params, *, value, value_fn, **_):
        return jax.grad(value_fn)(params) * value / value_fn(params)

    def mix(change, params, *, phase, key, **_):
        return change + gossip(params + change, phase, key)

    return optax.chain(stateless(again), stateless(scale), stateless(mix))


@pytest.mark.slow
@pytest.mark.parametrize("is_registered", [True, False])
@pytest.mark.parametrize("local_steps", [None, 2])
def test_a_chain_gets_the_step_and_the_loss(is_registered, local_steps):
    jaxdec.algorithms.register("decaying", decaying)
    fields = {"local_steps": local_steps, "outer": "local_sgd"} if local_steps else {}
    optimizer = "decaying" if is_registered else decaying
    mix = Mixing(ONE_PEER.matrix)
    after = functools.partial(mix, every=local_steps or 1)
    expected = methods.sgd_models(STEPS, after, lambda t: RATE / (1 + t))
    check(fit(optimizer, topology=ONE_PEER, steps=STEPS, **fields), expected, mix)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields", [{"engine": "async"}, {"engine": "peers", "local_steps": 2, "outer": "local_sgd"}]
)
def test_engines_without_a_common_clock_give_the_step_too(fields, tmp_path, monkeypatch):
    """The updates do not depend on the model, so that their order does not matter."""
    monkeypatch.setenv("JAXDEC_HUB", "")  # It starts a hub on loopback.
    if fields["engine"] == "async":
        optimizer = stateless(lambda grads, _, *, step, **extra: 0 * grads + (step >= 0))
        result = fit(optimizer, nodes=2, steps=4, topology="complete", **fields)
        assert 0 < result.model[0] <= 8
    else:
        optimizer = stateless(lambda grads, _, *, step, phase, key: 0 * grads + step + 10 * phase)
        result = fit(lambda gossip: optimizer, nodes=1, steps=4, workdir=tmp_path, **fields)
        np.testing.assert_allclose(result.model, 11 * sum(range(4)))


def test_a_default_step_is_kept():
    def update(grads, state, params, *, phase, value, step=RATE, **extra):
        return -step * grads, state

    optimizer = optax.GradientTransformationExtraArgs(lambda _: (), update)
    check(fit(lambda gossip: optimizer, steps=3), methods.sgd_models(3))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the run ends at step")
@pytest.mark.parametrize(("delay", "is_registered"), [(0, True), (1, False)])
def test_an_outer_method_gets_the_step_and_counts_exchanges(delay, is_registered):
    jaxdec.algorithms.register(
        "mine", lambda gossip, learning_rate=1: methods.periodic_outer(gossip)
    )
    outer = "mine" if is_registered else methods.periodic_outer
    fields = {"local_steps": 3, "delay": delay, "outer": outer}
    mix = Mixing(ONE_PEER.matrix)
    result = fit(optax.sgd(RATE), topology=ONE_PEER, steps=STEPS, **fields)
    check(result, methods.periodic_outer_models(mix, STEPS, 3, delay))


def test_local_steps_refuse_a_method_that_communicates_without_gossip():
    optimizer = stateless(lambda grads, _, **extra: -jax.lax.pmean(grads, "node"))
    with pytest.raises(ConfigError, match=r"local_steps=2 needs an inner .* calls psum"):
        fit(lambda gossip: optimizer, local_steps=2)


def counting(gossip, learning_rate):
    """Its first counter drives the schedule, and its second counts the node's own steps."""

    def update(grads, state, params, *, phase, key):
        clock, own = state
        return -learning_rate(clock + 1) * grads, (clock + 1, own + 1)

    return optax.GradientTransformationExtraArgs(lambda _: (jnp.int32(0), jnp.int32(0)), update)


def test_the_counter_of_a_schedule_advances_on_absent_nodes():
    jaxdec.algorithms.register("counting", counting)
    with pytest.warns(UserWarning, match="the counter '1' .* stops while a node is absent"):
        run = built("counting", participation=0.5, steps=6, lift="simulate")
    state, step = run.program.initial_state(), run.program.train_step()
    for t, batch in zip(range(6), run.data.batches(), strict=False):
        state, _ = step(state, batch, phase=run.program.phases[t % len(run.program.phases)])
    present = sum(Mixing(None, 0.5).present(t) for t in range(6))
    np.testing.assert_array_equal(jax.tree.leaves(state.opt_state), [[6] * NODES, present])


def test_a_period_must_be_a_positive_int():
    with pytest.raises(ValueError, match="every=0 must be a Python int of at least 1"):
        jaxdec.Gossip(RING)(jnp.zeros(2), 0, every=0)


@pytest.mark.parametrize("is_special", [False, True])
def test_an_own_loop_compiles_once_for_each_kind_of_step(is_special):
    """A use of the phase beside that of gossip keeps steps from sharing a program."""
    gossip, traced = jaxdec.Gossip(ONE_PEER), []

    @jaxdec.nodes.simulate
    def step(x, *, phase):
        traced.append(phase)
        x = x + 1 if is_special and phase % 8 == 2 else x
        return x + gossip(x, phase, every=4)

    x, expected, mix = jnp.float32(TARGETS), TARGETS, Mixing(ONE_PEER.matrix)
    for t in range(9 if is_special else 40):
        x = step(x, phase=t)
        expected = mix(expected + (is_special and t % 8 == 2), t, 4)
    np.testing.assert_allclose(x, expected, atol=1e-5)
    assert is_special or max(map(int, traced)) < 16


def test_an_own_loop_takes_a_method_inside_local_steps():
    alone = jaxdec.Gossip(topology.isolated(1))
    outer = jaxdec.algorithms.outer.local_sgd(jaxdec.Gossip(RING))
    tx = jaxdec.algorithms.local_steps(sometimes(lambda t: True)(alone), outer, every=2)

    @jaxdec.nodes.simulate
    def step(x, state, target, *, phase):
        updates, state = tx.update(x - target, state, x, phase=phase)
        return x + updates, state

    x = jnp.zeros_like(TARGETS)
    state = jax.vmap(tx.init)(x)
    for t in range(4):
        x, state = step(x, state, TARGETS, phase=t)
    after = functools.partial(Mixing(RING.matrix), every=2)
    np.testing.assert_allclose(x, methods.sgd_models(4, after), atol=1e-5)


@pytest.mark.slow
def test_check_algorithm_runs_long_enough_to_notice_a_wrong_period():
    def method(gossip, learning_rate, period):
        def update(grads, params, *, phase, step, key, value_fn, **_):
            kernel = jax.grad(value_fn)(params)["kernel"].T / (1 + step)
            change = optax.tree.scale(-learning_rate(step), grads | {"kernel": kernel})
            return optax.tree.add(change, gossip(params, phase, key, every=period))

        return stateless(update)

    def recursion(X, G, W, rate, state, step, mixing, period, wrong=0):
        G = G[:, [0, 1, 3, 2, 4]] / [1, *[1 + step] * 4]
        return mixing(period + wrong) @ X - rate * G

    params = {"bias": np.zeros(1), "kernel": np.zeros((2, 2))}
    check_ = functools.partial(jaxdec.testing.check_algorithm, params=params, period=25)
    check_(method, recursion, ONE_PEER)
    with pytest.raises(AssertionError, match="after step 25"):
        check_(method, functools.partial(recursion, wrong=1), ONE_PEER)
