"""What the runs of a study do only once, while each still equals its own call of `fit`."""

import collections
import functools
import shutil

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.loop import step_loop, store
from jaxdec.run.optimizer import calling
from jaxdec.workdir import stored
from tests.support import runs

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(48, 3)).astype("f")
FIELDS = dict(train=X, test=X, nodes=4, batch_size=8, steps=7, lift="simulate", verbose=False)
START = np.ones(3, "f")


def loss(w, x):
    return ((w[None] - x) ** 2).mean()


@pytest.fixture(autouse=True)
def one_device():
    with jax.default_device(jax.devices()[0]):
        yield


def compare(model=START, **fields):
    return jaxdec.compare(model, loss, variants={"a": {}}, **FIELDS | fields).results["a"]


def pairs(number):
    order = np.random.default_rng(number).permutation(4)
    return np.kron(np.eye(2), np.full((2, 2), 0.5))[order][:, order]


def test_a_loop_gives_each_step_its_own_graph():
    fields = FIELDS | dict(train=jaxdec.each_node(lambda i: X[2 * i : 2 * i + 2]), topology=pairs)
    result = jaxdec.fit(START, loss, optimizer=optax.sgd(0.3), **fields)
    models, means = np.ones((4, 3)), X[:8].reshape(4, 2, 3).mean(1)
    for step in range(7):
        models = pairs(step) @ models - 0.3 * 2 / 3 * (models - means)
    assert result.summary["execution"] == dict(nodes="vmap", steps="loop", rounds="data")
    np.testing.assert_allclose([result.node(i) for i in range(4)], models, atol=1e-6)


@pytest.mark.weekly("function")
@pytest.mark.parametrize(
    "fields",
    [
        dict(topology=pairs, local_steps=2),
        dict(topology=dict(name="random_matching", redraw="step")),
        dict(topology="ring", participation=0.5),
        dict(topology=dict(name="random_matching", redraw="run")),
    ],
    ids=["function", "redrawn", "absent", "drawn_per_seed"],
)
def test_seeds_and_rates_share_one_loop_if_the_graph_is_data(fields, monkeypatch):
    loops, call = set(), step_loop.StepLoop.of_runs
    monkeypatch.setattr(step_loop.StepLoop, "of_runs", lambda x, *a: loops.add(x) or call(x, *a))
    found = compare(optimizer=optax.sgd, learning_rates=[0, 0.3, 99], seeds=2, **fields)[1]
    assert len(loops) == 1
    single = FIELDS | fields | dict(seed=1, disable_passes="step_loop")
    expected = jaxdec.fit(START, loss, optimizer=optax.sgd(0.3), **single)
    np.testing.assert_allclose(found.node(1), expected.node(1), atol=1e-6)
    for name, curve in runs.untimed(expected.history).items():
        np.testing.assert_allclose([*found.history[name].values()], [*curve.values()], 1e-4, 1e-6)


@pytest.mark.parametrize("reads_graph", [False, True])
def test_seeds_share_a_step_unless_the_method_reads_their_graphs(reads_graph, monkeypatch):
    def method(gossip):
        scale = gossip.topology.matrix(0)[0] @ np.arange(8) if reads_graph else 1

        def update(grads, state, w, *, phase):
            return gossip(w, phase) - 0.1 * scale * grads, state

        return optax.GradientTransformation(lambda _: (), update)

    loops, call = set(), step_loop.StepLoop.of_runs
    monkeypatch.setattr(step_loop.StepLoop, "of_runs", lambda x, *a: loops.add(x) or call(x, *a))
    graph = dict(name="equi_static", k=2, redraw="run")
    fields = dict(optimizer=method, topology=graph, nodes=8)
    found = compare(seeds=2, **fields)[1]
    assert len(loops) == 1 + reads_graph
    expected = jaxdec.fit(START, loss, seed=1, **FIELDS | fields)
    np.testing.assert_allclose(found.node(1), expected.node(1), atol=1e-6)
    assert found.history["bytes_sent_per_node"] == expected.history["bytes_sent_per_node"]


def test_variants_that_differ_in_a_number_share_one_executable(monkeypatch):
    def method(gossip, beta):
        def update(grads, state, w, *, phase):
            # In float32, 1 − beta would be 0.
            return gossip(w, phase) - 1e8 * (1 - beta) * grads * 0.25, state

        return optax.GradientTransformation(lambda _: (), update)

    programs, find = set(), step_loop.SmallProgram._start_compiling

    def noted(program, traced, arguments):
        found = find(program, traced, arguments)
        programs.update([found] * (traced.fun_name == "train_steps"))
        return found

    monkeypatch.setattr(step_loop.SmallProgram, "_start_compiling", noted)
    variants = {
        str(k): dict(optimizer=functools.partial(method, beta=1 - k * 1e-9)) for k in (1, 2, 3)
    }
    fields = FIELDS | dict(train=jaxdec.each_node(lambda i: X[2 * i : 2 * i + 2]), topology="ring")
    found = jaxdec.compare(START, loss, variants=variants, seeds=2, **fields).results
    assert len(programs) == 1
    means, mixing = X[:8].reshape(4, 2, 3).mean(1), jaxdec.topology.ring(4).matrix(0)
    for k in (1, 2, 3):
        models = np.ones((4, 3))
        for _ in range(7):
            models = mixing @ models - k / 40 * 2 / 3 * (models - means)
        np.testing.assert_allclose([found[str(k)][1].node(i) for i in range(4)], models, atol=1e-6)


def test_a_method_is_inspected_once_for_all_seeds_of_a_model_builder(tmp_path):
    calls = collections.Counter()

    def method(gossip):
        calls["built"] += 1

        def update(grads, state, w, *, phase, step, node_key):
            return gossip(w, phase) - (grads + jax.random.normal(node_key)) / (step + 2), state

        return optax.GradientTransformation(lambda _: (), update)

    def build(key):
        return jax.random.normal(key, (3,))

    def builds(seeds):
        calls.clear()
        found = compare(build, optimizer=method, seeds=seeds, workdir=tmp_path / str(seeds))
        return calls["built"], found

    (few, _), (many, results) = builds(2), builds(3)
    assert many == few
    calls.clear()
    expected = jaxdec.fit(build, loss, optimizer=method, seed=2, **FIELDS)
    assert calls["built"] <= 8
    np.testing.assert_allclose(results[2].node(3), expected.node(3), atol=1e-6)


def test_an_optimizer_is_inspected_once_for_all_rates(tmp_path, monkeypatch):
    def optimizer(rate):  # Its first state holds the rate.
        return optax.inject_hyperparams(optax.sgd)(rate)

    calls, find = [], calling.find
    monkeypatch.setattr(calling, "find", lambda *x: calls.append(x) or find(*x))
    fields = dict(optimizer=optimizer, seeds=2, workdir=tmp_path)
    found = compare(learning_rates=[0, 0.01, 0.3, 99], **fields)[1]
    assert len(calls) == 2  # One run is built in advance, to check the variant.
    alone = FIELDS | dict(optimizer=optimizer(0.3), seed=1)
    np.testing.assert_allclose(found.node(1), jaxdec.fit(START, loss, **alone).node(1), atol=1e-6)
    # Each workdir describes the optimizer at its own rate.
    [folder] = tmp_path.glob("a/*0.3*/seed*1")
    jaxdec.fit(START, loss, **alone, workdir=folder)
    with pytest.raises(ConfigError, match="changed: optimizer"):
        jaxdec.fit(START, loss, **alone | dict(optimizer=optimizer(0.01)), workdir=folder)


def test_a_rate_at_which_the_optimizer_is_unstable_is_refused():
    def method(gossip, rate):
        return jaxdec.algorithms.decentlam(gossip, rate, momentum=rate)

    with pytest.raises(ConfigError, match="unstable"):
        compare(
            optimizer=method, learning_rates=[0, 0.99], topology="one_peer_exponential", nodes=8
        )


def test_new_results_read_no_array_from_their_workdirs(tmp_path, monkeypatch):
    same = dict(optimizer=optax.sgd(0.1, 0.5), topology="ring")
    fields = same | dict(seeds=2, workdir=tmp_path / "study")
    with monkeypatch.context() as patch:
        patch.delattr(stored, "open_tree")
        new = compare(**fields)[1]
        alone = jaxdec.fit(START, loss, seed=1, **FIELDS | same, workdir=tmp_path / "alone")
        np.testing.assert_allclose(alone.node(3), new.node(3), atol=1e-6)
    saved = compare(**fields)[1]
    np.testing.assert_allclose(new.model, saved.model, atol=1e-7)
    for read in (jaxdec.Result.node, jaxdec.Result.optimizer_state):
        jax.tree.map(np.testing.assert_array_equal, read(new, -1), read(saved, 3))


def test_a_finished_study_reads_only_the_models_that_it_returns(tmp_path, monkeypatch):
    fields = dict(optimizer=optax.sgd, learning_rates=[0, 0.3, 99], seeds=1, workdir=tmp_path)
    [new], read, result = compare(**fields), [], store.Store.result
    monkeypatch.setattr(store.Store, "result", lambda x: read.append(x) or result(x))
    [saved] = compare(**fields)
    assert len(read) == 1
    np.testing.assert_array_equal(saved.node(2), new.node(2))


def test_a_new_result_does_not_read_a_checkpoint_that_has_replaced_its_own(tmp_path):
    def fit(rate):
        return jaxdec.fit(START, loss, optimizer=optax.sgd(rate, 0.5), workdir=tmp_path, **FIELDS)

    first = fit(0.1)
    shutil.rmtree(tmp_path)
    assert not np.allclose(fit(0.2).node(0), first.node(0))
    with pytest.raises(CheckpointError, match="deleted or replaced"):
        first.optimizer_state(0)
