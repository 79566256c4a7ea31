"""Compares block-diagonal and iterative spectral analysis with dense computations."""

import numpy as np
import pytest

from jaxdec import algorithms, analysis
from jaxdec import topology as topologies
from jaxdec.topology import blocks, consensus, core, iteration, spectrum

GRAPHS = [
    ("ring", 12, 1, {}),
    ("exponential", 11, 1, {}),
    ("one_peer_exponential", 6, 1, {"mean_every": 4}),
    ("one_peer_ring", 12, 2, {"lazy": True}),
    ("hierarchical", 12, 1, {"outer": "ring", "local": 3}),
    ("torus", 12, 1, {"rows": 3}),
    ("one_peer_exponential", 16, 1, {"symmetric": True}),
    ("alternating_exponential_ring", 16, 4, {}),
    ("star", 6, 6, {}),
    ("random_matching", 8, 8, {"period": 3}),
]


def dense(graph, step, beta):
    """Returns the spectral radius per step of the dense map on deviations from the mean."""
    apart = np.linalg.svd(np.ones((1, graph.n)))[2][1:].T
    product = np.eye(1)
    for phase in range(graph.period):
        map_ = step(apart.T @ graph.matrix(phase) @ apart, beta, beta)
        product = map_ @ product if phase else map_
    return np.abs(np.linalg.eigvals(product)).max() ** (1 / graph.period)


@pytest.mark.parametrize(("name", "n", "width", "fields"), GRAPHS, ids=str)
def test_blocks_match_dense_matrices(name, n, width, fields):
    graph = topologies.by_name(name, n, **fields)
    assert blocks.blocks(graph, blocks.width(graph)).shape[-1] == width
    product = graph.period_matrix() - 1 / n
    assert analysis.consensus_factor(graph) == pytest.approx(np.linalg.norm(product, 2), abs=1e-12)
    for algorithm in ("awc_dmsgd", "decentlam", "qg_dmsgd"):
        expected = dense(graph, algorithms.TABLE[algorithm].zero_gradient, 0.9)
        found = analysis.spectral_radius(algorithm, graph, 0.9)
        # Repeated eigenvalues are less accurate.
        assert found == pytest.approx(expected, abs=1e-6), algorithm


@pytest.mark.parametrize("name", ["grid", "random_matching", "base_k"])
def test_iteration_matches_dense_matrices(name, monkeypatch):
    graph = topologies.by_name(name, 100)
    expected = analysis.consensus_factor(graph)
    monkeypatch.setattr(spectrum, "DENSE", 8)
    assert analysis.consensus_factor(graph) == pytest.approx(expected, abs=1e-12)


MAPS = {name: row.zero_gradient for name, row in algorithms.TABLE.items() if row.zero_gradient}
MAPS["nesterov"] = algorithms.TABLE["decentlam"].nesterov


@pytest.mark.parametrize("name", MAPS)
def test_maps_are_applied_without_their_matrices(name):
    graph = topologies.with_mean(topologies.random_matching(5, period=2), every=3)
    X = np.random.default_rng(0).standard_normal((len(MAPS[name](np.eye(1), 0, 0)), 5, 2))
    X -= X.mean(axis=1, keepdims=True)
    expected = X.reshape(-1, 2)
    for phase in range(graph.period):
        expected = MAPS[name](graph.matrix(phase), 0.9, 0.7) @ expected
    period = iteration.on_disagreement(graph, lambda W: MAPS[name](W, 0.9, 0.7))
    np.testing.assert_allclose(period(X).reshape(-1, 2), expected, atol=1e-14)


MANY = [
    topologies.random_matching(50),
    topologies.random_matching(50, lazy=True),
    topologies.hierarchical(topologies.random_matching(20, period=5), 2),
    topologies.with_mean(topologies.random_matching(33, period=2), every=5),
    topologies.base_k(50),
]


@pytest.mark.slow
@pytest.mark.weekly("dmsgd-*", "decentlam-0.5-*")
@pytest.mark.parametrize("graph", MANY, ids=lambda graph: graph.name)
@pytest.mark.parametrize(
    ("algorithm", "beta"),
    [("dsgd", 0), ("dmsgd", 0.9), ("qg_dmsgd", 0.9), ("decentlam", 0.5), ("decentlam", 0.95)],
)
def test_iterations_tell_what_is_stable(graph, algorithm, beta, monkeypatch):
    monkeypatch.setattr(iteration, "MANY", 8)
    assert iteration.is_faster(graph)
    expected = dense(graph, MAPS[algorithm], beta)
    found = analysis.spectral_radius(algorithm, graph, beta)
    assert found == pytest.approx(expected, abs=1e-6) or max(found, expected) < 0.1
    decays = iteration.surely_decays(graph, lambda W: MAPS[algorithm](W, beta, beta))
    assert decays == (expected < 1)


def test_what_decays_too_slowly_to_prove_is_left_to_eigenvalues(monkeypatch):
    monkeypatch.setattr(iteration, "MANY", 8)
    monkeypatch.setattr(iteration, "STEPS", 8)
    analysis.check("dsgd", topologies.random_matching(50))
    rng = np.random.default_rng(0)
    swaps = topologies.from_matrices([np.eye(20)[rng.permutation(20)] for _ in range(3)])
    assert iteration.is_faster(swaps)
    with pytest.raises(ValueError, match=r"radius is 1.0000"):
        analysis.check("dsgd", swaps)


@pytest.mark.slow
def test_thousands_of_nodes_are_checked_without_eigenvalues(monkeypatch):
    monkeypatch.setattr(spectrum, "LARGEST", 100)
    analysis.check("dsgd", topologies.random_matching(4500))
    with pytest.raises(ValueError, match=r"radius is 1\.1.*use momentum up to 0\.6"):
        analysis.check("decentlam", topologies.random_matching(200), 0.9)


def test_thousands_of_nodes_take_no_time():
    """A ring has λ = (1 + 2 cos 2π/n)/3, and its analysis needs only O(n) memory."""
    n = 6400
    ring = topologies.ring(n)
    expected = (1 + 2 * np.cos(2 * np.pi / n)) / 3
    assert analysis.consensus_factor(ring) == pytest.approx(expected, abs=1e-14)
    assert analysis.spectral_radius("dsgd", ring) == pytest.approx(expected, abs=1e-14)


def test_too_large_a_graph_is_rejected(monkeypatch):
    monkeypatch.setattr(spectrum, "LARGEST", 8)
    with pytest.raises(ValueError, match=r"random_matching.* has 10 nodes, .* analysed up to 8; "):
        analysis.check("dsgd", topologies.random_matching(10))
    analysis.check("dsgd", topologies.one_peer_exponential(10))


def test_connection_is_that_of_directed_graphs():
    path = np.eye(5, k=1)
    assert not topologies.is_connected(path)
    assert not topologies.is_connected(path.T)
    path[4, 0] = 1
    assert topologies.is_connected(path)


@pytest.mark.parametrize("n", [1, 2, 3, 7, 20])
def test_connection_over_a_period_agrees_with_a_power_of_the_adjacency_matrix(n):
    rng = np.random.default_rng(n)
    for _ in range(40):
        links = (rng.random((2, n, n)) < rng.uniform(0, 3) / n) | np.eye(n, dtype=bool)
        graph = topologies.from_matrices(links / links.sum(axis=-1, keepdims=True))
        expected = np.linalg.matrix_power(np.float64(links.any(axis=0)), n).all()
        assert topologies.is_connected(links.any(axis=0)) == expected
        if expected:
            consensus.check_connected(graph)
        else:
            with pytest.raises(ValueError, match="is not connected over its period"):
                consensus.check_connected(graph)


@pytest.mark.parametrize("name", ["base_k", "binary_tree", "grid", "hypercube", "star", "torus"])
def test_graphs_from_edges_have_the_exchanges_of_their_matrices(name):
    """Saved references of gossip in 2 or 4 bits depend on the order of the exchanges."""
    graph = topologies.by_name(name, 8 if name == "hypercube" else 14)
    assert graph.rounds == core.rounds_from_matrices([*map(graph.matrix, range(graph.period))])
