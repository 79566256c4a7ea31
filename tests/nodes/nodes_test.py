"""Compares `jaxdec.Nodes` with a trainer's own step on each node, followed by W @ X in NumPy."""

import contextlib

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from hypothesis import given, seed, settings
from hypothesis import strategies as st
from jax import NamedSharding, P
from jax.sharding import AxisType, Mesh

import jaxdec
from jaxdec import algorithms, topology
from jaxdec.xla.calls import dispatch
from tests.references import algorithms as reference
from tests.references import few_bits as few_bits_reference
from tests.support import execution_modes, hlo, seeds
from tests.support.own_loops import (
    BATCHES,
    CHANGING,
    PAIRS,
    RING,
    ROWS,
    descent,
    equinox,
    floats,
    linen,
    make,
    nnx_objects,
    put,
    same,
    start,
)

pytestmark = pytest.mark.oldest


def scanned_tensor_parallel(nodes):
    def loss_fn(layers, x):
        return jax.lax.scan(lambda x, w: (jnp.tanh(x @ w), None), x, layers)[0].mean()

    def train_step(layers, x):
        loss, grads = jax.value_and_grad(loss_fn)(layers, x)
        return layers - grads, loss

    return train_step, put(nodes, BATCHES[:, :4], None, None, "data"), same


def former_pmap(nodes):
    @jax.shard_map(mesh=nodes.mesh, in_specs=(P(), P("data")), out_specs=P())
    def train_step(w, x):
        loss, grad = jax.lax.pmean(jax.value_and_grad(lambda w: jnp.cos(x @ w).mean())(w), "data")
        return w - grad, loss

    return train_step, put(nodes, ROWS), same


@pytest.mark.weekly("linen", "equinox")
@pytest.mark.slow
@pytest.mark.parametrize(
    "trainer", [linen, nnx_objects, equinox, scanned_tensor_parallel, former_pmap]
)
@pytest.mark.gpu("linen", "scanned_tensor_parallel", cards=8)
def test_a_trainer_takes_its_own_step_and_mixes(trainer):
    nodes = make()
    train_step, first, params = trainer(nodes)
    state, step = nodes.stack(first), nodes.jit(train_step, params)
    own, plain = [first] * 4, eqx.filter_jit(train_step)

    def mixed(new, row, models):
        deltas = {
            id(x): np.tensordot(row, np.stack(rows), 1)
            for x, *rows in zip(floats(params(new)), *models, strict=True)
        }
        return jax.tree.map(lambda x: x + deltas[id(x)] if id(x) in deltas else x, new)

    for t, batch in enumerate(BATCHES):
        state, losses = step(state, put(nodes, batch, ("node", "data")), phase=t)
        models, change = [floats(params(each)) for each in own], CHANGING.matrix(t) - np.eye(4)
        for i, found in enumerate(np.asarray(losses)):
            new, loss = plain(own[i], np.split(batch, 4)[i])
            np.testing.assert_allclose(found, loss, atol=1e-5)
            own[i] = mixed(new, change[i], models)
    for x, mean, *rows in zip(*map(floats, (state, nodes.mean(state), *own)), strict=True):
        np.testing.assert_allclose(x, rows, atol=1e-5)
        np.testing.assert_allclose(mean, np.mean(rows, 0), atol=1e-5)


@pytest.mark.slow
@seed(seeds.first_seed())
@settings(max_examples=12, deadline=None, database=None)
@given(
    graph=st.sampled_from([CHANGING, RING, topology.star(4), topology.with_mean(RING, 2)]),
    kind=st.sampled_from([AxisType.Auto, AxisType.Explicit]),
    layouts=st.lists(
        st.sampled_from([((), ()), ((3,), ()), ((2, 3), ("data",)), ((3, 4), (None, "data"))]),
        min_size=1,
        max_size=3,
    ),
    phases=st.lists(st.none() | st.integers(0, 9), min_size=2, max_size=4),
    beside=st.booleans(),
    sets_mesh=st.booleans(),
)
def test_any_layout_mixes_as_numpy_does(graph, kind, layouts, phases, beside, sets_mesh):
    nodes, rng = make(graph, kind), np.random.default_rng(0)
    X = [rng.standard_normal((4, *shape), np.float32) for shape, _ in layouts]
    state = [put(nodes, x, "node", *spec) for x, (_, spec) in zip(X, layouts, strict=True)]

    @jax.jit
    def train_step(state, batch):
        new = [x / 2 + batch.sum() for x in state]
        return new if beside else optax.apply_updates(new, nodes.gossip(state))

    step = nodes.jit(train_step, same if beside else None, batch_axes=1)
    with jax.set_mesh(nodes.mesh) if sets_mesh else contextlib.nullcontext():
        for phase in phases:
            state = step(state, ROWS, phase=phase)
            W = np.eye(4) if phase is None else graph.matrix(phase)
            X = [((np.tensordot(W, x, 1) - x / 2).T + ROWS.sum(0)).T for x in X]
        means, distance = nodes.mean(state), nodes.consensus_distance(state)
    for x, found, mean, (_, spec) in zip(X, state, means, layouts, strict=True):
        np.testing.assert_allclose(found, x, atol=1e-5)
        np.testing.assert_allclose(mean, x.mean(0), atol=1e-5)
        assert mean.sharding.is_equivalent_to(NamedSharding(nodes.mesh, P(*spec)), mean.ndim)
    np.testing.assert_allclose(distance, np.sqrt(sum(x.var(0).sum() for x in X)), rtol=1e-5)


@pytest.mark.parametrize("beside", [True, False])
def test_devices_that_hold_the_same_array_put_its_parts_together_in_order(beside):
    """Along two axes of a node, each device sends a quarter of the replicated array."""
    mesh = Mesh(np.reshape(jax.devices(), (2, 2, 2)), ("node", "data", "model"))
    nodes = jaxdec.Nodes(mesh, topology.complete(2))
    X = np.random.default_rng(0).standard_normal((3, 2, 6), np.float32)
    specs = (), ("data",), ("model",)
    state = [put(nodes, x, "node", *spec) for x, spec in zip(X, specs, strict=True)]
    mix = jax.jit(lambda s: optax.apply_updates(s, nodes.gossip(s)))
    step = nodes.jit(same, same) if beside else nodes.jit(mix)
    found = np.array(step(state, phase=0))
    np.testing.assert_allclose(found, topology.complete(2).matrix(0) @ X, atol=1e-6)


def test_a_step_donates_its_state_but_not_its_batch():
    nodes = make()
    state, batch = nodes.stack(np.ones(4, np.float32)), put(nodes, ROWS.ravel(), "node")
    nodes.jit(jnp.add, same)(state, batch, phase=0)
    assert state.is_deleted()
    assert not batch.is_deleted()


def test_a_step_names_a_state_that_it_cannot_take():
    nodes = make()
    step, state = nodes.jit(same, same), nodes.stack(np.ones(4, np.float32))
    step(state, phase=0)
    with pytest.raises(ValueError, match="has been deleted; use the result of that call"):
        step(state, phase=0)
    with pytest.raises(ValueError, match=r"shape \(8, 4\), without a leading axis of 4 nodes"):
        step(jax.device_put(np.ones((8, 4), np.float32), state.sharding), phase=0)


@pytest.mark.skipif(not dispatch.REPORTS_DELETED, reason="this JAX needs a check before each call")
def test_a_step_does_not_inspect_its_results_again(monkeypatch):
    nodes = make()
    own = nodes.jit(same, same)
    lifted = jaxdec.nodes.on_mesh(lambda x, *, phase: x, nodes.mesh)
    for step in own, lifted:
        state = step(step(nodes.stack([np.ones(4, np.float32)] * 3), phase=0), phase=0)
        with monkeypatch.context() as patch:
            patch.setattr(type(state[0]), "is_deleted", None)
            patch.setattr(jax.tree, "leaves_with_path", None)
            state = step(state, phase=0)
        np.testing.assert_array_equal(state, np.ones((3, 4, 4)))


METHODS = {k: v for k, v in execution_modes.ALGORITHMS.items() if "allreduce" not in k}


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_an_optimizer_on_the_gossip_of_nodes_follows_its_recursion(method):
    name, options = METHODS[method]
    graphs = {"slowmo": topology.with_mean(RING, 2), "dmsgd": CHANGING, "da_dmsgd": CHANGING}
    graph = graphs.get(name, RING)
    nodes = make(graph)
    tx = algorithms.by_name(name, nodes.gossip, 0.1, **options)
    state, step = start(nodes, tx, "data"), nodes.jit(descent(tx))
    for t in range(4):
        state = step(state, ROWS.ravel(), phase=t)
    options = options | ({"every": 2} if name == "slowmo" else {})
    expected = reference.trajectory(
        name, graph.matrix, np.ones((4, 4)), lambda X, _: X - ROWS, lambda _: 0.1, 4, **options
    )
    np.testing.assert_allclose(state[0], expected[-1], atol=1e-5)


@pytest.mark.weekly("AxisType.Auto-False", "AxisType.Explicit-True")
@pytest.mark.slow
@pytest.mark.parametrize("in_shard_map", [False, True])
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
def test_multi_steps_gossip_once_per_update(kind, in_shard_map):
    nodes = make(kind=kind)
    tx = optax.MultiSteps(algorithms.dsgd(nodes.gossip, 0.5), 2)
    train_step = descent(tx)
    if in_shard_map:
        train_step = jax.shard_map(
            train_step, mesh=nodes.mesh, in_specs=P(), out_specs=P(), check_vma=False
        )
    state, step, X = start(nodes, tx), nodes.jit(train_step), np.ones((4, 4))
    for t in range(2):
        state = step(state, 0 * ROWS.ravel(), phase=None)
        state = step(state, 2 * ROWS.ravel(), phase=t)
        X = CHANGING.matrix(t) @ (X + ROWS) / 2
    np.testing.assert_allclose(state[0], X, atol=1e-6)
    assert "permute" not in step.lower(state, ROWS.ravel(), phase=None).as_text()


def test_a_skipped_update_neither_spreads_nor_changes_the_round():
    nodes = make()
    tx = optax.apply_if_finite(algorithms.decentlam(nodes.gossip, 0.5, momentum=0.0), 5)
    state, step, X = start(nodes, tx), nodes.jit(descent(tx)), np.ones((4, 4))
    for t in range(3):
        skips = np.arange(4)[:, None] == (1 if t == 0 else -1)
        state = step(state, np.where(skips, np.inf, ROWS).ravel(), phase=t)
        X = np.where(skips, X, CHANGING.matrix(t) @ np.where(skips, X, (X + ROWS) / 2))
    np.testing.assert_allclose(state[0], X, atol=1e-6)


@pytest.mark.parametrize("beside", [True, False])
@pytest.mark.parametrize(
    ("wire_dtype", "size", "error"),
    [(None, 4, 1e-6), ("bfloat16", 2, 0.02), ("int8", 65 / 64, 0.04)],
)
def test_a_node_sends_one_model_in_its_wire_format(beside, wire_dtype, size, error):
    nodes = make(wire_dtype=wire_dtype)
    X = np.random.default_rng(0).standard_normal((2, 4, 512), np.float32)
    state = [put(nodes, X[0], "node"), put(nodes, X[1], "node", "data")]
    mix = jax.jit(lambda s: optax.apply_updates(s, nodes.gossip(s)))
    step = nodes.jit(same, same) if beside else nodes.jit(mix)
    sent = hlo.collectives(step.lower(state, phase=1).compile().as_text())
    assert sent == {"collective-permute": 512 * size, "all-gather": 256 * 4}
    found = np.array(step(state, phase=1))
    np.testing.assert_allclose(found, CHANGING.matrix(1) @ X, atol=error)
    np.testing.assert_allclose(found.mean(1), X.mean(1), atol=1e-6)


@pytest.mark.slow
def test_each_round_is_compiled_once_and_rounds_with_a_new_key(caplog):
    nodes = make(wire_dtype="int8")
    step = nodes.jit(same, same)

    def mixed(phase):
        x = step(put(nodes, BATCHES.reshape(4, -1), "node"), phase=phase)
        nodes.mean(x), nodes.consensus_distance(x)
        return np.asarray(step(x, phase=phase + 1))

    first = mixed(0)
    with jax.log_compiles():
        assert (mixed(2) != first).any()
    assert "Compiling" not in caplog.text


@pytest.mark.weekly("key-AxisType.Explicit", "PRNGKey-AxisType.Auto")
@pytest.mark.slow
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
@pytest.mark.parametrize("key", [jax.random.key, jax.random.PRNGKey])
def test_nodes_get_their_own_keys_and_share_other_arguments(kind, key):
    def train_step(state, key, scale, table):
        return state, jax.random.uniform(state[1]), jax.random.uniform(key), scale * table

    nodes = make(kind=kind)
    state = nodes.stack((np.array([1, -np.inf], np.float32), key(0), 7, np.zeros(0)))
    step = nodes.jit(train_step, same, batch_axes=(0, 0, None))
    state, *draws, shared = step(state, key(1), 2.0, np.ones(3), phase=0)
    assert len(np.unique(draws)) == 8
    np.testing.assert_array_equal(shared, np.full((4, 3), 2))
    mask, _, count, _ = nodes.mean(state)
    assert (mask.tolist(), int(count), count.dtype) == ([1, -np.inf], 7, np.int32)
    assert nodes.mean(put(nodes, np.int32([0, 0, 0, 1]), "node")) == 0.25


REFUSED = {
    "allreduce": lambda g: algorithms.allreduce(g, 0.1),
    "choco": lambda g: algorithms.choco(g, 0.1, 0.5),
    "deep_squeeze": lambda g: algorithms.deep_squeeze(g, 0.1, 0.5),
    "relay_sgd": lambda g: algorithms.relay_sgd(g, 0.1),
    "local_steps": lambda g: algorithms.local_steps(optax.sgd(1), algorithms.dsgd(g, 1), 2),
    "every=2": lambda g: optax.stateless(lambda x, _: g(x, 0, every=2)),
    "phase=1": lambda g: optax.stateless(lambda x, _: g(x, 1)),
    "neighbours": lambda g: optax.stateless(lambda x, _: g.neighbours(x, 0)),
    "vmap": lambda g: optax.stateless(lambda x, _: jax.vmap(g)(x[:3])),
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_needs_more_than_plain_gossip_is_refused_by_name(name):
    def lower(nodes):
        tx = REFUSED[name](nodes.gossip)
        nodes.jit(descent(tx)).lower(start(nodes, tx), ROWS.ravel(), phase=0)

    with pytest.raises(ValueError, match=f"Nodes cannot run .*{name}"):
        lower(make())


MISTAKES = {
    "give the mesh an axis": lambda n, x: jaxdec.Nodes(n.mesh, topology.ring(8)),
    "would never communicate": lambda n, x: n.jit(same)(x, phase=0),
    "gossips too": lambda n, x: n.jit(n.gossip, same)(x, phase=0),
    "outside a step": lambda n, x: n.gossip(x),
    "computed arrays": lambda n, x: n.jit(same, jnp.sin)(x, phase=0),
    "no floating-point": lambda n, x: n.jit(same, lambda _: {})(x, phase=0),
    "does not return a state": lambda n, x: n.jit(lambda s: s[0], same)([x], phase=0),
    "without a leading axis": lambda n, x: n.jit(same, same)(np.ones(3), phase=0),
    "cannot be divided": lambda n, x: n.jit(jnp.add, same)(x, np.ones(6), phase=0),
    "pass a Python int": lambda n, x: n.jit(same, same)(x, phase=x),
    "would be untied": lambda n, x: n.stack([nnx.Param(x)] * 2),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_is_explained(message):
    nodes = make()
    with pytest.raises((TypeError, ValueError), match=message):
        MISTAKES[message](nodes, nodes.stack(1.0))


def test_a_lost_change_to_an_nnx_argument_is_refused():
    nodes = make()
    step = nodes.jit(lambda x, rngs: x + rngs.normal(), same)
    with pytest.raises(ValueError, match="the change would be lost"):
        step.lower(nodes.stack(1.0), nnx.Rngs(0), phase=0)


def in_few_bits(nodes):
    if nodes.gossip.wire_dtype == "int2":
        return algorithms.decentralize(optax.sgd(0.25), nodes.gossip)
    return optax.chain(algorithms.mean_gradients(nodes.gossip), optax.sgd(0.25))


@pytest.mark.weekly("int2-replicated", "int2-shard_map", "int4-explicit")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "spec", "in_shard_map"),
    [(AxisType.Auto, (), False), (AxisType.Explicit, ("data",), False), (AxisType.Auto, (), True)],
    ids=["replicated", "explicit", "shard_map"],
)
@pytest.mark.parametrize("wire_dtype", ["int2", "int4"])
@pytest.mark.gpu("*-replicated", cards=8)
def test_gossip_and_all_reduce_in_few_bits_follow_numpy(wire_dtype, kind, spec, in_shard_map):
    nodes = make(PAIRS, kind, wire_dtype=wire_dtype)
    tx, targets = in_few_bits(nodes), np.random.default_rng(0).standard_normal((4, 2048), "f")
    train_step = descent(tx)
    if in_shard_map:
        train_step = jax.shard_map(
            train_step, mesh=nodes.mesh, in_specs=P(), out_specs=P(), check_vma=False
        )
    x = put(nodes, np.ones(2048, np.float32), *spec)
    state, step = nodes.stack((x, tx.init(x))), nodes.jit(train_step)
    batch = put(nodes, targets.ravel(), ("node", *spec))
    for t in range(3):
        state = step(state, batch, phase=t)
    matrix = PAIRS.matrix if wire_dtype == "int2" else None
    shards = (np.split(x, 2 if spec else 1, axis=1) for x in (np.asarray(state[0]), targets))
    for found, own in zip(*shards, strict=True):
        expected = few_bits_reference.descent(np.ones(own.shape), own, 3, wire_dtype, matrix)
        few_bits_reference.assert_close(found, expected)
    sent = hlo.collectives(step.lower(state, batch, phase=0).compile().as_text())
    rows = 8 if in_shard_map else 4  # Otherwise, each of the two devices sends half.
    assert sent.get("collective-permute", 0) == rows * 68 * (wire_dtype == "int2")
    assert sent.get("all-to-all", 0) == 2 * (rows * 130 + 4) * (wire_dtype == "int4")
    assert "channel_id" not in step.lower(state, batch, phase=None).as_text()


@pytest.mark.parametrize(("wire_dtype", "around"), [("int2", "gossip"), ("int4", "an all-reduce")])
def test_few_bits_need_their_state_on_every_node(wire_dtype, around):
    nodes = make(PAIRS, wire_dtype=wire_dtype)
    tx = optax.apply_if_finite(in_few_bits(nodes), 5)
    with pytest.raises(ValueError, match=f"apply_if_finite around {around}"):
        nodes.jit(descent(tx)).lower(start(nodes, tx), ROWS.ravel(), phase=0)


@pytest.mark.slow
def test_the_momentum_of_gossip_rests_in_steps_that_send_nothing():
    nodes = make(PAIRS, AxisType.Auto)
    tx = algorithms.decentralize(optax.sgd(0.25), nodes.gossip, gossip_momentum=0.95)
    targets = np.random.default_rng(0).standard_normal((4, 16), "f")
    x = put(nodes, np.ones(16, np.float32))
    state, step = nodes.stack((x, tx.init(x))), nodes.jit(descent(tx))
    X, c = np.ones((4, 16)), 0
    for phase in (None, 0, None, 1, None, 2):
        state = step(state, put(nodes, targets.ravel(), "node"), phase=phase)
        update = 0.25 * (targets - X)
        if phase is not None:
            delta = PAIRS.matrix(phase) @ X - X
            X, c = X + delta + 0.95 * c, 0.95 * c + 0.2 * delta
        X = X + update
    np.testing.assert_allclose(state[0], X, atol=3e-3)
