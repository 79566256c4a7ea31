"""Gossip in int2 and int4, and the all-reduce in int4, as optax transforms."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from experiments.decentlam_bias import run as bias
from jaxdec import algorithms, topology
from jaxdec.algorithms import outer
from jaxdec.gossip import feedback
from tests.references import few_bits as reference
from tests.support import execution_modes, hlo
from tests.support.few_bits_inputs import PAIRS, noise

pytestmark = pytest.mark.oldest

SHAPE = 3, 100  # The second row of 256 is padded.


def gossip_on(graph, wire_dtype="int2"):
    return jaxdec.Gossip(graph, wire_dtype=wire_dtype)


def descend(tx, X, targets, steps, mode="simulate"):
    """Trains on ½‖x − target‖², and returns the models and the optimizer's state."""

    def step(x, state, target, *, phase):
        updates, state = tx.update(optax.tree.sub(x, target), state, x, phase=phase)
        return optax.apply_updates(x, updates), state

    n = len(jax.tree.leaves(X)[0])
    X, targets = execution_modes.placed((X, targets), mode, n)
    state, lifted = execution_modes.lift(tx.init, mode, n)(X), execution_modes.lift(step, mode, n)
    for t in range(steps):
        X, state = lifted(X, state, targets, phase=t)
    return jax.device_get((X, state))


def without_updates(tx, X, steps):
    """Returns the models after steps whose round comes from a traced count."""

    def run(x):
        def step(t, carry):
            updates, state = tx.update(optax.tree.zeros_like(x), *carry[::-1], phase=t)
            return optax.apply_updates(carry[0], updates), state

        return jax.lax.fori_loop(0, steps, step, (x, tx.init(x)))[0]

    return jax.device_get(jax.jit(jax.vmap(run, axis_name="node"))(X))


@pytest.mark.weekly("base_k(3, k=1)-int4-simulate-2", "complete(3)-int2-simulate-2")
@pytest.mark.parametrize(
    ("graph", "wire_dtype", "mode", "references"),
    [
        (PAIRS, "int2", "mesh", 2),
        (topology.ring(5), "int4", "simulate", 2),
        (topology.star(4), "int2", "mesh", 3),  # Its nodes differ in their neighbours' slots.
        pytest.param(topology.base_k(3), "int4", "simulate", 2, marks=pytest.mark.slow),
        pytest.param(topology.complete(3), "int2", "simulate", 2, marks=pytest.mark.slow),
    ],
    ids=lambda x: getattr(x, "name", x),
)
@pytest.mark.gpu("ring*", "complete*")
@pytest.mark.gpu("one_peer*", cards=4)
def test_gossip_follows_numpy(graph, wire_dtype, mode, references):
    X, targets = noise(graph.n, *SHAPE), noise(graph.n, *SHAPE, seed=1)
    tx = algorithms.decentralize(optax.sgd(0.25), gossip_on(graph, wire_dtype))
    found, state = descend(tx, X, targets, 4, mode)
    reference.assert_close(found, reference.descent(X, targets, 4, wire_dtype, graph.matrix))
    assert [(r.shape, r.dtype) for r in state.link_references] == [
        (X.shape, "bfloat16")
    ] * references


@pytest.mark.weekly("3-simulate")
@pytest.mark.parametrize(("n", "mode"), [(4, "mesh"), (3, "simulate")])
@pytest.mark.gpu("3-simulate")
@pytest.mark.gpu("4-mesh", cards=4)
def test_the_all_reduce_follows_numpy_and_keeps_the_nodes_equal(n, mode, monkeypatch):
    monkeypatch.setattr(feedback, "_BUCKET", 500)
    X = [noise(*shape)[None].repeat(n, 0) for shape in ((3, 5, 100), (), (0,), (2,))]
    targets = [noise(*x.shape, seed=1) for x in X]
    targets[0][..., 5] *= 30
    tx = algorithms.allreduce(gossip_on(topology.complete(n), "int4"), 0.25, momentum=0.0)
    found, _ = descend(tx, X, targets, 3, mode)
    assert all((x == x[0]).all() for x in found)
    for i in 0, 1, 3:
        reference.assert_close(found[i], reference.descent(X[i], targets[i], 3, "int4"))


def test_the_all_reduce_weighs_nodes_and_its_errors_do_not_add_up():
    tx, G = algorithms.mean_gradients(gossip_on(PAIRS, "int4")), noise(4, *SHAPE)
    weights = np.int32([0, 1, 2, 5])

    def total(g, weight):
        def step(state, _):
            return tx.update(g, state, weight=weight)[::-1]

        return jax.lax.scan(step, tx.init(g), length=100)[1].sum(0)

    found = jax.vmap(total, axis_name="node")(G, weights)
    np.testing.assert_allclose(found[0], 100 * np.average(G, 0, weights), atol=0.7)


@jax.jit
def all_reduced(G):
    """Returns the means of gradients with the shape [nodes, steps, ...]."""
    tx = algorithms.mean_gradients(gossip_on(topology.complete(len(G)), "int4"))

    def run(own):
        return jax.lax.scan(lambda state, g: tx.update(g, state)[::-1], tx.init(own[0]), own)[1]

    return jax.vmap(run, axis_name="node")(G)[0]


@pytest.mark.parametrize("steps", [[0], [3], [2, 3]], ids=["first", "later", "twice"])
def test_a_spike_does_not_return_in_later_means(steps):
    G = noise(4, 6, 16, 256)
    G[1, steps] *= 1e6
    assert abs(all_reduced(G) - G.mean(0))[steps[-1] + 1 :].max() < 3


@pytest.mark.parametrize("factor", [0, 300])
@pytest.mark.parametrize(
    ("shape", "channel"),
    [((16, 256), np.s_[..., 7]), ((16, 256), np.s_[..., 7, :]), ((64, 8), np.s_[..., 7, :])],
    ids=["column", "row", "narrow row"],
)
def test_a_dead_or_huge_channel_leaves_the_others_precise(shape, channel, factor):
    G = noise(4, 6, *shape)
    G[channel] *= factor
    errors = np.array(all_reduced(G)) - G.mean(0)
    errors[channel] = 0
    assert errors.std() < 0.2  # The means themselves have 0.5.


def test_the_all_reduce_of_a_narrow_array_follows_numpy():
    G = noise(4, 1, 2, 48, 4) * np.exp(noise(1, 1, 2, 48, 1, seed=1))
    expected, _ = reference.all_reduce(G[:, 0], np.zeros_like(G[:, 0]))
    reference.assert_close(all_reduced(G)[0], expected)


def test_columns_that_are_rarely_used_stay_precise_on_many_nodes():
    G = noise(16, 12, 32, 256) * (noise(16, 12, 1, 256, seed=1) > 1.6)
    assert (all_reduced(G) - G.mean(0)).std() < 0.5 * G.mean(0).std()


def test_the_all_reduce_sends_the_counted_bytes():
    gossip, X = gossip_on(PAIRS, "int4"), [noise(4, 64, 256), noise(4, 0, 3)]
    tx = algorithms.mean_gradients(gossip)
    update = execution_modes.lift(lambda x: tx.update(x, tx.init(x))[0][0], "mesh", 4)
    counted = algorithms.bytes_sent("allreduce", gossip, [x[0] for x in X], 0)
    assert hlo.collectives(update.lower(X).compile().as_text()) == {"all-to-all": counted * 4 / 3}
    assert counted < 1.05 * 6 * 16 * 130


@pytest.mark.slow
@pytest.mark.weekly("int4")
@pytest.mark.parametrize("wire_dtype", ["int2", "int4"])
def test_gossip_keeps_the_mean_and_its_spread_shrinks(wire_dtype):
    """Frozen arrays and infinite masks stay as they are."""
    X = {"w": 0.02 * noise(*SHAPE) + 0.01 * noise(4, *SHAPE, seed=1), "empty": noise(4, 0)}
    X |= {"frozen": noise(1, 9).repeat(4, 0), "mask": np.float32([[0, -np.inf]] * 4)}
    found = without_updates(algorithms.dsgd(gossip_on(PAIRS, wire_dtype), 0.0), X, 30)
    np.testing.assert_allclose(found["w"].mean(0), X["w"].mean(0), atol=1e-7)
    assert found["w"].std(0).mean() < X["w"].std(0).mean() / 100
    for name in "frozen", "mask":
        np.testing.assert_array_equal(found[name], X[name])


def test_a_periodic_global_average_is_exact_and_needs_no_references():
    tx = algorithms.dsgd(gossip_on(topology.with_mean(topology.ring(5), 2)), 0.0)
    found, state = descend(tx, X := noise(5, 8), X, 2)
    np.testing.assert_allclose(found, X.mean(0)[None].repeat(5, 0), atol=1e-6)
    assert len(state.link_references) == 2


def test_nodes_that_start_apart_share_their_references_under_any_vmap():
    tx, X = algorithms.dsgd(gossip_on(PAIRS), 0.1), noise(4, 8)
    for r in jax.vmap(tx.init)(X).link_references:
        np.testing.assert_array_equal(np.float32(r), [reference.bfloat16(X.mean(0))] * 4)


@pytest.mark.slow
@pytest.mark.weekly(
    "accumulated_adamw", "awc_dmsgd", "dsgd", "muon", "decentralized_adamw", "dmsgd", "muon_adamw"
)
@pytest.mark.parametrize("name", algorithms.having(has_references=True))
def test_an_algorithm_stays_near_its_exact_version_and_sends_the_counted_bytes(name):
    """Rounding whole models, whose entries are near 100, would cause errors of several units."""
    graph, wire_dtype = topology.complete(2), "int4" if name == "decentlam" else "int2"
    X, targets = np.full((2, *SHAPE), 100, "f"), 100 + noise(2, *SHAPE)
    exact, tx = (algorithms.by_name(name, gossip_on(graph, x), 0.05) for x in (None, wire_dtype))
    (expected, _), (found, state) = (descend(each, X, targets, 5) for each in (exact, tx))
    assert 0 < abs(found - expected).mean() < 0.3 * abs(expected - X).mean()
    update = execution_modes.lift(lambda x, state: tx.update(x, state, x, phase=0), "mesh", 2)
    sent = hlo.collectives(update.lower(X, state).compile().as_text())
    counted = algorithms.bytes_sent(name, gossip_on(graph, wire_dtype), X[0], 0)
    assert sent == {"collective-permute": counted}
    assert counted == 2 * {"int2": 68, "int4": 130}[wire_dtype]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["awc", "atc", "all-reduce"])
def test_a_skipped_overflow_spoils_no_reference_and_no_error(method):
    gossip, inner = gossip_on(PAIRS, "int4"), optax.apply_if_finite(optax.sgd(0.1), 5)
    tx = optax.chain(algorithms.mean_gradients(gossip), inner)
    tx = tx if method == "all-reduce" else algorithms.decentralize(inner, gossip, method)
    update = jax.jit(jax.vmap(lambda *x: tx.update(*x, phase=0), axis_name="node"))
    X, G = np.zeros((4, 2000), "f"), noise(4, 2000)
    updates, before = update(G.copy(), jax.vmap(tx.init)(X), X)
    G[1], G[1, 7], G[2, 1500] = 1e30, np.nan, np.inf
    skipped, after = update(G, before, X + updates)
    if method == "all-reduce":
        assert not skipped.any()
        np.testing.assert_array_equal(after[0].gradient_errors, before[0].gradient_errors)
    else:
        moved = after.link_references[0]
        assert jnp.isfinite(skipped).all()
        assert 0 < abs(moved).max() < 1
        np.testing.assert_array_equal(moved[::2], moved[1::2])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "momentum", "nesterov"),
    [(PAIRS, 0.95, False), (PAIRS, 0.9, True), (topology.ring(8), 0.95, False)],
    ids=["pairs", "nesterov", "ring"],
)
def test_decentlam_s_spread_shrinks_at_the_largest_momentum_of_int4(graph, momentum, nesterov):
    X = 0.02 * noise(256) + 0.01 * noise(graph.n, 256, seed=1)
    tx = algorithms.decentlam(gossip_on(graph, "int4"), 0.0, momentum, nesterov)
    assert without_updates(tx, X, 1000).std(0).mean() < X.std(0).mean() / 100


@pytest.mark.slow
def test_decentlam_keeps_its_advantage_over_dmsgd_in_int4():
    with jax.enable_x64(True):
        found = {x: bias.rounded_error(x, "ring", 0.9, steps=3000) for x in ("decentlam", "dmsgd")}
    assert found["decentlam"] < found["dmsgd"] / 3


def test_outer_optimizers_keep_their_state():
    for make in outer.nesterov, outer.local_sgd:
        states = (make(gossip_on(topology.exponential(4), x)).init(1.0) for x in (None, "int2"))
        assert len({*map(jax.tree.structure, states)}) == 1


def _update(tx):
    return jax.vmap(lambda x: tx.update(x, tx.init(x), x, phase=0), axis_name="node")(jnp.ones(4))


_HOSTS = topology.hierarchical(topology.complete(2), 2)
_EIGHT = topology.one_peer_exponential(8, symmetric=True)
REFUSED = {
    "undirected graph": lambda: algorithms.dsgd(gossip_on(topology.one_peer_exponential(4)), 1),
    "hierarchical": lambda: algorithms.dsgd(jaxdec.Gossip(_HOSTS, "node", "int2", "local"), 1),
    "use 'int4'": lambda: algorithms.decentlam(gossip_on(PAIRS), 1),
    "up to 0.95": lambda: algorithms.decentlam(gossip_on(PAIRS, "int4"), 1, 0.97),
    "up to 0.9,": lambda: algorithms.decentlam(gossip_on(PAIRS, "int4"), 1, 0.95, nesterov=True),
    "is unstable": lambda: algorithms.decentlam(gossip_on(_EIGHT, "int4"), 1, 0.9),
    "second copy": lambda: _update(
        algorithms.decentralize(optax.contrib.schedule_free_sgd(0.1), gossip_on(PAIRS))
    ),
    "move it inside": lambda: _update(
        optax.apply_if_finite(algorithms.dsgd(gossip_on(PAIRS), 1), 5)
    ),
}


@pytest.mark.parametrize("message", REFUSED)
def test_what_would_break_the_references_is_refused(message):
    with pytest.raises(ValueError, match=message):
        REFUSED[message]()
