"""Analyses and options check whether a mixing matrix is doubly stochastic."""

import networkx as nx
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import analysis, topology
from jaxdec.errors import ConfigError


def plain_means(graph):
    links = nx.to_numpy_array(graph) + np.eye(len(graph))
    return links / links.sum(axis=1, keepdims=True)


ROWS = plain_means(nx.star_graph(7))
BY_ROWS, BY_COLUMNS = topology.from_matrices(ROWS), topology.column_stochastic(ROWS.T)
TARGETS = np.arange(8, dtype=np.float32)


def fit(graph, **fields):
    return jaxdec.fit(
        np.zeros((), "f"),
        lambda w, x: ((w - x) ** 2).mean() / 2,
        train=jaxdec.each_node(lambda i: TARGETS[i : i + 1]),
        topology=graph,
        **dict(optimizer=optax.sgd(0.1), batch_size=8, steps=6, lift="simulate") | fields,
    )


@pytest.mark.parametrize("graph", [BY_ROWS, BY_COLUMNS], ids=["rows", "columns"])
@pytest.mark.parametrize("is_lazy", [False, True])
def test_the_spectral_gap_is_the_rate_at_which_gossip_converges(graph, is_lazy):
    W = (graph.matrix(0) + is_lazy * np.eye(8)) / (1 + is_lazy)
    graph = topology.lazy(graph) if is_lazy else graph
    np.testing.assert_allclose(graph.matrix(0), W)
    limit = np.linalg.matrix_power(W, 1000)
    before, after = (np.linalg.norm(np.linalg.matrix_power(W, t) - limit) for t in (24, 25))
    assert analysis.spectral_gap(graph) == pytest.approx(1 - after / before, rel=1e-3)
    assert analysis.spectral_radius("sgp", graph, 0) == pytest.approx(after / before, rel=1e-3)
    assert analysis.consensus_factor(topology.with_mean(graph, 3)) < 1e-6


def test_only_push_sum_is_analysed_on_a_column_stochastic_graph():
    assert analysis.largest_stable_momentum("sgp", BY_COLUMNS) > 0.99
    for function in (analysis.spectral_radius, analysis.largest_stable_momentum, analysis.check):
        with pytest.raises(ValueError, match="only column-stochastic"):
            function("dmsgd", BY_COLUMNS)


@pytest.mark.parametrize("graph", [ROWS, lambda step: ROWS], ids=["matrix", "function"])
@pytest.mark.parametrize("option", [{"participation": 0.9}, {"weight_nodes": "examples"}])
def test_absent_or_weighted_nodes_never_get_negative_weights(graph, option):
    with pytest.raises(ConfigError, match=r"participation and weight_nodes .* node 0 would give"):
        fit(graph, allow_unstable=True, **option)


def test_options_that_change_the_self_weights_say_so():
    path = plain_means(nx.path_graph(8))
    with pytest.raises(ConfigError, match="change its self-weights too"):
        fit(path, participation=0.5)
    with pytest.warns(UserWarning, match="drop_links changes its self-weights"):
        topology.drop_links(topology.from_matrices(path), 0.1)


@pytest.mark.slow
def test_push_sum_is_right_with_lazy_weights_and_global_averages():
    result = fit(
        {"graph": BY_COLUMNS, "lazy": True, "mean_every": 4},
        optimizer="sgp",
        algorithm=dict(learning_rate=0.1, momentum=0.0, weight_decay=0.0),
        schedule="constant",
    )
    x, w = np.zeros(8), np.ones(8)
    for step in range(6):
        W = np.full((8, 8), 1 / 8) if step == 3 else (ROWS.T + np.eye(8)) / 2
        x, w = W @ (x - 0.1 * (x / w - TARGETS)), W @ w
    np.testing.assert_allclose([result.node(i) for i in range(8)], x / w, rtol=1e-5)
