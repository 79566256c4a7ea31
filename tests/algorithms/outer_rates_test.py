"""Checks the stability of outer rates against training on a quadratic loss in NumPy."""

import contextlib
import itertools

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.algorithms import outer_rates
from jaxdec.contrib.peers.protocol import tallies
from tests.references import local_steps as local_steps_reference

EVERY, ROUNDS = 6, 150
FACTORS = np.array([0, 0.05, 0.1, 0.2, 0.3, 0.5, 0.7, 0.9])  # Of the error, per local step.


def _growth_in_training(rate, momentum, delay):
    errors = local_steps_reference.trajectory(
        "nesterov",
        [np.eye(1)],
        np.ones((1, len(FACTORS))),
        lambda x, t: FACTORS * x,
        EVERY * ROUNDS,
        **dict(every=EVERY, rate=rate, momentum=momentum, delay=delay),
    )
    earlier, later = (np.abs(part).max() for part in np.split(np.array(errors)[-600:], 2))
    return (later / earlier) ** (EVERY / 300)


@pytest.mark.parametrize("delay", [0, 3, 5, 6])
def test_the_warning_predicts_divergence(delay):
    for rate, momentum in itertools.product((0.3, 1.0, 1.3, 1.7), (0.0, 0.5, 0.9)):
        found = _growth_in_training(rate, momentum, delay)
        assert (outer_rates.instability(rate, momentum, EVERY, delay) is None) == (found < 1.001)
        if found > 1.001:
            predicted = outer_rates.growth(rate, momentum, EVERY, delay)
            assert predicted == pytest.approx(found, rel=0.02)


def test_suggested_values_are_stable():
    for nodes, every, share in itertools.product((1, 4, 1000), (1, 10, 500), (0, 0.9, 1)):
        delay = int(share * every)
        values = outer_rates.suggested(nodes, every, delay)
        assert outer_rates.instability(*values, every, delay) is None


def _largest_error_with_stale_updates(rate, momentum, late, staleness, stale_share):
    """Trains two equal peers, of which the slow one's updates count `staleness` rounds late.

    `late` is the delay as a share of a round. Each entry has its own factors per round.
    """
    job = tallies.Sharing(1, 99, 1, 0, 0, 0, "", tallies.Closing(1.0), stale_share=stale_share)
    since = {"fresh": 98, "stale": 98 - staleness}
    marks = {name: tallies.UpdateDeclaration("", 1.0, 1.0, 1.0, 99, since[name]) for name in since}
    weights = tallies.tally_of(job, marks, None).weights
    factors = np.array(np.meshgrid(*[[1e-6, 0.01, 0.1, 0.3, 0.6, 0.9, 1]] * 2))
    x = np.ones_like(factors)
    z = x[0]
    m = 0
    for round_ in range(300):
        x = x * factors ** (1 - late)
        fresh = z - x[0]
        if round_ % (staleness + 1) == 0:
            stale = z - x[1]
        x = x * factors**late
        counts = round_ % (staleness + 1) == staleness
        d = np.average([fresh, stale], 0, weights) if counts else fresh
        m = momentum * m + d
        step = rate * (d + momentum * m)
        z = z - step
        x = x - step + np.array([fresh, counts * stale])
    return np.abs(z).max()


@pytest.mark.parametrize("nodes", [2, 8, 1000])
def test_suggested_values_are_stable_if_half_of_the_updates_are_stale(nodes):
    for delay, staleness in itertools.product((0, 5, 15), (1, 2, 4)):
        rate, momentum = outer_rates.suggested(nodes, 30, delay)
        share = (1 - momentum) / rate
        assert _largest_error_with_stale_updates(rate, momentum, delay / 30, staleness, share) < 1.1
    assert _largest_error_with_stale_updates(1.0, 0.9, 0.5, staleness=1, stale_share=1) > 1e3


def test_fit_refuses_a_rate_that_only_the_delay_makes_unstable():
    assert outer_rates.instability(1.3, 0.75, every=2) is None
    with pytest.raises(ValueError, match=r"1.3 with momentum 0.75 is unstable .* below 1.15; "):
        jaxdec.fit(
            jnp.ones(2),
            lambda x, batch: jnp.sum(x**2),
            train=np.ones(2),
            optimizer=optax.sgd(0.1),
            outer={"learning_rate": 1.3},
            **dict(nodes=2, batch_size=2, steps=4, local_steps=2, delay=2, lift="simulate"),
        )


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_an_outer_optimizer_refuses_the_rates_that_are_unstable_without_a_delay(momentum):
    gossip = jaxdec.Gossip(jaxdec.topology.complete(2))
    for rate in 1.3, 1.4, 1.9, 2.1:
        grows = outer_rates.growth(rate, momentum, EVERY) > 1
        with pytest.raises(ValueError, match="unstable") if grows else contextlib.nullcontext():
            jaxdec.algorithms.outer.diloco(gossip, rate, momentum)
