"""Tests that sending early changes the order of a step, but not its results."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.config import communication
from jaxdec.xla.scheduling import early_send
from jaxdec.xla.tracing import jaxprs
from tests.programs import early_gossip
from tests.support import gpus

pytestmark = pytest.mark.oldest

NODES, LAYERS = 4, 8
RNG = np.random.default_rng(0)
WEIGHTS = list(RNG.normal(size=(LAYERS, NODES, 16, 16)).astype(np.float32) / 4)
BATCH = RNG.normal(size=(NODES, 64, 16)).astype(np.float32)


def loss(weights, x):
    for w in weights:
        x = jnp.tanh(x @ w)
    return jnp.mean(x**2)


def products_before_sends(order, wire_dtype=None, clip_norm=None):
    """Checks a step's result, and counts the products that need not wait for each message."""
    options = {"wire_dtype": wire_dtype, "parts": LAYERS, "safeguards": False}  # As in a run.
    gossip = jaxdec.Gossip(jaxdec.topology.ring(NODES), **options)
    tx = jaxdec.algorithms.decentlam(gossip, 0.1, order=order, clip_norm=clip_norm)

    def step(weights, state, x):
        updates, state = tx.update(jax.grad(loss)(weights, x), state, weights, phase=0)
        return optax.apply_updates(weights, updates), state

    early = early_send.send_early(step, "node", encodes=gossip.is_quantized, groups=False)
    mesh = jaxdec.nodes.make_mesh(node=NODES, devices=jax.devices()[:NODES])
    arguments = WEIGHTS, jax.vmap(tx.init)(WEIGHTS), BATCH
    plain, early = (
        jaxdec.nodes.on_mesh(f, mesh, donate_argnums=(), disable_passes="all")
        for f in (step, early)
    )
    found, expected = early(*arguments)[0], plain(*arguments)[0]
    np.testing.assert_allclose(found, expected, atol=1e-6)
    everything = jaxprs.walk(jax.make_jaxpr(early)(*arguments).eqns)
    equations = max(map(jaxprs.inner_of, everything), key=len)
    products = [x for x in equations if jaxprs.work_of(x)]
    counts = set()
    for send in (x for x in equations if x.primitive.name == "ppermute"):
        barriers = [
            x for x in jaxprs.ancestors([send], equations) if x.primitive.name == "jaxdec_barrier"
        ]
        waiting = jaxprs.descendants(barriers[-1:], equations)
        counts.add(len(products) - sum(bool(jaxprs.work_of(x)) for x in waiting))
    return sorted(counts), len(products)


@pytest.mark.parametrize("wire_dtype", [None, "int4"])
def test_half_of_the_layers_leave_in_the_middle_of_the_backward_pass(wire_dtype):
    (first, second), products = products_before_sends("atc", wire_dtype)
    assert abs(first - 2 * LAYERS) <= 1
    assert second == products


def test_the_forward_pass_waits_only_for_quantized_messages():
    assert products_before_sends("awc", "int4")[0] == [0]
    counts, products = products_before_sends("awc")
    assert counts == [products]


def test_messages_that_all_need_the_last_gradient_get_no_barrier():
    counts, products = products_before_sends("atc", clip_norm=0.1)
    assert counts == [products]


@pytest.mark.slow
@pytest.mark.weekly("float32", "accumulation", "clipping", "awc", "int8")
@pytest.mark.parametrize("case", early_gossip.CASES)
def test_a_run_is_the_same_with_the_barriers_of_gpus(case, monkeypatch):
    can_send = communication._can_send_early
    monkeypatch.setattr(communication, "_can_send_early", lambda x, _: can_send(x, "gpu"))
    early_gossip.compare(case, nodes=3)


@gpus.NEEDS_EMULATOR
@pytest.mark.gpu("int4", only=True)
@pytest.mark.gpu("float32", "accumulation", "clipping", "awc", "int8", only=True, long=True)
@pytest.mark.parametrize("case", early_gossip.CASES)
def test_two_hosts_with_two_gpus_train_the_same(case):
    output = gpus.run_on_hosts("-m", early_gossip.__name__, case)
    assert output.count("the parameters agree") == 2


@pytest.mark.gpu(only=True, cards=6, long=True)
@pytest.mark.parametrize("case", ["float32", "int4"])
def test_gpus_send_early_to_two_neighbours(case):
    early_gossip.compare(case, nodes=3)
