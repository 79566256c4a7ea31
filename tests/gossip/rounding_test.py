"""Rounding holds although XLA removes casts on GPUs, and a node's GPUs differ in the last bit."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jaxdec
from jaxdec import topology, wire
from jaxdec.gossip import references
from tests.support import execution_modes

pytestmark = [pytest.mark.slow, pytest.mark.oldest]

X = np.random.default_rng(0).standard_normal((3, 1024), np.float32)
FORMATS = [None, "bfloat16", "float16", "int8", "int4", "int2"]


def on_nodes(f, mode, *args):
    return jax.device_get(execution_modes.lift(f, mode, 3)(*execution_modes.placed(args, mode, 3)))


def one_round(wire_dtype, x):
    return jaxdec.Gossip(topology.star(3), wire_dtype=wire_dtype)(x, 0, jax.random.key(0))


@pytest.mark.gpu("simulate-*")
@pytest.mark.gpu("mesh-*", cards=3)
@pytest.mark.weekly("simulate-int*")
@pytest.mark.parametrize("wire_dtype", FORMATS)
@pytest.mark.parametrize("mode", execution_modes.LIFTS)
def test_a_round_keeps_the_mean_and_equal_replicas(mode, wire_dtype):
    def changes(apart, equal):
        computed = [(1.1 * equal).astype(x) for x in ("float32", "bfloat16", "float16")]
        return one_round(wire_dtype, [apart, *computed])

    apart, *equal = on_nodes(changes, mode, X, X[[0, 0, 0]])
    assert abs(apart).max() > 0.1
    np.testing.assert_allclose(apart.sum(0), 0, atol=1e-6)
    assert [x.dtype.name for x in equal] == ["float32", "bfloat16", "float16"]
    assert not np.float32(equal).any()


@pytest.mark.gpu(cards=3)
def test_int8_keeps_the_mean_in_float64():
    with jax.enable_x64():
        changes = on_nodes(lambda x: one_round("int8", x), "mesh", np.float64(X))
    np.testing.assert_allclose(changes.sum(0), 0, atol=1e-14)


@pytest.mark.gpu
@pytest.mark.parametrize(
    "form", [wire.Floating(), wire.Int2(), wire.TopK(0.5), wire.RandomK(0.5)], ids=str
)
def test_a_sender_decodes_what_a_receiver_does(form):
    def encode(x):
        return form.encode(x.astype(jnp.bfloat16), jax.random.key(0))

    @jax.jit
    def send(x):
        message, decode = encode(x)
        return message, decode(message)

    message, own = send(X[0, :64])
    np.testing.assert_array_equal(own, jax.jit(lambda x: encode(own)[1](x))(message))


@pytest.mark.gpu
def test_a_simulated_all_reduce_rounds_its_terms_and_their_sum():
    tx = jaxdec.algorithms.mean_gradients(
        jaxdec.Gossip(topology.complete(3), wire_dtype="bfloat16")
    )
    x = np.float32([[1.001, 3], [-1, 2**-10], [0, 0]])
    mean = on_nodes(lambda g: tx.update(g, tx.init(g))[0], "simulate", x)
    np.testing.assert_allclose(mean, [[0, 1]] * 3, atol=1e-6)


def with_unequal_copies(f, wire_dtype):
    """Returns each device's `f(gossip, tree)["whole"]`, on two nodes whose two devices disagree."""
    mesh = jaxdec.nodes.make_mesh(node=2, model=2)
    specs = {"split": jax.P("model"), "whole": jax.P()}
    gossip = jaxdec.Gossip(topology.complete(2), wire_dtype=wire_dtype, specs=specs)
    split = jaxdec.nodes.shard(X[:2], mesh)
    copies = [
        jax.device_put(X[None, i // 2] + 0.01 * (i % 2) * X[2], device)
        for i, device in enumerate(mesh.devices.flat)
    ]
    whole = jax.make_array_from_single_device_arrays(split.shape, split.sharding, copies)
    step = jaxdec.nodes.on_mesh(lambda tree: f(gossip, tree)["whole"], mesh, donate_argnums=())
    return np.float32(
        [x.data[0] for x in step({"split": split, "whole": whole}).addressable_shards]
    )


@pytest.mark.gpu(cards=4)
@pytest.mark.parametrize("wire_dtype", ["int2", "int4"])
def test_references_stay_equal_if_a_nodes_devices_differ(wire_dtype):
    def moved(gossip, tree):
        zeros = jax.tree.map(lambda x: jnp.zeros_like(x, jnp.bfloat16), tree)
        return references.exchange(gossip, tree, (zeros,), 0)[1][0]

    found = with_unequal_copies(moved, wire_dtype)
    assert (found == found[0]).all()
    assert np.std(found[0] - X[:2].mean(0)) < 0.3


@pytest.mark.gpu(cards=4)
def test_diloco_takes_one_step_if_a_nodes_devices_differ():
    def step(gossip, tree):
        tx = jaxdec.algorithms.outer.diloco(gossip, 1.0, 0.0)
        return tx.update(tree, tx.init(tree), tree)[0]

    found = with_unequal_copies(step, "int2")
    assert (found == found[0]).all()
    assert np.std(found[0] + X[:2].mean(0)) < 0.45


@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", ["int2", "int4"])
def test_small_leaves_are_encoded_together_and_keep_their_results(wire_dtype):
    rng = np.random.default_rng(0)
    tree = [
        rng.standard_normal((4, *shape), np.float32)
        for shape in ([5], [70, 70], [256], [3, 99], [])
    ]
    tree[0] = tree[0].astype(jnp.bfloat16)

    def exchanged(buckets):
        gossip = jaxdec.Gossip(jaxdec.topology.chain(4), wire_dtype=wire_dtype, buckets=buckets)

        def exchange(tree):
            return references.exchange(gossip, tree, references.initial_references(gossip, tree), 0)

        traced = jax.jit(jax.vmap(exchange, axis_name="node")).trace(tree)
        return jax.tree.leaves(traced.lower().compile()(tree)), len(traced.jaxpr.eqns)

    (packed, fewer), (plain, operations) = exchanged(1), exchanged(0)
    for found, expected in zip(packed, plain, strict=True):
        np.testing.assert_array_equal(found, expected)
    assert fewer < 0.7 * operations
