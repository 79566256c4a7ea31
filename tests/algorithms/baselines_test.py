"""Push-sum, exact diffusion, momentum tracking, RelaySGD and DSGD-AC, on the graphs they need."""

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import algorithms, topology
from tests.references import algorithms as reference
from tests.support import execution_modes
from tests.support.combinations import covering

N = 7
A, B = reference.least_squares(N, rows=12, dim=6, noise=0.5, seed=0)
X0 = np.tile(np.random.default_rng(1).standard_normal(6), (N, 1))
DIRECTED = topology.random_directed(N, 0.3)
CASES = [
    ("sgp", DIRECTED),
    ("sgp", topology.with_mean(topology.drop_links(topology.exponential(N), 0.3, period=2), 3)),
    ("sgp", topology.equi_static(N)),
    ("exact_diffusion", topology.complete_bipartite(N)),
    ("momentum_tracking", topology.equi_dynamic(N, period=2)),
    ("relay_sgd", topology.binary_tree(N)),
    ("relay_sgd", topology.chain(N)),
    ("dsgd_ac", topology.ring(N)),
]


def rate(t):
    return 0.02 * t / (4.0 + t * t)  # It starts at zero and peaks at step 2.


@pytest.mark.parametrize(("name", "graph", "mode"), covering(CASES, execution_modes.LIFTS))
def test_equals_the_reference(name, graph, mode):
    fields = {"momentum": 0.8, "weight_decay": 0.05, "clip_norm": 30.0}
    if name == "dsgd_ac":
        fields |= {"consensus_power": 2.0, "consensus_start": 4, "consensus_floor": 0.1}
    jaxdec.analysis.check(name, graph)
    gradient = reference.least_squares_gradient(A, B)
    expected = reference.trajectory(name, graph.matrix, X0, gradient, rate, 20, **fields)
    with jax.enable_x64(True):
        tx = algorithms.by_name(
            name,
            jaxdec.Gossip(graph, allow_unstable=True),
            lambda t: rate(t.astype(float)),
            **fields,
        )
        found = execution_modes.run(tx, graph, mode, X0, (A, B), 20, "strict")
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-10)


def train(name, graph, learning_rate, x, steps):
    tx = algorithms.by_name(name, jaxdec.Gossip(graph), learning_rate, momentum=0.5)
    step = execution_modes.least_squares_step(tx)

    def node(x, data):
        return jax.lax.fori_loop(0, steps, lambda t, c: step(c, data, phase=t), (x, tx.init(x)))

    with jax.enable_x64(True):
        return jax.device_get(jax.vmap(node, axis_name="node")(x, (A, B)))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["exact_diffusion", "momentum_tracking", "relay_sgd", "dmsgd"])
def test_exact_methods_reach_the_optimum(name):
    x, _ = train(name, topology.binary_tree(N), 0.002, X0, 5000)
    assert (np.abs(x - reference.optimum(A, B)).max() < 1e-10) == (name != "dmsgd")


@pytest.mark.slow
@pytest.mark.parametrize("steps", [2, 300])
def test_push_sum_conserves_mass_and_finds_the_plain_mean(steps):
    start = A[:, 0]
    z, state = train("sgp", topology.drop_links(DIRECTED, 0.2, period=2), 0.0, start, steps)
    w = optax.tree.get(state, "push_weight")
    assert np.ptp(w) > 0.3
    np.testing.assert_allclose([w.sum(), *w @ z], [N, *start.sum(0)], rtol=0, atol=1e-12)
    assert (np.abs(z - start.mean(0)).max() < 1e-10) == (steps == 300)


@pytest.mark.parametrize(
    ("name", "graph", "message"),
    [
        ("relay_sgd", topology.ring(N), "needs a tree"),
        ("relay_sgd", topology.with_mean(topology.chain(N), 2), "needs a tree"),
        ("exact_diffusion", topology.exponential(N), "needs a symmetric graph"),
        ("momentum_tracking", DIRECTED, "use the algorithm sgp"),
        ("dsgd_ac", topology.lazy(DIRECTED), "use the algorithm sgp"),
        ("sgp", topology.column_stochastic([[1, 0.5], [0, 0.5]]), "not connected"),
        ("sgp", topology.from_matrices([[0.9, 0.1], [0.5, 0.5]]), "Metropolis weights"),
    ],
)
def test_unsuitable_graphs_are_rejected(name, graph, message):
    with pytest.raises(ValueError, match=message):
        jaxdec.analysis.check(name, graph)


@pytest.mark.parametrize(("name", "graph"), [CASES[0], CASES[5]])
def test_lossy_messages_are_rejected(name, graph):
    with pytest.raises(ValueError, match="wire_dtype='int8'"):
        algorithms.by_name(name, jaxdec.Gossip(graph, wire_dtype="int8"), 0.1)


@pytest.mark.slow
def test_check_algorithm_accepts_only_the_right_recursion():
    graph, check = topology.one_peer_exponential(4), jaxdec.testing.check_algorithm
    check(algorithms.dsgd, lambda X, G, W, rate, _: W @ (X - rate * G), graph)
    for mode in execution_modes.LIFTS:
        with pytest.raises(AssertionError, match=f"after step 1 .* {mode!r}"):
            check("dsgd", lambda X, G, W, rate, _: W.T @ (X - rate * G), graph, modes=[mode])
