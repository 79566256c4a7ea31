"""Checks the methods whose momentum follows the learning rate, while that rate changes."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from tests.references import algorithms as reference
from tests.support import execution_modes

N, DIM = 8, 6
A, B = reference.least_squares(N, rows=12, dim=DIM, noise=0.5, seed=0)
X0 = np.random.default_rng(1).standard_normal((N, DIM))
RING, (W,) = jaxdec.topology.ring(N), reference.mixing_matrices("ring", N)

# A warm-up that at most doubles the rate, and a drop to a tenth.
GENTLE = np.array([0.005, 0.01, 0.015, 0.02, 0.02, 0.002, 0.002, 0.003])
# It starts and pauses at 0, and rises 1,000-fold.
ABRUPT = np.array([0, 0, 0.005, 0.02, 0.02, 0, 0, 0.02, 2e-5, 0.02, 0.02])


def _expected(name, rates, x0=X0, **options):
    gradient = reference.least_squares_gradient(A, B)
    return reference.trajectory(name, lambda _: W, x0, gradient, rates.item, len(rates), **options)


def _decentlam(rates, lift="simulate", **options):
    gossip = jaxdec.Gossip(RING, allow_unstable=True)
    with jax.enable_x64(True):
        tx = jaxdec.algorithms.decentlam(gossip, jnp.asarray(rates).take, **options)
        return execution_modes.run(tx, RING, lift, X0, (A, B), len(rates), "strict")


@pytest.mark.parametrize(
    ("options", "lift"),
    [
        pytest.param({}, "simulate", id="plain"),
        pytest.param({"nesterov": True}, "mesh", id="nesterov"),
        pytest.param({"nesterov": True, "order": "awc"}, "simulate", id="awc"),
        pytest.param({"lars": True}, "simulate", id="lars"),
    ],
)
@pytest.mark.gpu("plain")
def test_decentlam_takes_the_steps_of_its_paper(options, lift):
    options = options | dict(momentum=0.8, weight_decay=0.05)
    expected = _expected("papers_decentlam", GENTLE, **options)
    np.testing.assert_allclose(_decentlam(GENTLE, lift, **options), expected, rtol=0, atol=1e-12)


def test_both_forms_of_decentlam_equal_their_references_at_abrupt_rates():
    found = []
    for rescales in True, False:
        options = dict(momentum=0.8, rescale_momentum=rescales)
        found.append(_decentlam(ABRUPT, **options))
        expected = _expected("decentlam", ABRUPT, **options)
        np.testing.assert_allclose(found[-1], expected, rtol=0, atol=1e-12)
    assert abs(found[0] - found[1]).max() > 0.1


def test_decentlam_reaches_consensus_while_the_rate_stays_at_zero():
    last = _decentlam(np.zeros(100), momentum=0.6)[-1]
    np.testing.assert_allclose(last, np.tile(X0.mean(axis=0), (N, 1)), rtol=0, atol=1e-4)


@pytest.mark.parametrize("rates", [GENTLE, ABRUPT], ids=["gentle", "abrupt"])
@pytest.mark.parametrize("name", ["qg_dmsgd", "slowmo"])
def test_the_other_methods_equal_their_references(name, rates):
    options, graph, x0 = execution_modes.ALGORITHMS[name][1], RING, X0
    if name == "slowmo":
        graph, x0 = jaxdec.topology.with_mean(RING, every=2), np.tile(X0[0], (N, 1))
    with jax.enable_x64(True):
        tx = jaxdec.algorithms.by_name(
            name, jaxdec.Gossip(graph), jnp.asarray(rates).take, **options
        )
        found = execution_modes.run(tx, graph, "simulate", x0, (A, B), len(rates), "strict")
    every = {"every": 2} if name == "slowmo" else {}
    expected = _expected(name, rates, x0, **options, **every)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-12)


def _descend(tx, rates=GENTLE):
    """Returns the model of one node after a step on a quadratic loss for each rate."""

    def step(carry, rate):
        x, state = carry
        if hasattr(state, "hyperparams"):
            state = state._replace(hyperparams=state.hyperparams | {"learning_rate": rate})
        updates, state = tx.update(10 * (x - 1), state, x)
        return (x + updates, state), None

    def descend(x):
        return jax.lax.scan(step, (x, tx.init(x)), jnp.float32(rates))[0][0]

    return jaxdec.nodes.simulate(descend)(jnp.zeros((1, 2)))[0]


@pytest.mark.parametrize("nesterov", [False, True])
@pytest.mark.parametrize("injects", [False, True])
def test_decentlam_on_one_node_is_momentum_sgd(nesterov, injects):
    def make(learning_rate):
        gossip = jaxdec.Gossip(jaxdec.topology.isolated(1))
        return jaxdec.algorithms.decentlam(gossip, learning_rate, nesterov=nesterov)

    schedule = jnp.float32(GENTLE).take
    tx = optax.inject_hyperparams(make)(1.0) if injects else make(schedule)
    expected = _descend(optax.sgd(schedule, 0.9, nesterov))
    np.testing.assert_allclose(_descend(tx), expected, rtol=1e-5)


def test_the_gradient_with_respect_to_the_rate_is_that_of_momentum_sgd():
    gossip = jaxdec.Gossip(jaxdec.topology.isolated(1))

    def slope(make):
        return jax.grad(lambda rates: _descend(make(rates.take))[0])(jnp.float32(GENTLE / 1.5**t))

    t = np.arange(len(GENTLE))
    found = slope(lambda schedule: jaxdec.algorithms.decentlam(gossip, schedule))
    np.testing.assert_allclose(found, slope(lambda x: optax.sgd(x, 0.9)), rtol=1e-3)


@pytest.mark.parametrize("name", ["decentlam", "qg_dmsgd", "slowmo"])
def test_a_warm_restart_does_not_blow_up_the_momentum(name):
    targets = jnp.float32(1 + np.random.default_rng(0).normal(size=(N, 64)))
    schedule = optax.join_schedules([optax.cosine_decay_schedule(0.01, 400)] * 2, [400])
    graph = jaxdec.topology.with_mean(RING, every=10) if name == "slowmo" else RING
    tx = jaxdec.algorithms.by_name(name, jaxdec.Gossip(graph, wire_dtype="bfloat16"), schedule)

    def train(x, target):
        def step(carry, t):
            x, state = carry
            updates, state = tx.update(x - target, state, x, phase=t, key=jax.random.key(0))
            return (x + updates, state), ((x[None] - targets) ** 2).mean()

        (x, _), losses = jax.lax.scan(step, (x, tx.init(x)), jnp.arange(500))
        return x, losses

    losses = jaxdec.nodes.simulate(train)(jnp.zeros_like(targets), targets)[1].mean(axis=0)
    assert losses[400:].max() < 1.05 * losses[100:400].max()


def _fit_fields(**options):
    return (
        dict(
            model=np.zeros(2, "f"),
            loss=lambda w, x: ((w[None] - x) ** 2).mean(0).sum() / 2,
            train=jaxdec.each_node(lambda node: np.full((4, 2), node, "f")),
            test=np.ones((4, 2), "f"),
            optimizer="decentlam",
            schedule="cosine",
            nodes=4,
            topology="ring",
            batch_size=4,
            steps=8,
            lift="simulate",
            verbose=False,
        )
        | options
    )


COSINE = (1 + np.cos(np.pi * np.arange(8) / 8)) / 2
TARGETS = np.arange(4.0)[:, None] * np.ones(2)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the best learning rate")
def test_runs_in_a_batch_follow_their_own_rates():
    variants = {"ours": {"algorithm": {"momentum": 0.5}}}
    fields = _fit_fields(validation=np.ones((4, 2), "f"), learning_rates=[0.0, 0.05, 0.2], seeds=1)
    found = jaxdec.compare(**fields, variants=variants).tuning["ours"]
    (ring,) = reference.mixing_matrices("ring", 4)
    for rate, loss in found.items():
        problem = lambda _: ring, 0 * TARGETS, lambda x, _: x - TARGETS, (rate * COSINE).item, 8
        x = (
            reference.trajectory("papers_decentlam", *problem, momentum=0.5)[-1]
            if rate
            else 0 * TARGETS
        )
        assert loss == pytest.approx(np.square(x.mean(axis=0) - 1).sum() / 2, rel=1e-4)
    assert len(found) == 3


@pytest.mark.slow
def test_an_absent_node_catches_up_with_the_rate():
    """Without links, a node takes the steps of momentum SGD whenever it is present."""
    algorithm = {"learning_rate": 0.1, "momentum": 0.5}
    fields = _fit_fields(algorithm=algorithm, participation=0.5, topology="isolated")
    fields["allow_unstable"] = True
    found, expected = (jaxdec.fit(**fields | {"optimizer": x}) for x in ("decentlam", "dmsgd"))
    for node in range(1, 4):
        assert expected.node(node).all()
        np.testing.assert_allclose(found.node(node), expected.node(node), rtol=1e-5)
