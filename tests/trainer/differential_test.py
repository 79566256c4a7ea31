"""`fit` matches a plain loop, also on a mesh, for models that drawn_models_test.py lacks."""

import functools

import equinox as eqx
import flax.linen as nn
import jax
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from tests.support import runs
from tests.support.families import FAMILIES, LinenResNet, bound, linen_loss
from tests.support.plain_loops import linen_loop

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
TEST, *BATCHES = (
    {"x": RNG.normal(size=(8, 4, 4)).astype(np.float32), "label": RNG.integers(3, size=8)}
    for _ in range(4)
)
# Unlike Adam, this would show a gradient that is off by a factor.
TX = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.05, momentum=0.9))
close = functools.partial(np.testing.assert_allclose, rtol=2e-5, atol=2e-6)


@pytest.fixture(autouse=True)
def _broadcast_as_users_do():
    with jax.numpy_rank_promotion("allow"):
        yield


def fit(model, loss, **fields):
    fields = {"optimizer": TX, "steps": 3, "batch_size": 8, "log_every": 1} | fields
    return jaxdec.fit(model, loss, train=iter(BATCHES), test=TEST, **fields)


def arrays(model):
    if isinstance(model, nnx.Module):
        model = nnx.state(model, nnx.Not(nnx.RngState))
    elif isinstance(model, nn.Module):
        model = nn.unbox(model.variables)
    return {path: x for path, x in jax.tree.leaves_with_path(model) if eqx.is_array(x)}


def assert_same_model(ours, theirs):
    ours, theirs = arrays(ours), arrays(theirs)
    assert ours
    assert ours.keys() == theirs.keys()
    for path in ours:
        close(ours[path], theirs[path], err_msg=jax.tree_util.keystr(path))


def assert_matches_loop(result, model, history, scores):
    assert_same_model(result.model, model)
    for name, score in scores.items():
        close(list(result.history[f"train/{name}"].values()), [step[name] for step in history])
        close(result.summary[f"eval/{name}"], score)


@pytest.mark.weekly("nnx-lstm", "linen-experts", "equinox-vae")
@pytest.mark.parametrize("family", FAMILIES)
def test_one_node_matches_the_plain_loop(family):
    make, loss, loop = FAMILIES[family]
    model = make()
    result = fit(model, loss, nodes=1)
    assert_matches_loop(result, *loop(model, loss, TX, BATCHES, TEST))


@functools.cache
def simulated(family):
    make, loss, _ = FAMILIES[family]
    return fit(make(), loss, nodes=2, lift="simulate")


@pytest.mark.weekly(
    "nnx-lstm-{}",
    "linen-*",
    "equinox-vae-*",
    "pytree-ctc-{}",
    "pytree-ctc-{'data': 2, 'model': 2}",
    "equinox-resnet*",
)
@pytest.mark.parametrize(
    ("family", "mesh"),
    [
        *((family, {}) for family in FAMILIES),
        ("pytree-ctc", {"data": 2, "model": 2}),
        ("nnx-lstm", {"model": 2}),
        ("equinox-resnet", {"data": 2}),
    ],
    ids=str,
)
def test_a_mesh_matches_the_simulation(family, mesh):
    make, loss, _ = FAMILIES[family]
    ours, theirs = fit(make(), loss, nodes=2, lift="mesh", mesh=mesh), simulated(family)
    for node in range(2):
        assert_same_model(ours.node(node), theirs.node(node))
    for name in theirs.history.keys() - set(runs.TIMES):
        close(*(list(each.history[name].values()) for each in (ours, theirs)), err_msg=name)


@pytest.mark.parametrize(
    "fields", [{"lift": "mesh"}, {"lift": "simulate", "vmapped": False}], ids=["mesh", "simulate"]
)
def test_batch_norm_over_nodes_matches_one_large_batch(fields):
    model = bound(LinenResNet(axis_name="node"))
    result = fit(model, linen_loss, nodes=2, algorithm={"order": "atc"}, **fields)
    assert_matches_loop(result, *linen_loop(bound(LinenResNet()), linen_loss, TX, BATCHES, TEST))
