"""Push-sum and state per edge across a resume, a restore, an export and a comparison."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec import algorithms, topology
from jaxdec.errors import ConfigError
from tests.support import methods
from tests.support.methods import DIRECTED, NODES, RATE, SIZE, TARGETS, fit, models, remembering

STEPS = 6


def pushed_models(steps, matrix=DIRECTED.matrix):
    """Returns the models and weights of push-sum with SGD."""
    X, w = np.zeros_like(TARGETS), np.ones((NODES, 1))
    for t in range(steps):
        X, w = matrix(t) @ (w * X - RATE * (X - TARGETS)), matrix(t) @ w
        X = X / w
    return X, w[:, 0]


class Killed(Exception):  # noqa: N818
    pass


def killed_at(step):
    def callback(progress):
        if progress.step == step:
            raise Killed

    return callback


def in_a_chain(gossip, learning_rate=RATE):
    return optax.chain(optax.identity(), algorithms.push_sum(optax.sgd(learning_rate), gossip))


@pytest.mark.slow
@pytest.mark.parametrize("form", ["optax", "factory", "registered"])
def test_the_mean_model_is_weighted_wherever_it_is_read(form, tmp_path):
    algorithms.register("pushing", in_a_chain)
    optimizer = {"optax": optax.sgd(RATE), "factory": in_a_chain, "registered": "pushing"}[form]
    test = np.zeros((2, SIZE), np.float32)
    result = fit(optimizer, topology=DIRECTED, steps=STEPS, test=test, workdir=tmp_path / "run")
    X, w = pushed_models(STEPS)
    mean = np.average(X, axis=0, weights=w)
    assert np.abs(mean - X.mean(axis=0)).max() > 0.01
    np.testing.assert_allclose(models(result), X, atol=1e-5)
    np.testing.assert_allclose(result.model, mean, atol=1e-5)
    np.testing.assert_allclose(result.summary["eval/loss"], mean @ mean / 2, rtol=1e-4)
    np.testing.assert_allclose(
        jaxdec.load(tmp_path / "run", jnp.zeros(SIZE)).model, mean, atol=1e-5
    )
    # On another graph, the weights start from one again.
    fields = dict(topology="ring", steps=STEPS + 1, restore=tmp_path / "run", nodes=3)
    restored = fit(optimizer, **fields)
    np.testing.assert_allclose(
        restored.model, mean - RATE * (mean - TARGETS[:3].mean(0)), atol=1e-5
    )


@pytest.mark.slow
def test_a_field_named_like_the_weight_does_not_count_without_pushing(tmp_path):
    def update(grads, state, params):
        return -RATE * grads, {"push_weight": (grads**2).sum()}

    tx = optax.GradientTransformation(lambda _: {"push_weight": jnp.ones(())}, update)
    result = fit(tx, topology="ring", steps=2, workdir=tmp_path)
    for each in (result, jaxdec.load(tmp_path, jnp.zeros(SIZE))):
        np.testing.assert_allclose(each.model, models(result).mean(axis=0), atol=1e-6)


@pytest.mark.slow
def test_pushing_on_a_second_graph_weights_the_mean_model(tmp_path):
    def method(gossip):
        inner = optax.inject_hyperparams(lambda push_weight: optax.sgd(RATE))(push_weight=0.0)
        return algorithms.push_sum(inner, gossip.on(DIRECTED))

    result = fit(method, topology="ring", steps=STEPS, workdir=tmp_path)
    X, w = pushed_models(STEPS)
    for each in (result, jaxdec.load(tmp_path, jnp.zeros(SIZE))):
        np.testing.assert_allclose(each.model, np.average(X, axis=0, weights=w), atol=1e-5)


@pytest.mark.slow
def test_an_nnx_model_with_a_parameter_named_like_the_weight(capsys):
    class Scaled(nnx.Module):
        def __init__(self):
            self.push_weight = nnx.Param(jnp.zeros(()))

    def loss(model, batch):
        return ((model.push_weight[...] - batch[:, 0].mean()) ** 2) / 2

    fields = dict(model=Scaled(), loss=loss, topology=DIRECTED, steps=STEPS, verbose=True)
    result = jaxdec.fit(optimizer=optax.sgd(RATE, momentum=0.0), **methods.problem() | fields)
    X, w = pushed_models(STEPS)
    np.testing.assert_allclose(result.model.push_weight[...], X[:, 0] @ w / NODES, atol=1e-5)
    assert "so the optimizer runs under push_sum" in " ".join("".join(capsys.readouterr()).split())


@pytest.mark.slow
@pytest.mark.weekly("push_sum")
@pytest.mark.usefixtures("single_steps")
@pytest.mark.parametrize(
    ("optimizer", "fields"),
    [
        (optax.adam(RATE), dict(topology=DIRECTED, lift="simulate")),
        (remembering, dict(topology="one_peer_ring", lift="mesh", wire_dtype="int8")),
    ],
    ids=["push_sum", "edges"],
)
def test_a_killed_run_resumes_to_the_bit(optimizer, fields, tmp_path):
    train = functools.partial(
        fit, optimizer, steps=STEPS, checkpoint_every=3, eval_every=1, **fields
    )
    with pytest.raises(Killed):
        train(workdir=tmp_path, callbacks=killed_at(4))
    resumed, whole = train(workdir=tmp_path), train()
    np.testing.assert_array_equal(models(resumed), models(whole))
    jax.tree.map(
        np.testing.assert_array_equal, resumed.optimizer_state(1), whole.optimizer_state(1)
    )
    assert resumed.history["bytes_sent_per_node"] == whole.history["bytes_sent_per_node"]


@pytest.mark.slow
def test_compare_trains_them_as_fit_does():
    variants = {
        "push": dict(optimizer=optax.sgd(RATE), topology=DIRECTED),
        "edges": dict(optimizer=remembering, topology="one_peer_ring"),
    }
    fields = dict(test=np.zeros((2, SIZE), np.float32), steps=STEPS, seeds=2)
    study = jaxdec.compare(variants=variants, **methods.problem() | fields)
    X, w = pushed_models(STEPS)
    expected = {"push": w @ X / NODES, "edges": methods.remembered_models(STEPS).mean(axis=0)}
    links = DIRECTED.messages(0) / NODES
    sent = {"push": 4 * (SIZE + 1) * links, "edges": 4 * SIZE * (1 + links)}
    for name, mean in expected.items():
        for result in study.results[name]:
            np.testing.assert_allclose(result.model, mean, atol=1e-5)
            assert result.summary["bytes_sent_per_node_per_step"] == pytest.approx(sent[name])


@pytest.mark.slow
def test_state_per_edge_is_reset_on_another_graph(tmp_path):
    algorithms.register("remembering", remembering, graph_state=("heard",))
    fit("remembering", topology="one_peer_ring", steps=2, workdir=tmp_path)
    result = fit("remembering", topology="star", steps=3, restore=tmp_path)
    np.testing.assert_array_equal(result.optimizer_state(2)["heard"][1:], np.full((2, SIZE), 2))


def test_on_a_doubly_stochastic_graph_it_is_the_order_atc():
    """The sweep of transformer_wmt14 runs SGP with Adam in this way."""

    def sgp_with_adam(X, G, W, rate, state, step):
        state["m"], state["v"] = 0.9 * state["m"] + 0.1 * G, 0.98 * state["v"] + 0.02 * G**2
        m, v = state["m"] / (1 - 0.9 ** (step + 1)), state["v"] / (1 - 0.98 ** (step + 1))
        w = state.get("w", np.ones((NODES, 1)))
        state["w"] = W @ w
        return W @ (w * X - rate * m / (np.sqrt(v) + 1e-8)) / state["w"]

    def pushed(gossip, rate):
        return algorithms.push_sum(optax.adam(rate, b2=0.98), gossip)

    named = functools.partial(algorithms.decentralized_adamw, order="atc", b2=0.98, weight_decay=0)
    graph = topology.one_peer_exponential(NODES)
    for method, given in (named, graph), (pushed, graph), (pushed, DIRECTED):
        jaxdec.testing.check_algorithm(method, sgp_with_adam, given, steps=4, modes=["simulate"])


def test_a_function_may_return_column_stochastic_topologies():
    def graph(step):
        return topology.random_directed(NODES, 0.4, seed=step)

    result = fit("sgp", topology=graph, algorithm={"momentum": 0.0}, steps=3, lift="simulate")
    expected, _ = pushed_models(3, lambda t: graph(t).matrix(0))
    np.testing.assert_allclose(models(result), expected, atol=1e-5)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (
            dict(algorithm={"order": "awc"}),
            "push_sum, which does not support algorithm.order='awc'",
        ),
        (dict(wire_dtype="bfloat16"), "push_sum, which does not support wire_dtype='bfloat16'"),
        (dict(wire_dtype="int2"), "push_sum, which does not support wire_dtype='int2'"),
        (dict(gossip_momentum=0.9), "push_sum, which does not support gossip_momentum=0.9"),
        (dict(participation=0.5), "participation=0.5 cannot be combined with column_stochastic"),
        (dict(local_steps=2), "push-sum, which needs .* no local steps"),
        (dict(engine="host"), "push-sum, which needs .*engine='spmd'"),
        (dict(optimizer=optax.contrib.schedule_free_sgd(RATE)), "second copy of them"),
        (dict(topology=topology.column_stochastic(np.eye(4)[:, [0, 0, 0, 1]])), "node 2 keeps and"),
        (dict(topology=DIRECTED.matrix), r"in topology.column_stochastic\(function\)"),
    ],
)
def test_what_push_sum_cannot_do_is_refused(fields, message):
    graph = topology.column_stochastic(DIRECTED.matrix(0))
    with pytest.raises(ConfigError, match=message):
        fit(
            **dict(optimizer=optax.sgd(RATE), topology=graph, steps=4, allow_unstable=True) | fields
        )
