"""The devices of a node each send a share of its messages."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jaxdec
from jaxdec.algorithms.averaging import mean_gradients
from jaxdec.planning.audit import analyze, targets

SHAPES = [(), (1,), (0, 4), (7,), (5, 3), (3, 8), (64, 128)]


def stacked(n):
    rng = np.random.default_rng(0)
    return [rng.normal(size=(n, *shape)).astype(np.float32) for shape in SHAPES]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "sizes", "models"),
    [
        (jaxdec.topology.chain(4), dict(data=2), 2),
        (jaxdec.topology.complete(4), dict(data=2), 1.5),
        (jaxdec.topology.one_peer_exponential(2), dict(data=2, model=2), 1),
    ],
)
def test_a_node_sends_its_model_once_and_mixes_like_numpy(topology, sizes, models):
    mesh, tree = jaxdec.nodes.make_mesh(topology.n, **sizes), stacked(topology.n)
    specs = [jax.P()] * (len(tree) - 1) + [jax.P("model") if "model" in sizes else jax.P()]
    placed, gossip = jaxdec.nodes.shard(tree, mesh, specs), jaxdec.Gossip(topology)
    step = jaxdec.nodes.on_mesh(lambda x: gossip.mixed(x, 0), mesh, donate_argnums=())
    for x, mixed in zip(tree, step(placed), strict=True):
        np.testing.assert_allclose(mixed, np.tensordot(topology.matrix(0), x, 1), atol=1e-6)
    gossiped = analyze(step.lower(placed), mesh, targets.find("cpu:8")).schedule.gossip
    per_node = sum(x.device_bytes for x in gossiped) * 8 / topology.n
    assert per_node == pytest.approx(models * sum(x[0].nbytes for x in tree), rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize(
    "sizes", [None, dict(node=8), dict(node=4, data=2), dict(node=4, model=2)], ids=str
)
def test_an_all_reduce_in_bfloat16_rounds_arrays_but_not_scalars(sizes):
    n = sizes["node"] if sizes else 2
    tree = stacked(n)
    tx = mean_gradients(jaxdec.Gossip(jaxdec.topology.complete(n), wire_dtype="bfloat16"))

    def mean(x):
        return tx.update(x, ())[0]

    def rounded(x):
        return x.astype(jnp.bfloat16).astype(np.float64)

    if sizes is None:
        scalar, *arrays = jaxdec.nodes.simulate(mean, donate_argnums=())(tree)
    else:
        mesh = jaxdec.nodes.make_mesh(**sizes)
        scalar, *arrays = jaxdec.nodes.on_mesh(mean, mesh, donate_argnums=())(tree)
    np.testing.assert_allclose(scalar, tree[0].mean(), atol=1e-6)
    for x, found in zip(tree[1:], arrays, strict=True):
        assert found.dtype == np.float32
        np.testing.assert_allclose(found[-1], rounded(x).mean(0), rtol=2**-8, atol=1e-7)
