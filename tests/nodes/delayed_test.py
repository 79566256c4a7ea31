"""A user's own step under `jaxdec.Nodes`, with the delayed all-reduce around its optimizer."""

import jax
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, Mesh

import jaxdec
from jaxdec.algorithms import delayed_allreduce
from jaxdec.gossip import drift
from tests.references import delayed as delayed_reference
from tests.references import few_bits as few_bits_reference

pytestmark = pytest.mark.slow

TARGETS = np.random.default_rng(0).standard_normal((2, 4, 16, 32), np.float32)
START = np.zeros((16, 32), np.float32)
SGD = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.25, 0.5))


def train(optimizer, phases, kind=AxisType.Auto):
    """Returns a sharded matrix after steps on ½‖w − target‖², with the two targets in turn."""
    mesh = Mesh(np.reshape(jax.devices(), (4, 2)), ("node", "data"), (kind, kind))
    nodes = jaxdec.Nodes(mesh, jaxdec.topology.complete(4), wire_dtype="int4")
    tx = optimizer(nodes.gossip)

    def train_step(state, target):
        w, opt_state = state
        gradient = (np.eye(16, dtype="f") @ (w - target)).astype(w.dtype)  # Something to overlap.
        updates, opt_state = tx.update(gradient, opt_state, w)
        return optax.apply_updates(w, updates), opt_state

    def put(x, rows):
        return jax.device_put(x, jax.NamedSharding(mesh, jax.P(rows, "data")))

    w = put(START, None)
    state, step = nodes.stack((w, tx.init(w))), nodes.jit(train_step)
    for i, phase in enumerate(phases):
        batch = put(np.concatenate(TARGETS[i % 2]), "node")
        state = jax.block_until_ready(step(state, batch, phase=phase))
    return np.asarray(state[0])


def assert_follows_numpy(found, targets):
    inner = delayed_reference.momentum(lambda count: 0.25, 0.5, decay=0.1)
    for part in slice(16), slice(16, 32):

        def gradient(t, Y, part=part):
            return Y - targets[t][..., part]

        wanted = delayed_reference.trajectory(
            START[:, part], gradient, 4, len(targets), inner, "int4"
        )
        few_bits_reference.assert_close(found[..., part], wanted[-1])


@pytest.mark.oldest
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit], ids=["auto", "explicit"])
def test_it_follows_numpy_without_a_warning_of_drift(kind, monkeypatch):
    monkeypatch.setattr(drift, "_EVERY", 1)
    found = train(lambda gossip: delayed_allreduce(SGD, gossip), range(4), kind)
    assert_follows_numpy(found, TARGETS[[0, 1, 0, 1]])


def test_microbatches_in_the_advised_order_follow_numpy():
    found = train(lambda gossip: optax.MultiSteps(delayed_allreduce(SGD, gossip), 2), [None, 0] * 3)
    assert_follows_numpy(found, [TARGETS.mean(0)] * 3)


def test_microbatches_that_miss_the_all_reduce_are_refused(monkeypatch):
    monkeypatch.setattr(drift, "_EVERY", 1)
    with pytest.raises(ValueError, match="with phase=None accumulate first"):
        train(lambda gossip: delayed_allreduce(optax.MultiSteps(SGD, 2), gossip), [None, 0] * 3)
