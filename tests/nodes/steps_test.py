"""Tests what `jaxdec.Nodes` does with the many kinds of steps and arguments that trainers have."""

import contextlib
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import NamedSharding, P, lax
from jax.sharding import AxisType, Mesh

import jaxdec
from jaxdec import algorithms, topology
from jaxdec.xla.compiled import hlo
from tests.support.own_loops import CHANGING, PAIRS, RING, ROWS, descent, make, put, same

pytestmark = pytest.mark.oldest

KINDS = pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit], ids=lambda x: x.name)
BOTH = "node", "data"


def normal(*shape):
    return np.random.default_rng(0).standard_normal(shape, np.float32)


def stacked_rows():
    return put(make(), ROWS, "node")


def crosses_nodes(lowered):
    module = hlo.HloModule(lowered.compile().as_text())
    groups = [g for _, x in module.scheduled() if module.collective(x) for g in hlo.groups_of(x, 8)]
    return any(min(group) // 2 != max(group) // 2 for group in groups)


def convolve(w, x, **options):
    return lax.conv_general_dilated(x, w, (1,), "SAME", **options)


def per_device(f, *operands):
    return jax.shard_map(f, in_specs=P("data"), out_specs=P("data"), check_vma=False)(*operands)


LAYERS = {
    "convolution": lambda w, x: convolve(w, convolve(w, x)),
    "spectrum": lambda w, x: jnp.fft.irfft(jnp.fft.rfft(x) * jnp.fft.rfft(w[:1], 8)),
    "shard_map": lambda w, x: jax.shard_map(
        convolve, in_specs=(P(), P("data")), out_specs=P("data")
    )(w, x),
    "also depthwise": lambda w, x: convolve(w[:, :1], x, feature_group_count=4),
    "also a constant filter": lambda w, x: convolve(normal(4, 4, 3), x * w.sum()),
    "also scanned": lambda w, x: lax.scan(
        jax.checkpoint(lambda y, _: (jnp.tanh(convolve(w, y)), None)), x, length=2
    )[0],
    "also per example": lambda w, x: jax.vmap(lambda y: convolve(w, y[None]))(x),
}


@pytest.mark.slow
@pytest.mark.weekly("*also*", "convolution-Explicit", "spectrum-Auto")
@KINDS
@pytest.mark.parametrize("layer", LAYERS)
def test_a_layer_stays_within_its_node(layer, kind):
    if layer == "shard_map" and kind == AxisType.Explicit and jax.__version_info__ < (0, 12):
        with pytest.warns(UserWarning, match="not gossip"):  # JAX gathers for any shard_map.
            assert take_step(layer, kind)
    else:
        assert not take_step(layer, kind)


def take_step(layer, kind):
    """Compares a step with the plain one, and returns whether it sends anything between nodes."""

    def train_step(w, x):
        return w - jax.grad(lambda w: jnp.cos(LAYERS[layer](w, x)).mean())(w)

    nodes, W, X = make(kind=kind), normal(4, 4, 4, 3) / 4, normal(16, 4, 8)
    with jax.set_mesh(Mesh(jax.devices()[:2], "data")):
        expected = np.array([*map(jax.jit(train_step), W, np.split(X, 4))])
    step, inputs = nodes.jit(train_step, same), (put(nodes, W, "node"), put(nodes, X, BOTH))
    needs_mesh = layer == "shard_map" or kind == AxisType.Explicit
    with jax.set_mesh(nodes.mesh) if needs_mesh else contextlib.nullcontext():
        lowered = step.lower(*inputs, phase=None)
        np.testing.assert_allclose(step(*inputs, phase=None), expected, atol=1e-5)
    return crosses_nodes(lowered)


@pytest.mark.parametrize("check_vma", [False, True])
def test_a_shard_map_may_close_over_the_state(check_vma):
    nodes, rows = make(), P("data")
    shard_map = jax.shard_map(mesh=nodes.mesh, in_specs=rows, out_specs=rows, check_vma=check_vma)
    step = nodes.jit(lambda w, x: shard_map(lambda y: y * w.sum())(x))
    found = step(stacked_rows(), ROWS.ravel(), phase=None)
    np.testing.assert_allclose(found, ROWS * ROWS.sum(1, keepdims=True), rtol=1e-5)


def test_another_vmap_over_nodes_keeps_the_rules_of_jax():
    nodes, W, X = make(), normal(4, 4, 4, 3), normal(4, 4, 4, 8)
    nodes.jit(lambda w, x: (w, convolve(w, x))).lower(W, X[0], phase=None)
    with jax.set_mesh(nodes.mesh):
        text = str(
            jax.make_jaxpr(jax.vmap(convolve, axis_name="node", spmd_axis_name="node"))(W, X)
        )
    assert "feature_group_count=4" in text
    assert "shard_map" not in text


def test_the_first_call_warns_of_other_traffic_and_compiles_once(caplog):
    def factor(x):
        return jnp.linalg.cholesky(x) + lax.top_k(x, 32)[0]

    nodes = make()
    w, x = nodes.stack(1.0), put(nodes, normal(8, 32, 32), BOTH)
    with jax.set_mesh(nodes.mesh):
        step = nodes.jit(lambda w, x: (w, factor(x)), same)
        with jax.log_compiles(), pytest.warns(UserWarning, match="not gossip.*all-gather of f32"):
            w, _ = step(w, x, phase=0)
        assert caplog.text.count("Finished XLA compilation") == 1
        w, _ = step(w, x, phase=0)
        nodes.jit(lambda w, x: (w, per_device(factor, x)), same)(w, x, phase=0)


@pytest.mark.parametrize("stray", [0, 4 * 32 * 32])
def test_the_audit_lists_other_traffic_apart(stray, capsys):
    def build(devices):
        nodes = jaxdec.Nodes(Mesh(devices, "node"), RING)
        step = nodes.jit(lambda w: (w, lax.top_k(w, 2) if stray else ()), same)
        return step, nodes.stack(jax.ShapeDtypeStruct((32, 32), "float32"))

    (found,) = jaxdec.audit_step(build, "cpu:4")["phases"]
    assert (found["gossip_bytes"], found["stray_bytes"]) == (2 * 4 * 32 * 32, stray)
    assert ("not gossip" in " ".join(capsys.readouterr().out.split())) == bool(stray)


def test_a_program_that_cannot_be_read_still_runs(monkeypatch):
    monkeypatch.setattr(jax.stages.Compiled, "as_text", lambda _: None)
    with pytest.warns(RuntimeWarning, match="was not checked"):
        found = make().jit(same, same)(stacked_rows(), phase=0)
    np.testing.assert_allclose(found, CHANGING.matrix(0) @ ROWS, atol=1e-6)


@pytest.mark.slow
@pytest.mark.weekly("*bfloat16*", "*None*")
@pytest.mark.parametrize("wire_dtype", [None, "bfloat16", "int8"])
@pytest.mark.parametrize("graph", [RING, topology.complete(4)], ids=["ring", "complete"])
def test_gossip_trips_neither_a_transfer_guard_nor_a_warning(graph, wire_dtype):
    nodes, X = make(graph, wire_dtype=wire_dtype), normal(4, 2**13)
    with jax.transfer_guard("disallow"):
        nodes.stack((put(nodes, ROWS), ROWS, 0))
        found = nodes.jit(same, same)(put(nodes, X, "node"), phase=1)
        nodes.mean(found), nodes.consensus_distance(found)
    np.testing.assert_allclose(found, graph.matrix(1) @ X, atol=0.1)


@pytest.mark.parametrize("place", ["replicated", "data", "other axis", "numpy", "all numpy"])
def test_a_table_is_not_cut_unless_batch_axes_says_so(place):
    nodes, table, rows = make(), normal(16, 4), np.ones(8, np.int32)
    specs = {"replicated": (), "data": ("data",), "other axis": (None, "node")}
    placed = put(nodes, table, *specs[place]) if place in specs else table
    rows = rows if place == "all numpy" else put(nodes, rows, BOTH)
    step = functools.partial(nodes.jit, lambda w, rows, table: (w, table[rows].mean(0)), same)
    with pytest.raises(ValueError, match="an entry in batch_axes, where None shares it"):
        step()(stacked_rows(), rows, placed, phase=None)
    _, found = step((0, 0))(stacked_rows(), rows, placed, phase=None)
    np.testing.assert_allclose(found, table[1::4])
    _, found = step((0, None))(stacked_rows(), rows, placed, phase=None)
    np.testing.assert_allclose(found, [table[1]] * 4)


def test_a_batch_may_be_on_the_former_mesh_but_a_shard_map_may_not():
    nodes, flat = make(), Mesh(jax.devices(), "data")
    x = jax.device_put(ROWS.ravel(), NamedSharding(flat, P("data")))
    np.testing.assert_allclose(nodes.jit(jnp.add)(stacked_rows(), x, phase=None), 2 * ROWS)
    inner = jax.shard_map(same, mesh=flat, in_specs=P(), out_specs=P())
    with pytest.raises(ValueError, match="give it the mesh of Nodes"):
        nodes.jit(inner)(stacked_rows(), phase=None)


def test_keywords_take_the_batch_axes_of_their_parameters():
    def train_step(w, x, table, *, weights, scale=1.0, mode=""):
        return w + scale * len(mode) * weights * x + table

    step = make().jit(train_step, batch_axes=(0, None))
    x, options = ROWS.ravel(), dict(table=ROWS[0], scale=2.0, mode="abc", phase=None)
    for found in (
        step(stacked_rows(), x, weights=x, **options),
        step(stacked_rows(), weights=x, x=x, **options),
    ):
        np.testing.assert_allclose(found, ROWS + 6 * ROWS**2 + ROWS[0], rtol=1e-5)
    with pytest.raises(ValueError, match=r"kwargs\['weights'\] has shape \(3,\)"):
        step.lower(ROWS, x, weights=x[:3], **options)


@KINDS
def test_offloaded_state_stays_on_its_host(kind):
    nodes = make(kind=kind)
    device = NamedSharding(nodes.mesh, P("data"))
    host = device.with_memory_kind("pinned_host")

    def train_step(state, x):
        w, m = jax.device_put(state, device)
        return jax.device_put((w - m, m + x), host)

    state = nodes.stack(jax.device_put((ROWS[0], ROWS[1]), host))
    step, x = nodes.jit(train_step, lambda s: s[0]), put(nodes, ROWS.ravel(), BOTH)
    assert not crosses_nodes(step.lower(state, x, phase=None))
    W, M = np.tile(ROWS[0], (4, 1)), ROWS[1]
    for t in (0, 2, 4):
        state, W, M = step(state, x, phase=t), CHANGING.matrix(t) @ W - M, M + ROWS
    np.testing.assert_allclose(state, (W, M), atol=1e-5)
    assert {x.sharding.memory_kind for x in (*state, *nodes.mean(state))} == {"pinned_host"}
    np.testing.assert_allclose(nodes.consensus_distance(state[0]) ** 2, W.var(0).sum(), rtol=1e-5)


def gradient(w, x):
    return jax.grad(lambda w: jnp.cos(x @ w).mean())(w)


def scan(f, state, xs):
    return lax.scan(lambda s, x: (f(s, x), x.sum()), state, xs)[0]


def lower(nodes, loop, tx=None, grad=gradient, params=lambda s: s[0]):
    tx = tx or optax.adamw(0.1)

    def update(state, x):
        updates, opt_state = tx.update(grad(state[0], x), state[1], state[0])
        return optax.apply_updates(state[0], updates), opt_state

    state = nodes.stack(jax.eval_shape(lambda: (ROWS, tx.init(ROWS))))
    nodes.jit(functools.partial(loop, update), params).lower(state, normal(12, 4, 4), phase=0)


LOOPS = {
    "scan": scan,
    "jitted": jax.jit(scan, static_argnums=0),
    "while": lambda f, s, xs: lax.fori_loop(0, xs.argmax(), lambda i, s: f(s, xs[i]), s),
    "python": lambda f, s, xs: functools.reduce(f, xs, s),
    "skipping": lambda f, s, xs: lax.cond(xs.sum() > 0, lambda: scan(f, s, xs), lambda: s),
}


@pytest.mark.parametrize("loop", LOOPS)
def test_several_updates_in_a_call_are_refused(loop):
    with pytest.raises(ValueError, match=r"updates state\[0\] in a loop.*decentralize"):
        lower(make(), LOOPS[loop])
    if loop == "scan":
        lower(make(allow_unstable=True), scan)


def test_the_remedy_mixes_in_each_update_of_a_loop():
    nodes, targets = make(RING), normal(3, 4, 4)
    tx = algorithms.decentralize(optax.sgd(0.5), nodes.gossip)
    step = nodes.jit(functools.partial(scan, descent(tx)), batch_axes=1)
    found, _ = step(
        (stacked_rows(), nodes.stack(tx.init(ROWS[0]))), targets.reshape(3, -1), phase=0
    )
    expected = functools.reduce(lambda X, T: RING.matrix(0) @ X - (X - T) / 2, targets, ROWS)
    np.testing.assert_allclose(found, expected, atol=1e-6)


SINGLE = {
    "microbatches": dict(
        grad=lambda w, xs: scan(lambda s, x: (s[0], s[1] + gradient(s[0], x)), (w, 0 * w), xs)[1]
    ),
    "carried": dict(loop=lambda f, s, xs: f(scan(jax.jit(lambda s, _: s), s, xs), xs)),
    "layers": dict(grad=jax.grad(lambda w, xs: scan(lambda h, x: h @ w + x, w, xs).sum())),
    "sharpness": dict(grad=lambda w, x: gradient(w + gradient(w, x), x)),
    "muon": dict(tx=optax.chain(optax.add_decayed_weights(0.1), optax.contrib.muon(0.1))),
    "MultiSteps": dict(loop=scan, tx=optax.MultiSteps(optax.sgd(0.1), 3)),
    "one trip": dict(loop=lambda f, s, xs: scan(f, s, xs[:1])),
}


@pytest.mark.parametrize("name", SINGLE)
def test_a_single_update_does_not_warn(name):
    lower(make(), **dict(loop=lambda f, s, xs: f(s, xs)) | SINGLE[name])


@pytest.mark.parametrize("sender", ["params", "optimizer", "int2"])
def test_sending_frozen_parameters_warns(sender):
    nodes = make(PAIRS, wire_dtype="int2" if sender == "int2" else None)
    w, sgd = {"base": ROWS, "head": ROWS[0]}, optax.sgd(0.1)
    wrap = same if sender == "params" else lambda tx: algorithms.decentralize(tx, nodes.gossip)

    def freeze(tx):
        return optax.partition({0: optax.set_to_zero(), 1: tx}, {"base": 0, "head": 1})

    def trace(tx, params):
        @jax.jit
        def train_step(state):
            updates, opt_state = tx.update(state[0], state[1], state[0])
            return optax.apply_updates(state[0], updates), opt_state

        state = nodes.stack(jax.eval_shape(lambda: (w, tx.init(w))))
        nodes.jit(train_step, params if sender == "params" else None).lower(state, phase=0)

    with pytest.warns(UserWarning, match=r"16 frozen parameters, such as state\[0\]\['base'\]"):
        trace(wrap(freeze(sgd)), lambda s: s[0])
    trace(freeze(wrap(sgd)), lambda s: s[0]["head"])
