"""Gossip on graphs that are arguments, and access to the neighbours, against dense NumPy."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxdec import Gossip, nodes, topology, wire
from jaxdec.gossip.dynamic_graph import UNROLLED, DynamicGraphGossip, EdgeArrays
from jaxdec.topology import blocks, changing, functions
from tests.support import marks


@pytest.fixture(autouse=True)
def _float64():
    with jax.enable_x64(True):
        yield


def _given(graph, mass=None, **options):
    edges = blocks.messages(graph, 0)
    return DynamicGraphGossip(
        functions.placeholder(graph.n),
        graph=EdgeArrays.padded(edges, graph.n, len(edges.source) + 3),
        degree=int(np.bincount(edges.receiver).max()),
        least=edges.weight.min(),
        mass=None if mass is None else jnp.asarray(mass),
        **options,
    )


def _run(f, x):
    return jax.jit(jax.vmap(f, axis_name="node"))(x)


@pytest.mark.slow
@pytest.mark.parametrize("graph", [topology.grid(12), topology.star(12)], ids=["few", "many"])
def test_given_edges_and_masses_mix_like_the_matrix(graph):
    rng = np.random.default_rng(0)
    x, mass = rng.normal(size=(12, 3)), rng.uniform(0.5, 3, 12) * (np.arange(12) % 5 != 1)
    gossip = _given(graph, mass)
    assert (gossip.degree > UNROLLED) == graph.name.startswith("star")
    W = graph.matrix(0) * np.minimum.outer(mass, mass) / np.where(mass > 0, mass, 1)[:, None]
    expected = W @ x - W.sum(axis=1, keepdims=True) * x

    def three_ways(x):
        theirs, weights = gossip.neighbours(x, 0)
        return (
            gossip(x, 0),
            gossip.compressed(x, 0, wire.Floating())[1],
            weights @ (theirs - x[None]),
        )

    for found in _run(three_ways, x):
        np.testing.assert_allclose(found, expected, atol=1e-14)
    np.testing.assert_allclose(mass @ expected, 0, atol=1e-14)


@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", [None, "bfloat16", "int8"])
def test_a_given_graph_rounds_like_a_compiled_one(wire_dtype):
    graph = topology.drop_links(topology.ring(8), 0.3)
    x = np.random.default_rng(0).normal(size=(8, 40)).astype(np.float32)
    found, expected = (
        _run(functools.partial(gossip, phase=0, key=jax.random.key(0)), x)
        for gossip in (_given(graph, wire_dtype=wire_dtype), Gossip(graph, wire_dtype=wire_dtype))
    )
    np.testing.assert_allclose(found, expected, rtol=0, atol=3e-7)


def test_many_edges_need_no_table_of_nodes_by_degree():
    def memory(n):
        step = jax.jit(
            jax.vmap(functools.partial(_given(topology.star(n)), phase=0), axis_name="node")
        )
        return step.lower(np.zeros((n, 16))).compile().memory_analysis().temp_size_in_bytes

    assert memory(200) < 11 * memory(20)


@pytest.mark.parametrize("lift", ["simulate", "mesh"])
@marks.TRACED_ROUNDS
def test_neighbours_are_the_nonzero_entries_of_each_row(lift):
    rounds = topology.star(4), topology.isolated(4), topology.complete(4), topology.exponential(4)
    graph = topology.from_matrices([each.matrix(0) for each in rounds])
    gossip = Gossip(graph)

    def row(x, step):
        theirs, weights = gossip.neighbours({"id": x, "empty": jnp.zeros(0)}, step)
        return jnp.zeros(4).at[theirs["id"].astype(int)].add(weights)

    mesh = functools.partial(nodes.on_mesh, mesh=nodes.make_mesh(4))
    lifted = (nodes.simulate if lift == "simulate" else mesh)(
        row, in_axes=(0, None), donate_argnums=()
    )
    for step in range(4):
        expected = graph.matrix(step) * (1 - np.eye(4))
        np.testing.assert_allclose(lifted(np.arange(4.0), np.int32(step)), expected, atol=1e-15)


def test_undirected_averages_each_matrix_with_its_transpose():
    graph = topology.with_mean(topology.one_peer_exponential(6), 4)
    both = changing.undirected(graph)
    for step in range(graph.period):
        W = graph.matrix(step)
        np.testing.assert_allclose(both.matrix(step), (W + W.T) / 2, atol=1e-15)
    assert both.means == graph.means
    assert changing.undirected(ring := topology.ring(5)) is ring
