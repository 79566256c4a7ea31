"""Random graphs and failing links are drawn anew for each seed or step."""

from unittest import mock

import jax
import networkx as nx
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import topology
from jaxdec.config import factories
from jaxdec.config.settings import resolve
from jaxdec.errors import ConfigError
from jaxdec.loop.reporter import Reporter
from jaxdec.run.node_step import make_node_step
from jaxdec.tools import sweep
from jaxdec.topology.redraw import Redrawn
from jaxdec.trainer import arguments

MODEL, STEPS = np.zeros((), "f"), 12
FAILING = {"name": "ring", "drop_probability": 0.3}


def loss(w, x):
    return ((w - x) ** 2).mean() / 2


def options(graph, nodes=8, **fields):
    train = jaxdec.each_node(lambda i: np.float32([i % 7]))
    given = dict(train=train, optimizer=optax.sgd(0.1), steps=STEPS, lift="simulate")
    return given | dict(topology=graph, nodes=nodes, batch_size=nodes) | fields


def fit(graph, **fields):
    return jaxdec.fit(MODEL, loss, **options(graph, **fields))


def config_of(graph, **fields):
    return arguments.parse(MODEL, loss, **options(graph, **fields)).config


def models(result, nodes=8):
    return np.array([result.node(i) for i in range(nodes)])


def descend(matrices):
    x = np.zeros(matrices[0].shape[0])
    for W in matrices:
        x = W @ x - 0.1 * (x - np.arange(len(x)) % 7)
    return x


@pytest.mark.parametrize("name", ["ring", "exponential"])
def test_links_fail_independently_and_the_sender_keeps_their_weight(name):
    whole = topology.by_name(name, 8)
    function = Redrawn(whole, seed=0, drop_probability=0.25)
    W, found = whole.matrix(0), np.array([function(t).toarray() for t in range(300)])
    is_link = (W > 0) & ~np.eye(8, dtype=bool)
    works = found[:, is_link] > 0
    np.testing.assert_allclose(found[:, is_link], works * W[is_link])
    np.testing.assert_allclose(works.mean(axis=0), 0.75, atol=0.1)
    np.testing.assert_allclose((works[1:] & works[:-1]).mean(), 0.75**2, atol=0.04)
    np.testing.assert_allclose(found.sum(axis=1), 1)
    assert not found[:, W == 0].any()
    assert function.column_stochastic == (name != "ring") != np.allclose(found, found.mT)


def test_seed_and_period_apply_to_the_failures_on_any_graph():
    fields = dict(drop_probability=0.3, seed=5, period=20)
    expected = topology.drop_links(topology.ring(8), 0.3, period=20, seed=5)
    assert topology.by_name("ring", 8, **fields) == expected
    assert factories.make_topology(config_of({"graph": topology.ring(8)} | fields)) == expected
    elastic = config_of({"name": "hypercube"} | fields, nodes=6, elastic=True)
    assert factories.make_topology(elastic).name.endswith("seed=5)")
    # If both used one random stream, the failures would remove just the links that were drawn.
    drawn = topology.by_name("erdos_renyi", 16, probability=0.3, **fields)
    assert drawn.period == 20
    assert drawn.messages(0) > 0


def test_the_links_of_a_graph_object_fail_like_those_of_a_named_graph():
    given = {"graph": nx.cycle_graph(8), "drop_probability": 0.3}
    named, own = (resolve(config_of(graph, steps=16)).topology for graph in (FAILING, given))
    for step in range(16):
        np.testing.assert_allclose(own.matrix(step), named.matrix(step))
    assert not np.array_equal(own.matrix(0), own.matrix(1))


@pytest.mark.parametrize(
    "graph",
    [
        FAILING,
        *({"name": x} for x in ("erdos_renyi", "random_matching", "equi_static", "equi_dynamic")),
        {"name": "hierarchical", "outer": "random_matching", "local": 2},
        {"graph": nx.cycle_graph(8), "drop_probability": 0.3},
    ],
    ids=lambda graph: graph.get("name", "own"),
)
def test_the_graphs_depend_on_the_seed_only_if_they_are_redrawn(graph):
    def matrices(redraw, seed):
        settings = resolve(config_of(graph | {"redraw": redraw}, seed=seed, steps=16))
        if redraw == "step":
            return np.array([settings.graphs.matrix(t).toarray() for t in range(16)])
        return np.array([settings.topology.matrix(t) for t in range(16)])

    for redraw in (None, "run", "step"):
        first = matrices(redraw, 0)
        assert np.array_equal(first, matrices(redraw, 0))
        assert np.array_equal(first, matrices(redraw, 1)) == (redraw is None)
        assert np.array_equal(first[:8], first[8:]) == (redraw != "step")


@pytest.mark.slow
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_redrawn_graphs_combine_with_lazy_weights_and_global_averages(lift):
    graph = FAILING | {"redraw": "step"}
    plain = factories.make_redrawn(config_of(graph))
    lazy = [(plain(t).toarray() + np.eye(8)) / 2 for t in range(3)]
    result = fit(graph | {"lazy": True, "mean_every": 2}, lift=lift, steps=3)
    expected = descend([lazy[0], np.full((8, 8), 1 / 8), lazy[2]])
    np.testing.assert_allclose(models(result), expected, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.usefixtures("single_steps")
def test_1000_nodes_compile_one_step_and_a_killed_run_resumes_bitwise(tmp_path):
    graph, advance = FAILING | {"redraw": "step"}, Reporter.advance
    with mock.patch("jaxdec.run.program.make_node_step", wraps=make_node_step) as traced:
        whole = fit(graph, nodes=1000)
    assert traced.call_count == whole.summary["executables"] == 1
    function = factories.make_redrawn(config_of(graph, nodes=1000))
    expected = descend([function(t) for t in range(STEPS)])
    np.testing.assert_allclose(models(whole, 1000), expected, rtol=1e-5)

    class KilledError(BaseException):
        """Ends a run without letting it save."""

    def kill(reporter, steps):
        advance(reporter, steps)
        if reporter.step == 8:
            raise KilledError

    fields = dict(nodes=1000, workdir=tmp_path, checkpoint_every=5)
    with mock.patch.object(Reporter, "advance", kill), pytest.raises(KilledError):
        fit(graph, **fields)
    assert jaxdec.load(tmp_path, MODEL).summary["steps"] == 5
    np.testing.assert_array_equal(models(fit(graph, **fields), 1000), models(whole, 1000))


@pytest.mark.slow
@pytest.mark.parametrize("graph", [{"drop_probability": 0.3}, {"name": "random_directed"}], ids=str)
def test_redrawn_directed_graphs_get_push_sum(graph):
    graph = graph | {"redraw": "step"}
    function, x, w = factories.make_redrawn(config_of(graph)), np.zeros(8), np.ones(8)
    for W in map(function, range(STEPS)):
        x, w = W @ (x - 0.1 * (x / w - np.arange(8) % 7)), W @ w
    result = fit(graph)
    assert result.summary["executables"] == 1
    np.testing.assert_allclose(models(result), x / w, rtol=1e-5)
    np.testing.assert_allclose(result.model, x.mean(), rtol=1e-5)
    with pytest.raises(ConfigError, match="only column-stochastic"):
        fit(graph, optimizer="dsgd")


def compare(graph, **fields):
    given = options(graph, **fields)
    return jaxdec.compare(MODEL, loss, variants={"a": {}}, seeds=2, **given).results["a"]


@pytest.mark.slow
def test_each_seed_of_a_comparison_trains_on_its_own_graph():
    graph = {"name": "erdos_renyi", "redraw": "run"}
    with jax.default_device(jax.devices()[0]):  # On one device, runs would share a step.
        results = compare(graph)
    assert not np.allclose(*map(models, results))
    for seed, result in enumerate(results):
        W = factories.make_topology(config_of(graph, seed=seed)).matrix(0)
        np.testing.assert_allclose(models(result), descend([W] * STEPS), rtol=1e-5)


@pytest.mark.slow
def test_seeds_that_share_a_random_graph_get_a_warning(tmp_path):
    with pytest.raises(UserWarning, match=r"all seeds of variant 'a' share .*topology\.redraw"):
        compare(FAILING)
    compare(FAILING | {"seed": 0}, steps=1)
    runs = [({"seed": seed}, config_of("random_matching", seed=seed)) for seed in (0, 1)]
    with pytest.raises(UserWarning, match="all seeds of the runs like"):
        sweep.sweep(runs, tmp_path)


@pytest.mark.slow
def test_links_that_never_work_are_refused():
    graph = topology.drop_links(topology.ring(64), 0.7)
    union = sum(map(graph.matrix, range(8)))
    dead = sum(union[i, i - 1] == 0 for i in range(64))
    for given in (graph, FAILING | {"drop_probability": 0.7}):
        with pytest.raises(ConfigError, match=f"^{dead} of the links .* never work.*redraw='step'"):
            fit(given, nodes=64)


@pytest.mark.parametrize(
    ("graph", "error", "message"),
    [
        (FAILING | {"redraw": "epoch"}, ConfigError, "must be 'run', 'step' or None"),
        (FAILING | {"redraw": "step", "period": 4}, ConfigError, "ignores topology.period=4"),
    ],
)
def test_a_redraw_that_cannot_apply_is_named(graph, error, message):
    with pytest.raises(error, match=message):
        fit(graph)
