"""Huge graphs and huge numbers of local steps are refused before they are built."""

import tracemalloc

import networkx as nx
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import topology
from jaxdec.errors import ConfigError
from jaxdec.loop.reporting import plots
from jaxdec.topology import core

SPARSE = {
    *("alternating_exponential_ring", "equi_dynamic", "equi_static", "exponential"),
    *(
        "from_file",
        "from_matrices",
        "isolated",
        "odd_hops",
        "one_peer_exponential",
        "one_peer_ring",
    ),
    *("random_matching", "ring", "symmetric_exponential"),
}


def fit(nodes=2, **fields):
    return jaxdec.fit(
        np.zeros((), "f"), lambda w, x: ((w - x) ** 2).mean() / 2, train=np.ones(nodes, "f"),
        optimizer=optax.sgd(0.5), nodes=nodes, batch_size=nodes, steps=2, lift="simulate", **fields,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("name", "fields"),
    [
        *((name, {}) for name in sorted(topology.BUILTIN - SPARSE)),
        ("ring", {"mean_every": 2}),
        ("ring", {"drop_probability": 0.1}),
    ],
    ids=str,
)
def test_no_table_of_all_pairs_is_allocated_for_too_many_nodes(name, fields):
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="n=32768 exceeds the limit of 16384 nodes"):
            topology.by_name(name, 2**15, **fields)
        assert tracemalloc.get_traced_memory()[1] < 2**25
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: topology.star(2050), "2049 neighbours, above the limit of 2048"),
        (lambda: topology.from_networkx(nx.star_graph(2049)), "2049 neighbours"),
        (lambda: topology.hierarchical(topology.complete(2), 2050), "2049 neighbours"),
        (lambda: topology.complete_bipartite(2000), "2000000 messages .* limit of 1048576"),
        (lambda: topology.from_matrices(np.full((1025, 1025), 1 / 1025)), "1049600 messages"),
    ],
)
def test_too_many_edges_are_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()


@pytest.mark.parametrize("name", sorted(topology.BUILTIN - {"from_file", "from_matrices"}))
def test_no_graph_has_millions_of_nodes(name):
    with pytest.raises(ValueError, match="exceeds the limit"):
        topology.NAMES[name](2**40)


@pytest.mark.parametrize(
    ("name", "n", "fields", "message"),
    [
        ("random_matching", 4, {"period": 10**9}, "100,000 random rounds"),
        ("equi_dynamic", 2**16, {"period": 10**4}, "33,554,432 messages"),
        ("ring", 4, {"period": 10**9, "drop_probability": 0.1}, "100,000 random rounds"),
        ("ring", 4, {"mean_every": 10**9}, "10,000,000 steps"),
        ("equi_static", 4, {"k": 10**9}, "neighbours"),
    ],
)
def test_a_mistyped_period_or_degree_is_refused(name, n, fields, message):
    with pytest.raises(ValueError, match=message):
        topology.by_name(name, n, **fields)


def test_a_global_average_may_have_any_number_of_neighbours(monkeypatch):
    monkeypatch.setattr(core, "MAX_NEIGHBOURS", 2)
    assert fit(4, topology="complete").model == 0.75
    with pytest.raises(ConfigError, match=r"lazy\(complete\(4\)\) has 3 neighbours"):
        fit(4, topology={"name": "complete", "lazy": True})


def test_a_huge_graph_is_not_drawn():
    [axes] = plots.plot_topology(topology.ring(20_000)).axes
    assert [text.get_text() for text in axes.texts] == ["20,000 nodes are too many to draw"]


@pytest.mark.slow
def test_local_steps_run_up_to_their_limit():
    with pytest.warns(UserWarning, match="before the nodes have exchanged"):
        assert fit(local_steps=10**6).model == 0.75
    with pytest.raises(ConfigError, match="limit of 10,000,000; use at most 3333333 local steps"):
        fit(8, local_steps=10**12)


def test_nodes_that_exceed_the_memory_of_the_host_are_refused(monkeypatch):
    monkeypatch.setattr("jaxdec.limits.host_memory", lambda: 2 * 4 * 4)
    fit(4)
    with pytest.raises(ConfigError, match="weights and gradients of 8 nodes would take"):
        fit(8)
