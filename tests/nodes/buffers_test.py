"""Tests the references and the momentum that a step of `jaxdec.Nodes` keeps beside the state."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st
from jax.sharding import AxisType

from jaxdec import algorithms, topology
from jaxdec.gossip import stale
from tests.references import few_bits as few_bits_reference
from tests.support import hlo, own_loops, seeds
from tests.support.own_loops import PAIRS, descent, floats, make, put, same

pytestmark = pytest.mark.oldest

SIZE = 1024


def noise(*key):
    return np.random.default_rng(key).standard_normal((4, SIZE), np.float32)


def train_step(x, target):
    return x - 0.05 * (x - target)


@functools.cache
def compiled(wire_dtype="int2", beta=0.95, kind=AxisType.Auto):
    return make(PAIRS, kind, wire_dtype=wire_dtype).jit(train_step, same, gossip_momentum=beta)


def advance(step, X, targets, phase):
    """Takes a step on NumPy arrays."""
    state = put(step.nodes, X, "node", "data")
    return np.array(step(state, put(step.nodes, targets.ravel(), ("node", "data")), phase=phase))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wire_dtype", "beta", "kind"),
    [
        ("int2", 0.95, AxisType.Auto),
        ("int4", None, AxisType.Explicit),
        (None, 0.5, AxisType.Explicit),
    ],
)
def test_each_exchange_follows_numpy_and_keeps_the_mean(wire_dtype, beta, kind):
    step, X, c = compiled(wire_dtype, beta, kind), noise(0), 0
    step.reset()
    links = few_bits_reference.Links(X, wire_dtype)
    for t in range(4):
        W, alone = PAIRS.matrix(t), train_step(X, noise(1, t))
        delta = links.change(X, W) if wire_dtype else W @ X - X
        X, kept = advance(step, X, noise(1, t), t), (beta or 0) * c
        few_bits_reference.assert_close(X, alone + delta + kept)
        np.testing.assert_allclose(X.mean(0), alone.mean(0), atol=3e-3 if beta else 1e-6)
        if beta:
            c = np.float64(step.buffers["velocity"][0])
            np.testing.assert_allclose(c, kept + 0.2 * delta, rtol=0.01, atol=0.01)
    assert {x.sharding.spec for x in jax.tree.leaves(step.buffers)} == {jax.P("node", "data")}
    assert {program._cache_size() for program in step._programs.values()} == {1}


def spreads(step, events):
    """Takes three steps after each event, and returns the spread after every step."""
    X = before = noise(0)[[0] * 4]
    found = []
    step.reset()
    for t in range(3 * len(events)):
        event = events[t // 3] if t % 3 == 0 else None
        if event == "microbatch":
            X = advance(step, X, noise(2, t), None)
        elif event == "rollback":
            X[t % 4] = before[t % 4]
        elif event == "overflow":  # The trainer notices it a step late, and returns to X.
            advance(step, X * np.float32([[1], [np.nan], [1], [1]]), noise(2, t), t)
        elif event == "resume":
            step.buffers = None
        elif event == "load":
            X = noise(3, t)[[0] * 4]
        before, X = X, advance(step, X, noise(1, t), t)
        found.append(np.linalg.norm(X - X.mean(0)))
        for phase, [held] in enumerate(jax.device_get(step.buffers.get("references", []))):
            assert held.tobytes() == held[np.arange(4) ^ 2**phase].tobytes()
    return np.array(found)


@pytest.mark.slow
@seed(seeds.first_seed())
@settings(max_examples=12, deadline=None, database=None)
@given(
    st.lists(
        st.sampled_from(["step", "microbatch", "rollback", "overflow", "resume", "load"]),
        min_size=6,
        max_size=12,
    )
)
def test_links_stay_equal_and_nodes_close_whatever_the_trainer_does(events):
    ratios = spreads(compiled("int2"), events) / spreads(compiled("bfloat16"), events)
    assert ratios.max() < 1.6


@pytest.mark.slow
def test_saved_buffers_resume_to_the_bit(tmp_path):
    step, X = compiled("int2"), noise(0)
    step.reset()
    for t in range(3):
        X = advance(step, X, noise(1, t), t)
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "buffers", step.buffers)
    expected = advance(step, X, noise(2), 3)
    step.reset()
    assert not np.array_equal(advance(step, X, noise(2), 3), expected)
    step.reset(
        jax.ShapeDtypeStruct(X.shape, X.dtype, sharding=step.buffers["velocity"][0].sharding)
    )
    with ocp.StandardCheckpointer() as checkpointer:
        step.buffers = checkpointer.restore(tmp_path / "buffers", step.buffers)
    np.testing.assert_array_equal(advance(step, X, noise(2), 3), expected)


@pytest.mark.slow
@pytest.mark.weekly("linen", "equinox")
@pytest.mark.parametrize("trainer", ["linen", "nnx_objects", "equinox"])
def test_a_frameworks_state_keeps_its_structure_and_stays_near_exact_gossip(trainer):
    found = []
    for wire_dtype in None, "int4":
        nodes = make(topology.ring(4), wire_dtype=wire_dtype)
        own_step, state, params = getattr(own_loops, trainer)(nodes)
        state, step = nodes.stack(state), nodes.jit(own_step, params)
        for t, batch in enumerate(own_loops.BATCHES):
            state, _ = step(state, batch, phase=t)
        found.append(np.concatenate([np.ravel(x) for x in floats(params(state))]))
    assert 0 < np.linalg.norm(found[0] - found[1]) < 0.4 * nodes.consensus_distance(params(state))


def test_only_two_bits_are_sent_and_lowering_starts_no_buffers():
    nodes = make(PAIRS, wire_dtype="int2")
    step = nodes.jit(lambda x: 2 * x, same, gossip_momentum=0.95)
    state = nodes.stack(put(nodes, noise(0)[0], "data"))
    sent = hlo.collectives(step.lower(state, phase=0).compile().as_text())
    assert sent == {"collective-permute": 2 * 68}
    assert "channel_id" not in step.lower(state, phase=None).as_text()
    assert step.buffers is None


def test_what_buffers_cannot_do_is_refused():
    with pytest.raises(ValueError, match="symmetric=True"):
        make(wire_dtype="int2").jit(same, same)
    nodes = make(PAIRS, wire_dtype="int2")
    with pytest.raises(ValueError, match="needs params"):
        nodes.jit(same, gossip_momentum=0.95)
    with pytest.raises(ValueError, match="gossip_momentum=1 must be"):
        nodes.jit(same, same, gossip_momentum=1.0)
    step, state = nodes.jit(same, same), nodes.stack(jnp.ones(4))
    step.reset(nodes.stack(jnp.ones(8)))
    with pytest.raises(ValueError, match=r"another model.*step.reset"):
        step(state, phase=0)


@pytest.mark.parametrize("wire_dtype", [None, "int2"])
@pytest.mark.parametrize("params", [lambda state: state[0], None], ids=["params", "optimizer"])
def test_no_step_with_options_runs_under_an_outer_jit_or_scan(wire_dtype, params):
    nodes, tx = make(PAIRS, wire_dtype=wire_dtype), optax.sgd(0.1)
    tx = tx if params else algorithms.decentralize(tx, nodes.gossip)
    step = nodes.jit(descent(tx), params)
    step.options = {"xla_cpu_enable_fast_min_max": False}  # On GPUs, every step has options.
    step = functools.partial(step, phase=0)
    state, targets = own_loops.start(nodes, tx), np.ones(16, np.float32)
    with pytest.raises(ValueError, match=r"cannot run under .*jit or scan; call it from Python"):
        jax.jit(step)(state, targets)
    with pytest.raises(ValueError, match=r"cannot run under .*jit or scan; call it from Python"):
        jax.lax.scan(lambda state, x: (step(state, x), None), state, targets[None])


@pytest.mark.parametrize("params", [lambda state: state[0], None], ids=["params", "optimizer"])
def test_a_step_without_buffers_runs_under_vmap(params):
    nodes, tx = make(PAIRS), optax.sgd(0.1)
    tx = tx if params else algorithms.decentralize(tx, nodes.gossip)
    step = nodes.jit(descent(tx), params)
    step.options = {"xla_cpu_enable_fast_min_max": False}

    def train(targets):
        x, opt_state = own_loops.start(nodes, tx)
        state = x * targets[0], opt_state
        for t in range(3):
            state = step(state, targets, phase=t)
        return state[0]

    targets = np.arange(32, dtype="f").reshape(2, 16)
    found = jax.vmap(train)(targets)
    for i, each in enumerate(targets):
        for x, y in zip(jax.tree.leaves(found), jax.tree.leaves(train(each)), strict=True):
            np.testing.assert_allclose(x[i], y, rtol=1e-6)


@pytest.mark.parametrize(
    ("in_optimizer", "kind"), [(False, AxisType.Auto), (True, AxisType.Explicit)]
)
def test_loaded_weights_restart_the_references(in_optimizer, kind, monkeypatch):
    nodes, tx = make(PAIRS, kind, wire_dtype="int2"), optax.sgd(0.01)
    tx = algorithms.decentralize(tx, nodes.gossip) if in_optimizer else tx
    step = nodes.jit(descent(tx), None if in_optimizer else lambda state: state[0])
    loaded, targets = noise(0)[0] + 0.01 * noise(1), noise(2).ravel()
    _, used = step(nodes.stack((noise(3)[0], tx.init(noise(3)[0]))), targets, phase=0)
    found = []
    for opt_state in used, nodes.stack(tx.init(loaded.mean(0))):
        state = step((put(nodes, loaded, "node"), opt_state), targets, phase=0)
        with monkeypatch.context() as patch:
            patch.delattr(stale, "are_stale")  # A step on its own result compares nothing.
            found.append(np.asarray(step(state, targets, phase=1)[0]))
        step.reset()
    few_bits_reference.assert_close(*found)


def test_an_evaluation_divides_its_batch_even_if_the_model_constrains_it():
    nodes = make(PAIRS, wire_dtype="int2")

    def loss(w, x):
        within = jax.NamedSharding(nodes.mesh, jax.P("data"))
        return jnp.mean((jax.lax.with_sharding_constraint(x, within) @ w) ** 2)

    w, x = (
        put(nodes, noise(0).reshape(64, 64)),
        put(nodes, noise(1).reshape(64, 64), ("node", "data")),
    )
    evaluate = nodes.jit(lambda w, x: (w, loss(w, x)))
    programs = jax.jit(loss).lower(w, x), evaluate.lower(nodes.stack(w), x, phase=None)
    repeated, divided = (each.compile().cost_analysis()["flops"] for each in programs)
    assert divided < 0.26 * repeated
    _, losses = evaluate(nodes.stack(w), x, phase=None)
    np.testing.assert_allclose(nodes.mean(losses), np.mean((np.array(x) @ np.array(w)) ** 2), 1e-5)
    assert evaluate.buffers is None
