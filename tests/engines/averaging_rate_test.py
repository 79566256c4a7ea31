"""Asynchronous runs report how often their workers average, and warn if that is rare."""

import warnings

import numpy as np
import optax
import pytest

import jaxdec
from configs import default
from jaxdec.engines.asynchronous.averaging_rate import FIRST_STEPS
from jaxdec.engines.asynchronous.worker import Worker
from jaxdec.engines.simulator.timing import simulate_timing


def said(f, *args, **kwargs):
    """Returns the result of a call, and its warnings about averaging."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = f(*args, **kwargs)
    return result, [str(x.message) for x in caught if "average their models" in str(x.message)]


def simulated(steps_per_transfer, steps=2 * FIRST_STEPS, nodes=4, **asynchronous):
    config = default.get_config()
    config.update(engine="async", nodes=nodes, steps=steps, asynchronous=asynchronous)
    config.update(algorithm={"name": "dsgd"}, topology={"name": "complete_bipartite"})
    config.clock.update(seconds=1.0, bandwidth=1e9, model_bytes=steps_per_transfer * 1e9)
    return said(simulate_timing, config)


def test_a_slow_network_is_named_once_with_its_remedies():
    summary, [warning] = simulated(10, nodes=2)
    assert summary["averages_per_step"] == pytest.approx(0.1, abs=0.02)
    assert all(x in warning for x in ("wire_dtype='int8'", "mesh.data", "mode='strict'"))


@pytest.mark.parametrize(
    "fields",
    [
        dict(steps_per_transfer=0.1),
        dict(steps_per_transfer=10, mode="strict"),
        dict(steps_per_transfer=10, steps=FIRST_STEPS - 1),
        dict(steps_per_transfer=0.1, slow_factor=30.0),
        dict(steps_per_transfer=0.1, slow_factor=30.0, nodes=8),
    ],
)
def test_other_runs_stay_quiet(fields):
    assert not simulated(**fields)[1]


@pytest.mark.slow
def test_threads_warn_too(monkeypatch, unpaced):
    def waiting(worker, peer, ask=Worker._exchange_with):
        worker.computed.wait()
        return ask(worker, peer)

    monkeypatch.setattr(Worker, "_exchange_with", waiting)
    fields = dict(engine="async", topology="complete_bipartite", nodes=2, steps=FIRST_STEPS + 5)
    fields |= dict(train=np.ones((8, 1), "f"), optimizer=optax.sgd(0.1), batch_size=2)
    result, found = said(jaxdec.fit, np.ones(1, "f"), lambda w, x: (x @ w).sum(), **fields)
    assert result.summary["averages_per_step"] < 0.05
    assert len(found) == 1
