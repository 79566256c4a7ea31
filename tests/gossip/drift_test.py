"""`jaxdec.Nodes` stops if its nodes differ under the all-reduce in int4, and only then."""

import jax
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, Mesh

import jaxdec
from jaxdec.algorithms import mean_gradients
from jaxdec.gossip import drift
from tests.references import few_bits as reference

pytestmark = pytest.mark.slow

TARGETS = np.random.default_rng(0).standard_normal((2, 4, 16, 32), np.float32)
SGD = optax.sgd(0.25)


class Trainer:
    """Trains a sharded matrix and a bias. Each node has statistics, and skips its own spikes."""

    def __init__(self, optimizer, kind=AxisType.Auto):
        self.mesh = Mesh(np.reshape(jax.devices(), (4, 2)), ("node", "data"), (kind, kind))
        nodes = jaxdec.Nodes(self.mesh, jaxdec.topology.complete(4), wire_dtype="int4")
        tx = optimizer(mean_gradients(nodes.gossip))

        def train_step(state, target):
            (w, b), own = state["params"], target.mean(0)
            (dw, db), opt_state = tx.update((w - target, b - own), state["opt_state"])
            return dict(params=(w + dw * (own.max() < 10), b + db), opt_state=opt_state, own=own)

        w, b = self.put(np.zeros((16, 32), "f"), None), self.put(np.zeros(32, "f"))
        self.state = nodes.stack(dict(params=(w, b), opt_state=tx.init((w, b)), own=b))
        self.step = nodes.jit(train_step)

    def put(self, x, *leading):
        return jax.device_put(x, jax.NamedSharding(self.mesh, jax.P(*leading, "data")))

    def __call__(self, targets, phase):
        batch = self.put(np.concatenate(targets), "node")
        self.state = jax.block_until_ready(self.step(self.state, batch, phase=phase))


@pytest.mark.oldest
def test_a_nodes_own_skip_is_refused_and_leaves_the_state_intact(monkeypatch):
    monkeypatch.setattr(drift, "_EVERY", 2)
    train, spiked = Trainer(lambda mean: optax.chain(mean, SGD), AxisType.Explicit), +TARGETS[0]
    spiked[2] += 100
    train(TARGETS[0], 0)
    train(spiked, 1)
    train(TARGETS[0], 2)
    with pytest.raises(ValueError, match=r"state\['params'\]\[0\] differs between nodes"):
        train(TARGETS[0], 3)
    assert np.ptp(np.asarray(train.state["params"][0]), 0).any()


def test_microbatches_that_miss_the_all_reduce_are_refused_after_the_first_update():
    train = Trainer(lambda mean: optax.chain(mean, optax.MultiSteps(SGD, 2)))
    train(TARGETS[0], None)
    train(TARGETS[1], 0)
    with pytest.raises(ValueError, match="with phase=None accumulate first"):
        train(TARGETS[0], None)


def test_microbatches_in_the_advised_order_follow_numpy():
    train = Trainer(lambda mean: optax.MultiSteps(optax.chain(mean, SGD), 2))
    for i, phase in enumerate([0, 0, None, 1]):  # A call may also send without an update.
        train(TARGETS[i % 2], phase)
    arrays = np.asarray(train.state["params"][0]), TARGETS.mean(0)
    for found, targets in zip(*(np.split(x, 2, axis=2) for x in arrays), strict=True):
        reference.assert_close(found, reference.descent(0 * targets, targets, 2, "int4"))
