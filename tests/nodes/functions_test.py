"""Tests `simulate` and `on_mesh`: axes, static phases, donation and placement."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax import lax
from jax.sharding import PartitionSpec as P

import jaxdec
from tests.support import execution_modes

pytestmark = pytest.mark.oldest

RING = jaxdec.Gossip(jaxdec.topology.ring(4))


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_axes_are_prefix_trees_and_none_is_replicated(lift):
    def f(x, tree, shared):
        return {"sum": x + tree["a"].sum() + shared, "shared": shared * 2}

    lifted = execution_modes.lift(
        f, lift, 4, in_axes=(0, {"a": 1}, None), out_axes={"sum": 0, "shared": None}
    )
    x, a = np.arange(4.0, dtype=np.float32), np.ones((3, 4), np.float32)
    result = lifted(x, {"a": a}, np.float32(10))
    np.testing.assert_allclose(result["sum"], x + 13)
    assert result["shared"] == 20


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_axes_may_be_a_list(lift):
    lifted = execution_modes.lift(lambda x, y: x + y, lift, 4, in_axes=[0, None])
    np.testing.assert_allclose(lifted(np.arange(4.0), 1.0), np.arange(4) + 1)


@pytest.mark.parametrize("axes", [{"in_axes": -1}, {"in_axes": (0, -2)}, {"out_axes": -1}], ids=str)
def test_axes_from_the_end_are_refused_on_a_mesh(axes):
    with pytest.raises(ValueError, match=r"(in|out)_axes=.* has a negative axis"):
        execution_modes.lift(lambda x, y: x, "mesh", 4, **axes)


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_out_axes_place_the_node_axis(lift):
    lifted = execution_modes.lift(lambda x: x, lift, 4, out_axes=1)
    x = np.arange(12, dtype=np.float32).reshape(4, 3)
    np.testing.assert_array_equal(lifted(x), x.T)


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_the_state_is_donated_and_nothing_else(lift):
    lifted = execution_modes.lift(lambda state, x: state + x, lift, 4, donate_argnums=0)
    state, x = (execution_modes.placed(np.ones((4, 2), np.float32), lift, 4) for _ in range(2))
    result = lifted(state, x)
    assert state.is_deleted()
    assert not x.is_deleted()
    np.testing.assert_array_equal(result, 2)


def test_the_first_argument_is_donated_by_default():
    mesh = jaxdec.nodes.make_mesh(node=4)
    for lifted in (
        jaxdec.nodes.simulate(lambda x: x + 1),
        jaxdec.nodes.on_mesh(lambda x: x + 1, mesh),
    ):
        state = jaxdec.nodes.shard(jnp.ones((4, 2)), mesh)
        lifted(state)
        assert state.is_deleted()


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_phase_is_static(lift):
    seen = []

    def f(x, *, phase):
        seen.append(phase)
        return x * phase

    lifted = execution_modes.lift(f, lift, 2)
    for phase in (1, 2, 1, 2):
        np.testing.assert_array_equal(lifted(np.ones(2, np.float32), phase=phase), phase)
    assert seen == [1, 2, 2]  # One trace finds out how `phase` is used.


@pytest.mark.slow
def test_randomness_is_the_same_in_both_execution_modes():
    def draw(key, step):
        key = jax.random.fold_in(jax.random.fold_in(key, step), jax.lax.axis_index("node"))
        return jax.random.normal(key, (3,))

    key = jax.random.key(0)
    draws = [
        execution_modes.lift(draw, lift, 4, in_axes=(None, None))(key, 7)
        if lift == "mesh"
        else jax.vmap(draw, in_axes=(None, None), axis_name="node", axis_size=4)(key, 7)
        for lift in execution_modes.LIFTS
    ]
    np.testing.assert_array_equal(*draws)
    assert len(np.unique(draws[0])) == 12


def test_simulate_composes_with_a_further_vmap():
    gossip = jaxdec.Gossip(jaxdec.topology.ring(4))
    step = jaxdec.nodes.simulate(lambda x, *, phase: x + gossip(x, phase), donate_argnums=())
    x = np.random.default_rng(0).standard_normal((3, 4, 2)).astype(np.float32)
    together = jax.vmap(lambda x: step(x, phase=0))(x)
    for seed in range(3):
        np.testing.assert_allclose(together[seed], step(x[seed], phase=0), rtol=1e-6)


def test_stack_and_mean():
    tree = {"a": jnp.arange(3.0), "b": jnp.asarray(2.0, jnp.bfloat16)}
    stacked = jaxdec.nodes.stack(tree, 4)
    assert stacked["a"].shape == (4, 3)
    assert stacked["b"].shape == (4,)
    mean = jaxdec.nodes.mean(stacked)
    assert mean["b"].dtype == jnp.bfloat16
    np.testing.assert_array_equal(mean["a"], tree["a"])


def test_mean_of_bfloat16_is_summed_in_float32():
    x = jnp.asarray([1.0, *[2**-8] * 256], jnp.bfloat16)
    assert jaxdec.nodes.mean(x) == jnp.asarray(2 / 257, jnp.bfloat16)


def test_meshes_and_placement():
    mesh = jaxdec.nodes.make_mesh(node=2, local=2, model=2)
    assert dict(mesh.shape) == {"node": 2, "local": 2, "model": 2}
    x = jaxdec.nodes.shard(jnp.zeros((4, 6)), mesh, P("model"))
    assert x.sharding.spec == P(("node", "local"), "model")
    assert jaxdec.nodes.make_mesh(node=3).axis_names == ("node",)


def test_a_local_axis_numbers_replicas_host_by_host():
    mesh = jaxdec.nodes.make_mesh(node=2, local=2)

    def f(x):
        host, device = jax.lax.axis_index("node"), jax.lax.axis_index("local")
        return x + 10 * host + device

    lifted = jaxdec.nodes.on_mesh(f, mesh, donate_argnums=())
    x = jaxdec.nodes.shard(jnp.zeros(4, jnp.int32), mesh)
    np.testing.assert_array_equal(lifted(x), [0, 1, 10, 11])


def test_bad_meshes_are_rejected():
    with pytest.raises(ValueError, match="needs 16 devices, but found 8"):
        jaxdec.nodes.make_mesh(node=16)
    with pytest.raises(ValueError, match="use make_mesh"):
        jaxdec.nodes.on_mesh(lambda x: x, jax.make_mesh((2,), ("data",)))


@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_gradient_of_a_shared_argument_is_per_node(lift):
    def step(shared, x):
        loss, gradient = jax.value_and_grad(lambda w: jnp.sum(w["a"] * x) * w["b"])(shared)
        return loss, gradient, {"twice": 2 * shared["a"], "mean": jax.lax.pmean(loss, "node")}

    lifted = execution_modes.lift(step, lift, 4, in_axes=(None, 0), out_axes=(0, 0, None))
    x = np.arange(8, dtype=np.float32).reshape(4, 2)
    shared = {"a": jnp.asarray([2.0, 3.0]), "b": jnp.asarray(2.0)}
    loss, gradient, alike = lifted(shared, execution_modes.placed(x, lift, 4))
    np.testing.assert_allclose(gradient["a"], 2 * x)
    np.testing.assert_allclose(gradient["b"], x @ [2, 3])
    np.testing.assert_allclose(alike["twice"], [4, 6])
    np.testing.assert_allclose(alike["mean"], np.mean(loss))


def test_a_varying_result_cannot_be_declared_shared():
    def gradient(w, x):
        return {"w": jax.grad(lambda w: w * x)(w)}

    lifted = execution_modes.lift(gradient, "mesh", 4, in_axes=(None, 0), out_axes=None)
    with pytest.raises(ValueError, match=r"result\['w'\] differs between nodes.* set out_axes=0"):
        lifted(1.0, np.arange(4, dtype=np.float32))


@pytest.mark.slow
def test_dropout_differs_by_node_but_not_by_execution_mode():
    graph, state = nnx.split(nnx.Dropout(0.5, rngs=nnx.Rngs(0)))

    def dropped(state, x):
        model = nnx.merge(graph, state, copy=True)
        return model(x), nnx.state(model)

    masks = []
    for lift in execution_modes.LIFTS:
        stacked = execution_modes.placed(jaxdec.nodes.stack(state, 4), lift, 4)
        mask, after = execution_modes.lift(dropped, lift, 4)(
            stacked, execution_modes.placed(np.ones((4, 64)), lift, 4)
        )
        masks.append(np.asarray(mask))
        one = jaxdec.nodes.mean(after)
        assert jax.tree.structure(one) == jax.tree.structure(state)
        assert nnx.merge(graph, one).rngs.count[...] == 1
    np.testing.assert_array_equal(*masks)
    assert len(np.unique(masks[0], axis=0)) == 4


def test_stacked_keys_keep_their_shape_and_are_all_distinct():
    keys = jaxdec.nodes.stack(jax.random.split(jax.random.key(0), (2, 3)), 4)
    assert keys.shape == (4, 2, 3)
    assert len(np.unique(jax.random.key_data(keys).reshape(24, -1), axis=0)) == 24
    assert jaxdec.nodes.mean(keys).shape == (2, 3)


@pytest.mark.parametrize("dtype", [np.int8, np.int32, np.uint32])
def test_the_mean_of_integers_is_exact_and_keeps_its_dtype_if_nodes_agree(dtype):
    large = np.iinfo(dtype).max // 2  # float32 would round it
    same, counts = jaxdec.nodes.mean([np.full(4, large, dtype), np.asarray([0, 0, 0, 1], dtype)])
    assert (int(same), same.dtype, counts) == (large, dtype, 0.25)
    same, flags = jaxdec.nodes.mean([np.ones(2, bool), np.asarray([False, True])])
    assert (same.dtype, flags) == (bool, 0.5)


def _until_large(x):
    return lax.while_loop(lambda x: x.sum() < 3, lambda x: x + 1 + RING(x, 0), x)


@pytest.mark.parametrize(
    "f",
    [
        lambda x: lax.cond(x.sum() > 1, lambda x: x + RING(x, 0), lambda x: x, x),
        lambda x: lax.switch(jnp.int32(x.sum()), [lambda x: x + RING(x, 0), lambda x: x], x),
        lambda x: lax.fori_loop(0, jnp.int32(x.sum()), lambda _, x: x + RING(x, 0), x),
        _until_large,
    ],
)
def test_a_node_that_would_leave_a_round_out_is_refused_on_a_mesh(f):
    """The node's neighbours would deadlock."""
    x, mesh = jnp.arange(4.0)[:, None], jaxdec.nodes.make_mesh(node=4)
    assert jaxdec.nodes.simulate(f, donate_argnums=())(x).shape == x.shape
    with pytest.raises(
        ValueError, match=r"condition differs between nodes; use one condition for all"
    ):
        jaxdec.nodes.on_mesh(f, mesh, donate_argnums=())(jaxdec.nodes.shard(x, mesh))


def test_nodes_that_decide_together_may_leave_a_round_out():
    def step(x):
        moves = lax.pmax(jnp.int32(x.sum() > 2), "node")
        return lax.cond(moves, lambda x: x + RING(x, 0), lambda x: x, x)

    x, mesh = jnp.arange(4.0)[:, None], jaxdec.nodes.make_mesh(node=4)
    found = jaxdec.nodes.on_mesh(step, mesh, donate_argnums=())(jaxdec.nodes.shard(x, mesh))
    np.testing.assert_allclose(found, jaxdec.nodes.simulate(step, donate_argnums=())(x), atol=1e-6)
    assert not np.allclose(found, x)


def test_single_device_code_means_the_same_on_a_mesh():
    def f(x):
        total, _ = lax.scan(lambda total, entry: (total + entry, None), 0.0, x)
        clipped = lax.cond(total > 3, lambda: 3.0, lambda: total)
        return total, clipped, jax.grad(lambda constant: constant * total)(1.0)

    x = execution_modes.placed(np.float32([[0, 1], [2, 3]]), "mesh", 2)
    np.testing.assert_array_equal(execution_modes.lift(f, "mesh", 2)(x), [[1, 5], [1, 3], [1, 5]])


def _shift(x):
    """Returns a counter, and a value that depends on x only from the second iteration on."""
    return lax.fori_loop(0, 2, lambda _, c: (c[0] + 1, c[2], x), (0, 0.0, 0.0))[:2]


@pytest.mark.parametrize(
    "f",
    [
        _shift,
        jax.jit(lambda x: (lax.pmean(x, "node"), lax.axis_index("node"))),
        lambda x: (lax.cond(True, lambda: (1, x), lambda: (2, x))[0], lax.cond(x > 0, int, int)),
        lambda x: tuple(lax.while_loop(lambda i, n=n: i < n, lambda i: i + 1, 0) for n in (2, x)),
        lambda x: (lax.psum(x, "node"), lax.psum(x, "node", axis_index_groups=[[0], [1]])),
    ],
    ids=["scan", "jit", "cond", "while", "groups"],
)
def test_shared_results_are_told_from_others_through_control_flow(f):
    mesh, x = jaxdec.nodes.make_mesh(node=2), jnp.arange(2.0)
    shared, own = jaxdec.nodes.on_mesh(f, mesh, out_axes=(None, 0)).eval_shape(x)
    assert (shared.shape, own.shape) == ((), (2,))
    with pytest.raises(ValueError, match=r"result\[1\] differs between nodes"):
        jaxdec.nodes.on_mesh(f, mesh, out_axes=None).eval_shape(x)


class Net(nnx.Module):
    def __init__(self):
        self.frozen, self.head = (nnx.Linear(2, 2, rngs=nnx.Rngs(i)) for i in range(2))
        self.norm = nnx.BatchNorm(2, rngs=nnx.Rngs(0))
        self.calls = jnp.zeros(())

    def __call__(self, x):
        self.calls += 1
        return self.head(self.norm(self.frozen(x)))


HEAD = nnx.PathContains("head")
ROWS = np.random.default_rng(0).normal(size=(4, 5, 2)).astype(np.float32)


def in_place_step(model, optimizer, x):
    gradient = nnx.value_and_grad(lambda m: (m(x) ** 2).mean(), argnums=nnx.DiffState(0, HEAD))
    loss, grads = gradient(model)
    optimizer.update(model, grads)
    return loss


def model_and_optimizer():
    model = Net()
    return model, nnx.Optimizer(model, optax.sgd(0.1, 0.9), wrt=HEAD)


@pytest.mark.slow
@pytest.mark.parametrize("lift", execution_modes.LIFTS)
def test_nnx_objects_are_updated_in_place_as_under_nnx_jit(lift):
    state, expected = jaxdec.nodes.stack(model_and_optimizer(), 4), model_and_optimizer()
    step, plain = execution_modes.lift(in_place_step, lift, 4), nnx.jit(in_place_step)
    for _ in range(3):
        np.testing.assert_allclose(step(*state, ROWS)[3], plain(*expected, ROWS[3]), rtol=1e-5)
    for ours, theirs in zip(*map(jax.tree.leaves, (state, expected)), strict=True):
        np.testing.assert_allclose(ours[3], theirs, atol=1e-6)


def test_nnx_objects_that_are_returned_stay_unchanged():
    def step(model, x):
        model(x)
        return model

    model = jaxdec.nodes.stack(Net(), 4)
    new = jaxdec.nodes.simulate(step, donate_argnums=())(model, ROWS)
    assert (model.calls.tolist(), new.calls.tolist()) == ([0] * 4, [1] * 4)


def test_a_change_to_a_shared_nnx_object_is_refused():
    step = jaxdec.nodes.simulate(lambda model, x: model(x), (None, 0), donate_argnums=())
    with pytest.raises(ValueError, match=r"changes \.calls of an NNX object that all nodes share"):
        step(Net(), ROWS)


def test_updates_in_place_are_refused_with_out_shardings():
    mesh = jaxdec.nodes.make_mesh(4)
    sharding = jax.NamedSharding(mesh, P("node"))
    step = jaxdec.nodes.on_mesh(lambda model, x: model(x), mesh, out_shardings=sharding)
    with pytest.raises(ValueError, match="return those objects"):
        step(jaxdec.nodes.stack(Net(), 4), ROWS)


@pytest.mark.parametrize("kind", [jax.sharding.AxisType.Auto, jax.sharding.AxisType.Explicit])
def test_stack_and_shard_keep_the_sharding_within_a_node(kind):
    mesh = jax.make_mesh((2, 2, 2), ("node", "local", "model"), (kind,) * 3)
    x = jax.device_put(np.ones((3, 4), np.int32), jax.NamedSharding(mesh, P(None, "model")))
    stacked = jaxdec.nodes.stack(x, 4)
    for each in (stacked, jaxdec.nodes.shard(stacked, mesh)):
        assert each.addressable_shards[0].data.shape == (1, 3, 2)
    np.testing.assert_array_equal(jaxdec.nodes.mean(stacked), x)


def test_a_state_from_a_mesh_without_nodes_keeps_its_sharding():
    own = jax.sharding.Mesh(jax.devices()[:2], "model")
    x = jax.device_put(np.ones(4), jax.NamedSharding(own, P("model")))
    placed = jaxdec.nodes.shard(jaxdec.nodes.stack(x, 4), jaxdec.nodes.make_mesh(4, model=2))
    assert placed.addressable_shards[0].data.shape == (1, 2)
    assert jaxdec.nodes.shard(placed[:1], jaxdec.nodes.make_mesh(1, model=8)).is_fully_replicated


def test_nodes_get_their_own_raw_key():
    key = jax.random.PRNGKey(0)
    stacked = jaxdec.nodes.stack(key, 4)
    np.testing.assert_array_equal(stacked, [jax.random.fold_in(key, i) for i in range(4)])
    np.testing.assert_array_equal(jaxdec.nodes.mean(stacked), stacked[0], strict=True)
    with pytest.raises(ValueError, match=r"tree\['rng'\] is uint32\[3, 2\] like raw PRNG keys"):
        jaxdec.nodes.stack({"rng": jax.random.split(key, 3)}, 4)


def test_an_error_about_shardings_names_the_alternative():
    mesh = jaxdec.nodes.make_mesh(4, data=2)
    step = jax.shard_map(jnp.sin, mesh=mesh, in_specs=P("data"), out_specs=P("data"))
    with pytest.raises(ValueError, match=r"use jaxdec\.Nodes"):
        jaxdec.nodes.on_mesh(step, mesh)(np.ones((4, 2)))
