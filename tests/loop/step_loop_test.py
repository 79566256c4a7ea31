"""Tests the loop that takes several steps in one call, against one call per step."""

import itertools
import types

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import TrainingDivergedError
from jaxdec.loop import step_loop
from jaxdec.loop.reporting.metrics import read_records
from tests.support import runs

X = np.random.default_rng(0).normal(size=(50, 3)).astype(np.float32)
SOURCES = {
    "shared": X,
    "own": jaxdec.each_node(lambda node: X[node * 10 : node * 11 + 7]),
    "subset": jaxdec.data.dataset.Subset(jaxdec.data.indexed.ArraySource(X, "x"), np.arange(3, 40)),
}
# The algorithms that gossip, also on graphs that change from step to step.
GOSSIPING = [
    name
    for name, row in jaxdec.algorithms.TABLE.items()
    if row.models_sent and not (row.needs_static_symmetric or row.needs_tree)
]
NEEDED = {"decentlam": {"momentum": 0.5}, "deep_squeeze": {"consensus_rate": 0.1}}


def loss(w, x, key, step):
    return ((x @ w - jax.random.normal(key, x.shape[:1]) - 0.1 * step) ** 2).mean()


def pairs(number):
    order = np.random.default_rng(number).permutation(4)
    return np.kron(np.eye(2), np.full((2, 2), 0.5))[order][:, order]


def fit(**options):
    fields = dict(train=X, test=X, optimizer=optax.adam(0.1), nodes=4, batch_size=8, steps=23)
    fields |= dict(lift="simulate", log_every=6, eval_every=10, verbose=False)
    return jaxdec.fit(np.ones(3, "f"), loss, **fields | options)


@pytest.fixture
def counts(monkeypatch):
    """Gets the number of steps of each call of a loop."""
    found, call = [], step_loop.StepLoop.of_runs

    def counted(loop, calls, count):
        found.extend([count] * len(calls))
        return call(loop, calls, count)

    monkeypatch.setattr(step_loop.StepLoop, "of_runs", counted)
    return found


@pytest.mark.weekly("own-options1")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "options"),
    [
        ("shared", {}),
        ("own", {"local_steps": 3, "delay": 1}),
        ("subset", {"topology": {"name": "ring", "mean_every": 3}}),
        ("shared", {"topology": pairs}),
        ("shared", {"topology": pairs, "participation": 0.75, "local_steps": 2}),
    ],
)
def test_a_loop_computes_what_single_steps_do(source, options, counts):
    expected = fit(train=SOURCES[source], disable_passes="step_loop", **options)
    assert not counts
    found = fit(train=SOURCES[source], **options)
    assert counts == [1, 1, 8, 10, 3]  # The logs of steps 6, 12 and 18 come from within calls.
    np.testing.assert_allclose(found.node(2), expected.node(2), 1e-5)
    for name, curve in runs.untimed(expected.history).items():
        assert found.history[name].keys() == curve.keys()
        np.testing.assert_allclose([*found.history[name].values()], [*curve.values()], 1e-4)


@pytest.mark.slow
@pytest.mark.weekly(
    "*dmsgd", "*adamw", "dsgd*", "m*", "deep_squeeze", "gradient_tracking", "slowmo"
)
@pytest.mark.parametrize("name", GOSSIPING)
def test_each_algorithm_follows_the_topology_in_a_loop(name, counts):
    options = dict(optimizer=name, algorithm={"learning_rate": 0.01} | NEEDED.get(name, {}))
    options |= dict(test=None, steps=9)
    expected = fit(disable_passes="step_loop,shared_executables", **options)
    np.testing.assert_allclose(fit(**options).node(2), expected.node(2), 1e-5)
    assert counts


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"vmapped": False}, {"weight_nodes": "examples"}])
def test_one_program_evaluates_as_several_do(options):
    options = options | dict(train=SOURCES["own"], test={"": X, "few": X[:3]}, eval_batch=16)
    expected = fit(steps=3, disable_passes="step_loop", **options).summary
    found = fit(steps=3, **options).summary
    names = [name for name in expected if name.startswith(("eval/", "consensus"))]
    assert len(names) == 7
    for name in names:
        np.testing.assert_allclose(found[name], expected[name], 1e-5)


@pytest.mark.slow
def test_a_collective_in_the_loss_sees_no_other_model_in_an_evaluation():
    def counting(w, x):
        return ((x @ w) ** 2).mean(), {"count": jax.lax.psum(1.0, "node")}

    fields = dict(train=X, test=X, nodes=4, batch_size=8, steps=1, lift="simulate", verbose=False)
    summary = jaxdec.fit(np.ones(3, "f"), counting, **fields).summary
    assert (summary["eval/count"], summary["eval/count_nodes"]) == (1, [1] * 4)


@pytest.mark.slow
def test_the_bits_do_not_depend_on_where_calls_begin(tmp_path):
    def fail(progress):
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fit(workdir=tmp_path, log_every=1, eval_every=7, callbacks=[fail])
    resumed = fit(workdir=tmp_path, log_every=1, eval_every=7)
    np.testing.assert_array_equal(resumed.node(1), fit(log_every=50, eval_every=50).node(1))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ("vmap", "loop", "switch_gossip")),
        ({"topology": "ring", "train": list(X)}, ("vmap", "loop", "static")),
        ({"local_steps": 2}, ("vmap", "loop", "switch_step")),
        ({"participation": 0.5}, ("vmap", "loop", "data")),
        ({"train": itertools.repeat(X[:8])}, ("vmap", "single", "static")),
        ({"vmapped": False}, ("node_by_node", "single", "static")),
        ({"lift": "mesh"}, ("shard_map", "single", "static")),
    ],
)
def test_the_summary_says_how_the_steps_were_executed(options, expected, counts):
    summary = fit(steps=2, test=None, **options).summary
    assert summary["execution"] == dict(zip(("nodes", "steps", "rounds"), expected, strict=True))
    assert bool(counts) == ("loop" in expected)


def test_convolutions_stay_out_of_the_loop_on_a_cpu(counts):
    def convolving(w, x):
        return jax.numpy.convolve(x[0], w).sum()

    fields = dict(train=X, nodes=4, batch_size=4, steps=2, lift="simulate", verbose=False)
    assert jaxdec.fit(np.ones(2, "f"), convolving, **fields).summary["steps"] == 2
    assert not counts


@pytest.mark.parametrize("step_seconds", [1e-4, 0.03, 2.0])
@pytest.mark.parametrize("log_every", [70, 10**6])
def test_a_call_is_short_enough_for_ctrl_c(step_seconds, log_every, monkeypatch):
    monkeypatch.setattr(step_loop, "CALL_SECONDS", 0.25)
    intervals = dict(log_every=log_every, eval_every=10**6, checkpoint_every=10**6)
    settings = types.SimpleNamespace(steps=2000, profile_steps=0, keep_every=None, **intervals)
    loop = types.SimpleNamespace(capacity=100)
    now, busy_until, taken = 0.0, 0.0, []
    pace = step_loop.StepsPerCall(settings, loop, lambda: now)
    while sum(taken) < 2000:
        taken.append(pace.next_count(sum(taken)))
        now = max(now + 1e-4, busy_until)  # The host waits for the previous call.
        busy_until = now + taken[-1] * step_seconds
        if sum(taken) % log_every == 0:
            now = busy_until
    assert sum(taken) == 2000
    assert max(taken) * step_seconds <= max(0.25, step_seconds)
    assert step_seconds > 1e-3 or len(taken) < 35


def test_a_run_that_diverges_within_a_call_keeps_its_earlier_logs(tmp_path, counts):
    def failing(w, x, step):
        return (w**2).sum() / (step < 7)

    fields = dict(train=X, nodes=4, batch_size=8, steps=12, log_every=2, lift="simulate")
    with pytest.raises(TrainingDivergedError, match="not finite at step 8"):
        jaxdec.fit(np.ones(3, "f"), failing, workdir=tmp_path, verbose=False, **fields)
    assert counts == [1, 1, 10]
    assert [record["step"] for record in read_records(tmp_path)] == [2, 4, 6]
