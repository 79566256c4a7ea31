"""Tests what protects a hand-written loop that skips updates, or whose algorithm is unstable."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jaxdec import Gossip, algorithms, topology
from jaxdec.algorithms import outer
from tests.support import execution_modes, hlo, own_loops

CHANGING, RING = topology.one_peer_exponential(4), topology.ring(4)
START = np.random.default_rng(0).standard_normal((4, 2, 2), np.float32)
GRAPHS = {"relay_sgd": topology.chain(4), "slowmo": topology.with_mean(RING, 2)}


def optimizer(name):
    if name == "schedule_free":
        return algorithms.decentralize(optax.contrib.schedule_free_sgd(0.1), Gossip(RING), "atc")
    if name in outer.NAMES:
        gossip = Gossip(topology.complete(4), wire_dtype="bfloat16" if name == "diloco" else None)
        return algorithms.local_steps(optax.sgd(0.1), outer.NAMES[name](gossip), 1)
    options = dict(consensus_rate=0.5) if algorithms.TABLE[name].compresses else {}
    return algorithms.by_name(name, Gossip(GRAPHS.get(name, RING)), 0.1, **options)


@pytest.mark.slow
@pytest.mark.weekly("*_dmsgd", "dsgd*", "fedavg", "local_sgd", "muon", "deep_squeeze")
@pytest.mark.parametrize(
    "name", [*sorted(algorithms.NAMES.keys() - {"allreduce"}), *outer.NAMES, "schedule_free"]
)
def test_an_overflow_shows_on_its_own_node_only(name):
    tx, grads = optimizer(name), np.ones_like(START)
    grads[1, 0] = np.inf, np.nan
    update = jax.vmap(lambda g, x: tx.update(g, tx.init(x), x, phase=0), axis_name="node")
    updates, state = jax.jit(update)(grads, START)
    assert np.isfinite(updates).all((1, 2)).tolist() == [True, False, True, True]
    assert all(np.isfinite(x)[[0, 2, 3]].all() for x in jax.tree.leaves(state))


COUNTED = {
    "adam": lambda g: algorithms.decentralize(optax.adam(0.0), g),
    "decentlam": lambda g: algorithms.decentlam(g, 0.0, momentum=0.0),
    "MultiSteps": lambda g: optax.MultiSteps(algorithms.dsgd(g, 0.0), 1),
    "local_steps": lambda g: algorithms.local_steps(optax.sgd(0.0), outer.local_sgd(g), 1),
}


@pytest.mark.parametrize("name", COUNTED)
def test_a_node_whose_count_lags_runs_the_round_of_the_others(name):
    tx = COUNTED[name](Gossip(CHANGING))

    def node_step(state, skips):
        updates, opt_state = tx.update(jnp.zeros_like(state[0]), state[1], state[0])
        return optax.tree.where(skips, state, (state[0] + updates, opt_state))

    state = execution_modes.placed((START, jax.vmap(tx.init)(START)), "mesh", 4)
    with pytest.warns(UserWarning, match=r"cannot overlap .* jaxdec\.Nodes"):
        step = execution_modes.lift(node_step, "mesh", 4).lower(state, np.zeros(4, bool)).compile()
    assert hlo.collectives(step.as_text())["all-reduce"] == 4
    X = START.reshape(4, -1)
    for t in range(2):
        skips = np.arange(4) == (1 if t == 0 else -1)
        state, X = step(state, skips), np.where(skips[:, None], X, CHANGING.matrix(t) @ X)
    np.testing.assert_allclose(np.reshape(state[0], X.shape), X, atol=1e-6)


@pytest.mark.parametrize("name", ["decentlam", "d2_dmsgd", "exact_diffusion", "noloco", "gasloc"])
def test_an_unstable_combination_is_refused(name):
    make, directed = (algorithms.NAMES | outer.NAMES)[name], topology.exponential(32)
    with pytest.raises(ValueError, match=f"{name} with momentum=0.9 is unstable.*allow_unstable"):
        make(Gossip(directed), 0.7, momentum=0.9)
    make(Gossip(directed, allow_unstable=True), 0.7, momentum=0.9)
    make(Gossip(directed, safeguards=False), 0.7, momentum=0.9)
    for stable in (topology.lazy(RING), topology.isolated(4)):
        make(Gossip(stable), 0.7, momentum=0.9)


MATRICES = {
    "not connected": np.kron(np.eye(2), np.full((2, 2), 0.5)),
    "not doubly stochastic": (np.eye(4) + np.eye(4)[[0, 0, 0, 0]]) / 2,
    "never reaches consensus": np.roll(np.eye(4), 1, 0),
}


@pytest.mark.parametrize("problem", MATRICES)
def test_a_graph_that_misses_the_mean_is_refused(problem):
    graph = topology.from_matrices(MATRICES[problem])
    for make in (
        lambda **allow: algorithms.decentralize(optax.sgd(0.1), Gossip(graph, **allow)),
        lambda **allow: algorithms.push_sum(optax.sgd(0.1), Gossip(graph, **allow)),
        lambda **allow: algorithms.gradient_tracking(Gossip(graph, **allow), 0.1),
        lambda **allow: own_loops.make(graph, **allow).jit(own_loops.same, own_loops.same),
    ):
        with pytest.raises(ValueError, match=f"{problem}.*allow_unstable=True"):
            make()
        make(allow_unstable=True)
