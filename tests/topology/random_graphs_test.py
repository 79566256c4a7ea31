"""EquiTopo, column-stochastic graphs and dropped links."""

import numpy as np
import pytest

from jaxdec import analysis, topology


@pytest.mark.parametrize("n", [2, 6, 30, 200])
def test_the_gap_of_equitopo_does_not_vanish_with_n(n):
    static, symmetric = (topology.equi_static(n, symmetric=each) for each in (False, True))
    W = static.matrix(0)
    np.testing.assert_allclose(W.diagonal(), 1 / n)
    np.testing.assert_allclose(symmetric.matrix(0), (W + W.T) / 2)
    for graph in (static, topology.equi_dynamic(n, period=16)):
        analysis.check("dsgd", graph)
        assert analysis.spectral_gap(graph) > 0.1


def test_a_hub_may_receive_more_than_it_sends():
    P = np.array([[0.25, 0.9, 0.9], [0.25, 0.1, 0], [0.5, 0, 0.1]])
    graph = topology.column_stochastic(P)
    np.testing.assert_allclose(graph.matrix(0), P)
    assert analysis.consensus_factor(graph) == pytest.approx(0.65)
    with pytest.raises(ValueError, match="column 0 of matrix 0"):
        topology.column_stochastic(P.T)


@pytest.mark.parametrize("name", ["ring", "one_peer_exponential"])
def test_links_fail_at_the_given_rate_and_mass_is_kept(name):
    whole = topology.by_name(name, 16)
    graph = topology.drop_links(whole, 0.25, period=100)
    before, after = (np.stack([each.matrix(t) for t in range(100)]) for each in (whole, graph))
    links = (before > 0) & ~np.eye(16, dtype=bool)
    assert set(after[links]) == {0, before[links][0]}
    assert np.mean(after[links] == 0) == pytest.approx(0.25, abs=0.03)
    np.testing.assert_allclose(after.sum(axis=1), 1)
    assert graph.column_stochastic == (name != "ring")
    assert topology.by_name(name, 16, drop_probability=0.25) == topology.drop_links(whole, 0.25)
