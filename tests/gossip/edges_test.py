"""`send`, `push` and `on` against dense matrices, simulated and on a mesh."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

import jaxdec
from jaxdec import Gossip, nodes, topology
from jaxdec.gossip import edges
from jaxdec.topology import functions
from tests.support import marks

N = 4
DIRECTED = topology.column_stochastic(
    np.array([[2, 0, 1, 4], [1, 2, 0, 0], [1, 2, 0, 0], [0, 0, 3, 0]]) / 4
)
GRAPHS = {
    "star": topology.star(N),
    "changing": topology.one_peer_exponential(N),
    "directed": DIRECTED,
    "with_mean": topology.with_mean(topology.chain(N), 2),
    "doubled": topology.Topology("doubled", N, (2 * (topology.Exchange((1, 0, 3, 2), 0.2),),)),
    "isolated": topology.isolated(N),
}
X = np.random.default_rng(0).normal(size=(N, 300)).astype(np.float32)


def lifted(f, lift="simulate"):
    if lift == "simulate":
        return nodes.simulate(f, donate_argnums=())
    return nodes.on_mesh(f, nodes.make_mesh(N), donate_argnums=())


@marks.TRACED_ROUNDS
@pytest.mark.parametrize("lift", ["simulate", pytest.param("mesh", marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", GRAPHS)
def test_each_row_reaches_its_peer(name, lift):
    gossip, W = Gossip(GRAPHS[name]), GRAPHS[name].matrix(1) * (1 - np.eye(N))

    def addressed(node):
        rows = {"pair": 10.0 * node + gossip.peers, "empty": jnp.zeros((gossip.slots, 0))}
        return gossip.peers, gossip.send(rows, 1), gossip.send(rows, jnp.int32(1))

    peers, (rows, weights), traced = lifted(addressed, lift)(jnp.arange(N))
    own, peers = np.arange(N)[:, None], np.asarray(peers)
    np.testing.assert_allclose(weights, W[own, peers], atol=1e-7)
    np.testing.assert_allclose(np.sum(weights, axis=1), W.sum(axis=1), atol=1e-6)
    expected = np.where(W[own, peers] > 0, 10 * peers + own, 10 * own + peers)
    np.testing.assert_array_equal(rows["pair"], expected)
    jax.tree.map(np.testing.assert_array_equal, traced, (rows, weights))


def test_each_link_of_a_mesh_is_one_ppermute_of_one_row():
    gossip = Gossip(topology.ring(N))
    text = lifted(lambda x: gossip.send(x, 0)[0], "mesh").lower(np.zeros((N, 2, 7), "f")).as_text()
    permutes = [line for line in text.splitlines() if "collective_permute" in line]
    assert len(permutes) == 2
    assert all("(tensor<7xf32>)" in line for line in permutes)
    assert "all_gather" not in text


def test_the_memory_of_simulated_nodes_grows_with_the_edges():
    def memory(n):
        gossip = Gossip(topology.ring(n))
        step = nodes.simulate(lambda x: gossip.send(2 * x, 0)[0].sum(0), donate_argnums=())
        return step.peak_memory(np.zeros((n, 2, 64), "f"))

    assert memory(1000) <= 11 * memory(100)


@pytest.mark.parametrize("wire_dtype", ["bfloat16", "int8"])
def test_send_rounds_as_neighbours_does(wire_dtype):
    gossip, key = Gossip(topology.chain(N), wire_dtype=wire_dtype), jax.random.key(0)

    def both(x):
        sent, theirs = gossip.send(jnp.stack([x, x]), 0, key), gossip.neighbours(x, 0, key)
        return [weights @ rows for rows, weights in (sent, theirs)]

    sent, theirs = lifted(both)(X)
    np.testing.assert_allclose(sent, theirs, atol=1e-6)
    exact = (gossip.topology.matrix(0) * (1 - np.eye(N))) @ X
    assert 1e-4 < np.abs(sent - exact).max() < 0.05


@pytest.mark.parametrize("wire_dtype", [None, "bfloat16", "int8"])
@pytest.mark.parametrize("name", ["directed", "changing"])
def test_push_applies_the_matrix_and_keeps_the_sum(name, wire_dtype):
    gossip = Gossip(topology.ring(N), wire_dtype=wire_dtype).on(GRAPHS[name])
    pushed = lifted(lambda x: gossip.push(x, 1, jax.random.key(0)))(X)
    error = np.abs(pushed - GRAPHS[name].matrix(1) @ X).max()
    assert 1e-4 < error < 0.1 if wire_dtype else error < 1e-6
    np.testing.assert_allclose(pushed.sum(axis=0), X.sum(axis=0), atol=4e-6)


def test_calls_that_leave_out_the_surplus_need_allow_unstable():
    gossip, W = Gossip(DIRECTED, allow_unstable=True), DIRECTED.matrix(0)
    calls = [
        lambda gossip, x: x + gossip(x, 0),
        lambda gossip, x: gossip.mixed(x, 0),
        lambda gossip, x: x + gossip.compressed(x, 0, jaxdec.wire.TopK(keep=1))[1],
    ]
    for call in calls:
        with pytest.raises(ValueError, match=r"only column-stochastic.*use gossip.push"):
            lifted(lambda x, call=call: call(Gossip(DIRECTED), x))(X)
        found = lifted(lambda x, call=call: call(gossip, x) + gossip.surplus(0) * x)(X)
        np.testing.assert_allclose(found, W @ X, atol=1e-6)


def test_simulated_nodes_each_run_the_round_that_they_ask_for():
    gossip = Gossip(topology.one_peer_exponential(N))

    def step(x):
        node = lax.axis_index("node")
        return x + gossip(x, node), x + gossip(x, node, every=2)

    plain, periodic = lifted(step)(X)
    matrix = gossip.topology.matrix
    np.testing.assert_allclose(plain, [matrix(i)[i] @ X for i in range(N)], atol=1e-6)
    rows = [matrix(i // 2)[i] @ X if i % 2 else X[i] for i in range(N)]
    np.testing.assert_allclose(periodic, rows, atol=1e-6)


def test_a_function_has_a_slot_for_every_other_node_up_to_a_limit():
    assert edges.peers(functions.placeholder(3)).tolist() == [[1, 2], [0, 2], [0, 1]]
    with pytest.raises(ValueError, match="needs 1024 slots for each of 1025 nodes"):
        _ = Gossip(functions.placeholder(1025)).slots


HIERARCHICAL = Gossip(topology.hierarchical(topology.chain(2), 2), local_axis="local")
RING = Gossip(topology.ring(N))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda x: RING.send({"w": x}, 0), r"tree\['w'\] of shape \(300,\), but gossip.slots=2"),
        (lambda x: RING.on(np.eye(N)), "needs a Topology, but got a ndarray"),
        (lambda x: RING.on(topology.ring(3)), "with 3 nodes, but this gossip has 4"),
        (lambda x: HIERARCHICAL.send(x, 0), "gossip.send does not support hierarchical"),
        (lambda x: HIERARCHICAL.on(RING.topology), "gossip.on does not support hierarchical"),
    ],
    ids=["rows", "matrix", "size", "hierarchical send", "hierarchical on"],
)
def test_mistakes_are_named(call, message):
    with pytest.raises(ValueError, match=message):
        lifted(call)(X)


@pytest.mark.parametrize("name", ["send", "push", "on", "peers"])
def test_nodes_refuses_by_name(name):
    gossip = jaxdec.Nodes(nodes.make_mesh(N), topology.ring(N)).gossip
    with pytest.raises(ValueError, match=f"Nodes cannot run gossip.{name},"):
        functools.partial(getattr(gossip, name), X, 0)()
