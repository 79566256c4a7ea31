"""Compares asynchronous simulations in one compiled loop with those of a call for each event."""

import flax.linen as nn
import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.engines.simulator import event_buffer
from jaxdec.run import execution
from jaxdec.run.run_data import RunData

X = np.random.default_rng(0).normal(size=(100, 3)).astype(np.float32)
# An exchange takes about as long as a gradient, so that they often overlap.
CLOCK = {"seconds": 1.0, "spread": 0.3, "latency": 0.8}
CASES = {
    "delta": {"asynchronous": {"slow_factor": 4.0, "schedule": "global"}},
    "strict": {"asynchronous": {"mode": "strict"}, "topology": "complete_bipartite"},
    "server": {"engine": "spmd", "steps": 12, "clock": CLOCK | {"method": "parameter_server"}},
    "own data": {"train": jaxdec.each_node(lambda node: X[node * 10 : node * 11 + 17])},
    "bfloat16": {"wire_dtype": "bfloat16", "steps": 3},  # Rounding soon amplifies differences.
    "int8": {"wire_dtype": "int8", "steps": 3},
    "wait-free": {"engine": "spmd", "clock": CLOCK | {"method": "wait_free"}},
}


class Net(nn.Module):
    @nn.compact
    def __call__(self, x, train=False):
        x = nn.BatchNorm(not train, momentum=0.5)(nn.Dense(4, use_bias=False)(x))
        return nn.Dense(1)(nn.Dropout(0.2)(nn.tanh(x), not train))[:, 0]


def loss(model, x, train, step):
    return ((model(x, train) - x[:, 0] - 0.01 * step) ** 2).mean()


def fit(**fields):
    usual = dict(train=X, test=X, optimizer=optax.sgd(optax.linear_schedule(0.05, 0, 50), 0.5))
    usual |= dict(engine="async", clock=CLOCK, topology="ring", nodes=4, batch_size=16, steps=37)
    return jaxdec.fit(Net(), loss, log_every=25, eval_every=25, verbose=False, **usual | fields)


@pytest.mark.slow
@pytest.mark.gpu("delta", "wait-free")
@pytest.mark.weekly("strict", "bfloat16", "int8", "wait-free")
@pytest.mark.parametrize("case", CASES)
def test_a_tape_computes_what_replicas_do(case, monkeypatch):
    calls, note = [], event_buffer.EventBuffer.add_update
    monkeypatch.setattr(
        event_buffer.EventBuffer, "add_update", lambda *args: calls.append(None) or note(*args)
    )
    with monkeypatch.context() as patch:  # The batches then come from the real workers' readers.
        patch.setattr(RunData, "reads_table", False)
        patch.setattr(RunData, "resident", None)
        expected = fit(**CASES[case])
    assert not calls
    found = fit(**CASES[case])
    assert calls
    for name, curve in expected.history.items():
        assert found.history[name].keys() == curve.keys()
        np.testing.assert_allclose([*found.history[name].values()], [*curve.values()], 1e-4)
    for node in range(4):
        np.testing.assert_allclose(found.node(node)(X), expected.node(node)(X), atol=1e-5)
    states = (jax.tree.leaves(each.optimizer_state(0)) for each in (found, expected))
    for ours, theirs in zip(*states, strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-5)


@pytest.mark.slow
def test_only_a_long_run_of_a_small_convolution_is_taped_on_a_cpu(monkeypatch):
    def train():
        fields = dict(train=X, engine="async", clock=CLOCK, topology="chain", nodes=2, steps=3)
        return jaxdec.fit(np.ones(2, "f"), convolving, batch_size=2, verbose=False, **fields)

    def convolving(w, x):
        return jax.numpy.convolve(x[0], w).var()

    short = train()
    monkeypatch.setattr(execution, "MIN_BUFFERED_GRADIENTS", 6)
    long = train()
    monkeypatch.setattr(execution, "MAX_BUFFERED_FLOPS", 1)
    steps = [x.summary["execution"]["steps"] for x in (short, long, train())]
    assert steps == ["single", "tape", "single"]
    np.testing.assert_allclose(long.model, short.model, 1e-6)
