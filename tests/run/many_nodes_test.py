"""Changing graphs, absent nodes and weighted nodes in `fit`, against dense NumPy in float64."""

import contextlib
import functools
from unittest import mock

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import optax
import pytest
import scipy.sparse

import jaxdec
from jaxdec import topology
from jaxdec.errors import ConfigError
from jaxdec.run.node_step import make_node_step
from jaxdec.run.processes import JAX_PROCESSES
from jaxdec.topology import changing
from jaxdec.trainer import arguments

N, RATE, MOMENTUM = 8, 0.1, 0.5
SIZES = np.array([2, 2, 4, 6, 2, 10, 4, 2])
# Node i minimizes CURVATURE[i] ‖x − TARGET[i]‖² / 2.
CURVATURE = np.random.default_rng(0).uniform(0.5, 2, (N, 1))
TARGET = np.random.default_rng(1).normal(size=(N, 3))


@pytest.fixture(autouse=True)
def _float64():
    with jax.enable_x64(True):
        yield


def loss(x, batch):
    return jnp.mean(batch["a"] * (x[None] - batch["b"]) ** 2) * x.size / 2


def load(node):
    return {"a": CURVATURE[[node] * SIZES[node]], "b": TARGET[[node] * SIZES[node]]}


def _fields(**fields):
    given = {"train": jaxdec.each_node(load), "nodes": N, "batch_size": N, "lift": "simulate"}
    return given | {"optimizer": optax.sgd(RATE, MOMENTUM), "steps": 12, "log_every": 1} | fields


def fit(**fields):
    return jaxdec.fit(np.zeros(3), loss, verbose=False, **_fields(**fields))


def run_of(**fields):
    return arguments.parse(np.zeros(3), loss, **_fields(**fields)).build(JAX_PROCESSES)


def random_graph(step):
    """Returns a directed, doubly stochastic matrix: a random mixture of three permutations."""
    rng = np.random.default_rng(step)
    return sum(w * np.eye(N)[rng.permutation(N)] for w in rng.dirichlet(np.ones(3)))


def models(result):
    return np.array([result.node(i) for i in range(N)])


def presence(result):
    return np.array(
        [[x is not None for x in y] for y in result.history["train/loss_nodes"].values()]
    )


def among(W, mass):
    """Returns the mixing matrix for nodes with masses, and the number of its messages."""
    if np.allclose(W, 1 / N):
        return np.tile(mass / mass.sum(), (N, 1)), 2 * (np.count_nonzero(mass) - 1)
    kept = np.zeros((N, N))
    for i, j in np.argwhere(np.outer(mass, mass) * (1 - np.eye(N))):
        kept[i, j] = (W[i, j] + W[j, i]) / 2 * min(1, mass[j] / mass[i])
    return kept + np.diag(1 - kept.sum(axis=1)), np.count_nonzero(kept)


def momentum_sgd(matrices, present=None, rate=lambda t: RATE):
    X, M = np.zeros((2, N, 3))
    for t, W in enumerate(matrices):
        rows = slice(None) if present is None else present[t]
        M[rows] = (MOMENTUM * M + CURVATURE * (X - TARGET))[rows]
        X[rows] = (W @ X - rate(t) * M)[rows]
    return X


def assert_close(found, expected):
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-10)


def assert_sent(result, messages):
    assert result.summary["bytes_sent_per_node"] == pytest.approx(messages * 3 * 8 / N)


@pytest.mark.slow
def test_500_graphs_compile_one_step_and_resume_bitwise(tmp_path):
    matrices = list(map(random_graph, range(500)))
    assert len({W.tobytes() for W in matrices}) == 500
    fields = {"topology": matrices.__getitem__, "steps": 500, "log_every": 100}
    with mock.patch("jaxdec.run.program.make_node_step", wraps=make_node_step) as traced:
        whole = fit(**fields)
    assert traced.call_count == whole.summary["executables"] == 1
    assert_close(models(whole), momentum_sgd(matrices))
    assert_sent(whole, sum(np.count_nonzero(W * (1 - np.eye(N))) for W in matrices))

    def crash(progress):
        if progress.step == 300:
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fit(**fields, workdir=tmp_path, callbacks=[crash])
    other = [*matrices[:-1], np.eye(N)].__getitem__
    with pytest.raises(ConfigError, match=r"changed: topology \(the graphs"):
        fit(**fields | {"topology": other}, workdir=tmp_path)
    resumed = fit(**fields, workdir=tmp_path)
    np.testing.assert_array_equal(models(resumed), models(whole))
    assert resumed.summary["bytes_sent_per_node"] == whole.summary["bytes_sent_per_node"]


def test_a_function_may_return_any_kind_of_graph_and_run_on_a_mesh():
    star, ring = topology.star(N), topology.ring(N)
    kinds = [nx.star_graph(N - 1), scipy.sparse.csr_array(ring.matrix(0)), ring]
    result = fit(topology=lambda step: kinds[step % 3], lift="mesh", nodes=None)
    assert result.summary["executables"] == 2
    assert_close(models(result), momentum_sgd([x.matrix(0) for x in (star, ring, ring)] * 4))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "optimizer"),
    [
        (topology.random_matching(N, period=3), "dmsgd"),
        (topology.drop_links(topology.one_peer_exponential(N), 0.2, period=3, seed=1), "sgp"),
    ],
    ids=["random_matching", "drop_links"],
)
def test_topologies_with_too_many_rounds_compile_once_and_keep_their_results(graph, optimizer):
    fields = dict(topology=graph, optimizer=optimizer, allow_unstable=True, lift="simulate")
    once = fit(**fields, max_executables=2)
    each = fit(**fields, disable_passes="step_loop")
    assert [x.summary["execution"]["rounds"] for x in (once, each)] == ["data", "static"]
    assert (once.summary["executables"], each.summary["executables"]) == (1, 3)
    np.testing.assert_allclose(models(once), models(each), rtol=1e-13)
    assert once.summary["bytes_sent_per_node"] == pytest.approx(each.summary["bytes_sent_per_node"])


@pytest.mark.slow
@pytest.mark.parametrize("vmapped", [True, False])
def test_simulated_nodes_follow_rounds_with_weights_of_their_own(vmapped):
    graph = topology.from_matrices([pairs(0.5, (0, 3), (1, 2)), pairs(0.2, (2, 5), (0, 7), (4, 6))])
    graph = topology.Topology("repeating", N, (*graph.rounds, graph.rounds[1]))
    fields = dict(topology=graph, vmapped=vmapped, disable_passes="step_loop", allow_unstable=True)
    result = fit(**fields)
    assert_close(models(result), momentum_sgd(list(map(graph.matrix, range(12)))))


def pairs(weight, *nodes):
    """Returns a mixing matrix in which each pair of `nodes` gossips with a weight of its own."""
    W = np.eye(N)
    for k, (i, j) in enumerate(nodes, 1):
        W[np.ix_([i, j], [i, j])] += weight / k * np.array([[-1, 1], [1, -1]])
    return W


def test_a_networkx_graph_is_ordered_by_label_and_may_be_disconnected():
    graph = nx.Graph([(3, 1), (1, 0), (2, 2)])
    expected = np.array([[2, 1, 0, 0], [1, 1, 0, 1], [0, 0, 3, 0], [0, 1, 0, 2]]) / 3
    assert_close(changing.as_matrix(graph, 0).toarray(), expected)


def test_only_a_mesh_limits_the_number_of_graphs():
    graph = topology.from_matrices(list(map(random_graph, range(200))))
    assert run_of(topology=graph).program.executables == 1
    for given in (graph, random_graph):
        with pytest.raises(ConfigError, match=r"200 distinct .* set config.lift='simulate'"):
            run_of(topology=given, steps=200, lift="mesh")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "fields"),
    [
        (random_graph, {"weight_nodes": "equal", "vmapped": False}),
        (topology.with_mean(topology.exponential(N), 3), {"weight_nodes": "examples"}),
        (topology.ring(N), {"weight_nodes": "examples", "lift": "mesh"}),
    ],
    ids=["function", "with_mean", "mesh"],
)
def test_absent_nodes_keep_their_state_but_schedules_go_on(graph, fields):
    def rate(step):
        return RATE / (1.0 + step * np.float64(1))

    result = fit(topology=graph, participation=0.6, optimizer=optax.sgd(rate, MOMENTUM), **fields)
    present, matrix = presence(result), getattr(graph, "matrix", graph)
    assert set(present.sum(axis=1)) == {5}
    assert len(set(map(bytes, present))) > 6
    sizes = SIZES if fields["weight_nodes"] == "examples" else 1.0
    matrices, messages = zip(
        *(among(matrix(t), present[t] * sizes) for t in range(12)), strict=True
    )
    assert_close(models(result), momentum_sgd(matrices, present, rate))
    if graph is random_graph:
        assert_close(np.sum(matrices, axis=1), 1)
        assert_sent(result, sum(messages))
    elif "lift" in fields:
        assert_sent(result, sum(messages))


def test_fedavg_matches_a_server_and_its_clients():
    result = fit(
        optimizer=optax.sgd(RATE),
        topology="complete",
        local_steps=3,
        outer="fedavg",
        participation=0.4,
        weight_nodes="examples",
    )
    server = np.zeros(3)
    for sampled in presence(result)[::3]:
        clients = np.tile(server, (3, 1))
        for _ in range(3):
            clients -= RATE * CURVATURE[sampled] * (clients - TARGET[sampled])
        server = np.average(clients, axis=0, weights=SIZES[sampled])
    assert_close(models(result), np.tile(server, (N, 1)))
    assert_sent(result, 4 * 3 * 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        {"optimizer": "gradient_tracking", "algorithm": {"learning_rate": RATE, "weight_decay": 0}},
        {"optimizer": optax.adam(0.02, b1=0.5), "algorithm": "allreduce", "steps": 250},
    ],
    ids=["gossip", "allreduce"],
)
def test_weighting_by_examples_reaches_the_optimum_of_the_pooled_data(fields):
    fields = {"steps": 400, "log_every": 100, "topology": "exponential"} | fields
    weights = SIZES[:, None] * CURVATURE
    optimum = (weights * TARGET).sum(axis=0) / weights.sum()
    assert abs(optimum - np.average(TARGET, 0, CURVATURE[:, 0])).max() > 0.1
    np.testing.assert_allclose(fit(weight_nodes="examples", **fields).model, optimum, atol=1e-6)


@pytest.mark.slow
def test_compared_runs_get_their_own_absent_nodes():
    fields = _fields(participation=0.5, topology="ring", test=load(0))
    comparison = jaxdec.compare(np.zeros(3), loss, variants={"half": {}}, seeds=2, **fields)
    first, second = comparison.results["half"]
    assert (presence(first) != presence(second)).any()
    for result in (first, second):
        present, ring = presence(result), topology.ring(N).matrix(0)
        matrices, messages = zip(*(among(ring, 1.0 * each) for each in present), strict=True)
        assert_close(models(result), momentum_sgd(matrices, present))
        assert_sent(result, sum(messages))


_STATEFUL = functools.partial(next, map(random_graph, range(9)))
_FEDAVG = {"topology": "complete", "local_steps": 2, "outer": "fedavg", "participation": 0.5}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"topology": lambda t: np.eye(N + t // 5)}, r"topology\(5\) has the shape \(9, 9\)"),
        ({"topology": lambda t: np.eye(N) * (1 + t)}, r"row 0 of topology\(1\) sums to 2"),
        ({"topology": lambda t: np.eye(N)[[0] * N]}, r"column 0 of topology\(0\) sums to 8"),
        ({"topology": lambda t: np.eye(N) * np.nan}, r"topology\(0\) has the weight nan"),
        ({"topology": lambda t: "ring"}, r"topology\(0\) returned a str"),
        ({"topology": _STATEFUL}, "two different graphs; make it depend only on the step"),
        ({"topology": "function"}, "pass that function to fit"),
        ({"topology": random_graph, "optimizer": "exact_diffusion"}, "needs a static graph"),
        ({"participation": 0.0}, r"participation=0.0 must be a fraction"),
        ({"weight_nodes": "example"}, "weight_nodes='example' is unknown"),
        ({"participation": 0.5, "engine": "async"}, "or use engine='spmd'"),
        ({"participation": 0.5, "algorithm": "allreduce"}, "outer optimizer 'fedavg'"),
        ({"participation": 0.5, "optimizer": "slowmo"}, "'slowmo', which needs all nodes"),
        (_FEDAVG | {"delay": 1}, "delay=0 and fragments=1"),
        (_FEDAVG | {"outer": "sparseloco"}, "cannot be combined with 'sparseloco'"),
        (_FEDAVG | {"topology": "ring"}, "fedavg averages over all nodes"),
        (
            {
                "weight_nodes": "examples",
                "train": jaxdec.each_node(lambda i: iter([load(0)])),
                "batch_size": 16,
            },
            "but train is an iterator",
        ),
    ],
)
def test_mistakes_are_refused_before_a_workdir_is_made(fields, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        fit(**fields, workdir=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_a_matrix_is_checked_for_the_users_optimizer():
    links = nx.to_numpy_array(nx.star_graph(N - 1)) + np.eye(N)
    by_rows = links / links.sum(1, keepdims=True)
    for fields in ({}, {"local_steps": 2, "outer": optax.sgd(1.0)}):
        with pytest.raises(ConfigError, match=r"not doubly stochastic.*Metropolis"):
            run_of(topology=by_rows, **fields)
    with pytest.raises(ConfigError, match="not doubly stochastic"):
        fit(topology=by_rows, optimizer=lambda gossip: jaxdec.algorithms.dsgd(gossip, RATE))
    with pytest.raises(ConfigError, match="not connected"):
        fit(topology=np.kron(np.eye(N // 2), np.full((2, 2), 0.5)))
    decentlam = functools.partial(jaxdec.algorithms.decentlam, learning_rate=RATE)
    with pytest.raises(ConfigError, match=r"decentlam with momentum=0\.9 is unstable"):
        fit(topology="one_peer_exponential", optimizer=decentlam)
    fit(topology=by_rows, optimizer=decentlam, allow_unstable=True, steps=1)
    push_sum = functools.partial(jaxdec.algorithms.sgp, learning_rate=RATE)
    fit(topology=topology.column_stochastic(by_rows.T), optimizer=push_sum, steps=1)


SHIFT = np.roll(np.eye(N), 1, 0)
HOLLOW_RING = (SHIFT + SHIFT.T) / 2


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize(
    "matrices",
    [
        [HOLLOW_RING],
        [SHIFT],
        [SHIFT, HOLLOW_RING],
        [(SHIFT + SHIFT @ SHIFT) / 2],
        [np.float32((SHIFT + SHIFT.T + np.roll(SHIFT, 2, 0)) / 3)],
    ],
    ids=["even ring", "permutation", "two rounds", "aperiodic", "rounded"],
)
def test_matrices_are_refused_if_nodes_never_agree(matrices, is_lazy):
    matrices = [(W + np.eye(N)) / 2 if is_lazy else W for W in matrices]
    X = functools.reduce(lambda X, W: W @ X, matrices * 1000, TARGET)
    refused = pytest.raises(ConfigError, match="never reaches consensus")
    with refused if X.std(0).max() > 1e-3 else contextlib.nullcontext():
        run_of(topology=topology.from_matrices(matrices))


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("ad_psgd", "dmsgd with engine='async'"),
        ("AD-PSGD", "dmsgd with engine='async'"),
        ("dadam", "decentralized_adamw"),
        ("AccumAdamW", "accumulated_adamw"),
    ],
)
def test_a_papers_name_leads_to_its_algorithm(name, meant):
    with pytest.raises(ConfigError, match=f"did you mean {meant}"):
        fit(optimizer=name)
