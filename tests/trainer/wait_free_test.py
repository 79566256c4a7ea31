"""Compares methods on wait-free workers with an event loop in NumPy, and counts their bytes."""

import functools
import inspect
import pathlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from experiments.wait_free import run as experiment
from experiments.wait_free.run import swift
from jaxdec.engines.simulator import wait_free_workers
from jaxdec.engines.simulator.clock import GradientTimes
from jaxdec.engines.simulator.timing import simulate_timing
from jaxdec.errors import ConfigError
from jaxdec.runtime_model.compute import Compute
from jaxdec.trainer.trainer import simulate
from tests.references import wait_free as wait_free_reference

pytestmark = pytest.mark.filterwarnings("ignore:the workers' shares of the gradients")

N, SIZE, STEPS, SLOW = 5, 3, 12, 4.0
TARGETS = np.random.default_rng(0).normal(size=(N, SIZE))
START = np.array([3.0, -2.0, 1.0])
RING, CHAIN = (jaxdec.topology.by_name(name, N).matrix(0) for name in ("ring", "chain"))
ONE_WAY = 0.6 * np.eye(N) + 0.3 * np.roll(np.eye(N), 1, 1) + 0.1 * np.roll(np.eye(N), 2, 1)
UNBALANCED = np.eye(N) / 2 + np.outer([1, 1, 1, 1, 4], np.ones(N)) / 16
FAST = dict(bandwidth=1e4, latency=0.01, slow_link=1.0)
# A model takes longer to send than a gradient to compute, and several are on their way at once.
CONGESTED = dict(bandwidth=20.0, latency=3.1, slow_link=1.7)
Tx = optax.GradientTransformationExtraArgs

MANUAL = pathlib.Path(__file__).parents[2] / "docs/wait-free.md"


def fit(optimizer, clock=FAST, **fields):
    usual = dict(model=START, loss=lambda w, batch: ((w - batch[0]) ** 2).sum() / 2)
    usual |= dict(train=jaxdec.each_node(lambda i: TARGETS[[i]]), nodes=N, batch_size=N)
    usual |= dict(topology="ring", steps=STEPS, eval_every=4, verbose=False)
    usual |= dict(asynchronous={"slow_factor": SLOW})
    clock = {"method": "wait_free", "seconds": 1.0, "spread": 0.3} | clock
    with jax.enable_x64():
        return jaxdec.fit(optimizer=optimizer, clock=clock, **usual | fields)


def assert_matches(result, matrix, update, state, link):
    times = GradientTimes(N, Compute(1.0, 0.3), SLOW).next
    speeds = np.array([link["slow_link"], *[1] * (N - 1)]) / link["bandwidth"]
    models, seconds, sent = wait_free_reference.simulate(
        matrix, update, [START] * N, [state] * N, STEPS, times, speeds, link["latency"]
    )
    with jax.enable_x64():
        np.testing.assert_allclose([result.node(i) for i in range(N)], models, atol=1e-12, rtol=0)
    assert result.summary["virtual_seconds"] == pytest.approx(seconds, rel=1e-12)
    assert result.summary["bytes_sent_per_node"] == sent / N


def pull(matrix, i, own, theirs):
    return sum(matrix[i, j] * (x - own) for j, x in theirs.items())


def gradients(result):
    return np.round(np.array(result.summary["gradient_share_workers"]) * N * STEPS).astype(int)


@pytest.mark.parametrize(("period", "link"), [(1, FAST), (2, CONGESTED)], ids=["fast", "congested"])
def test_the_manuals_swift_matches_numpy(period, link):
    def update(i, count, step, x, momentum, talk):
        gradient, theirs = x - TARGETS[i], talk("model", lambda j: x)
        if count % period == period - 1:
            x = x + pull(RING, i, x, theirs)
        momentum = 0.9 * momentum + gradient + 0.01 * x
        return x - 0.1 * momentum, momentum

    inner = optax.chain(optax.add_decayed_weights(0.01), optax.sgd(0.1, 0.9))
    result = fit(swift(inner, period), link)
    assert_matches(result, RING, update, 0, link)
    posted = STEPS * 2 * START.nbytes  # Each gradient sends the model to two neighbours.
    sent = result.summary["bytes_sent_per_node"]
    assert sent == posted if link is FAST else sent < 0.9 * posted
    source = inspect.getsource(swift)
    assert source in MANUAL.read_text()
    assert source.count("\n") <= 20


def three_calls(gossip):
    """Uses a period, a rule that is not linear, state per edge, and both counts of steps."""

    def update(grads, duals, x, *, phase, step):
        me, peers = jax.lax.axis_index("node"), gossip.peers[:, None]
        mixed = gossip(x, phase, every=3)
        theirs, weights = gossip.neighbours({"first": x[:1]}, phase)
        clipped = weights @ jnp.clip(theirs["first"] - x[0], -0.2, 0.2)
        rows, weights = gossip.send(duals + (1 + peers) * x[None] / 10, phase)
        duals = jnp.where(weights[:, None] > 0, rows / 2, duals)
        rate = 0.3 / (1 + step) + 0.01 * phase / (1 + me)
        return mixed + clipped + weights @ duals - rate * grads, duals

    return Tx(lambda x: jnp.zeros((gossip.slots, SIZE)), update)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("matrix", "link", "schedule", "is_buffered"),
    [
        (CHAIN, FAST, "global", True),
        (CHAIN, CONGESTED, "local", False),
        (ONE_WAY, CONGESTED, "global", True),
    ],
    ids=["chain", "congested", "one-way"],
)
def test_each_call_has_its_own_mailbox(matrix, link, schedule, is_buffered, monkeypatch):
    def update(i, count, step, x, duals, talk):
        change = pull(matrix, i, x, talk("model", lambda j: x)) if count % 3 == 2 else 0
        for j, first in talk("first", lambda j: x[:1]).items():
            change = change + matrix[i, j] * np.clip(first - x[0], -0.2, 0.2)
        rows = talk("edge", lambda j: duals.get(j, 0) + (1 + j) * x / 10)
        duals = {j: row / 2 for j, row in rows.items()}
        change = change + sum(matrix[i, j] * dual for j, dual in duals.items())
        rate = 0.3 / (1 + (step if schedule == "global" else count)) + 0.01 * count / (1 + i)
        return x + change - rate * (x - TARGETS[i]), duals

    asynchronous = {"slow_factor": SLOW, "schedule": schedule}
    monkeypatch.delattr(wait_free_workers, "OneByOne" if is_buffered else "Buffered")
    passes = {} if is_buffered else {"disable_passes": ("step_loop",)}
    result = fit(three_calls, link, topology=matrix, asynchronous=asynchronous, **passes)
    assert_matches(result, matrix, update, {}, link)
    if link is FAST:
        counts, degrees = gradients(result), np.array([1, 2, 2, 2, 1])
        numbers = counts // 3 * SIZE + counts * (1 + SIZE)
        assert result.summary["bytes_sent_per_node"] == 8 * (degrees @ numbers) / N


@pytest.mark.slow
@pytest.mark.weekly("step")
@pytest.mark.filterwarnings("ignore:the optimizer communicates in a branch")
@pytest.mark.parametrize("by", ["step", "model"])
def test_the_phase_may_depend_on_the_worker_the_step_or_the_model(by):
    def phase_of(worker, step, x):
        return worker + (step if by == "step" else (x[0] > 2).astype(int))

    def method(gossip):
        def update(grads, state, x, *, step, **_):
            phase = phase_of(jax.lax.axis_index("node"), step, x)
            return gossip(x, phase, every=2) - 0.1 * grads, state

        return Tx(lambda x: (), update)

    def update(i, count, step, x, state, talk):
        change = pull(RING, i, x, talk("model", lambda j: x)) if phase_of(i, step, x) % 2 else 0
        return x + change - 0.1 * (x - TARGETS[i]), state

    assert_matches(fit(method), RING, update, None, FAST)


@pytest.mark.slow
@pytest.mark.parametrize("is_named", [False, True])
def test_plain_optimizers_follow_the_runs_schedule_and_round_their_messages(is_named):
    def update(i, count, step, x, state, talk):
        x = x - (0.1 if step < 6 else 0.01) * (x - TARGETS[i])
        own = x.astype(np.float32)
        theirs = talk("model", lambda j: own)
        return x + pull(RING, i, own.astype(float), theirs), state

    optimizer = optax.sgd(lambda step: jnp.where(step < 6, 0.1, 0.01))
    fields = dict(algorithm={"order": "atc"})
    if is_named:
        optimizer = "dsgd"
        fields = dict(algorithm={"learning_rate": 0.1})
        fields["schedule"] = {"name": "steps", "boundaries": (6,)}
    assert_matches(fit(optimizer, wire_dtype="float32", **fields), RING, update, None, FAST)


@pytest.mark.slow
def test_model_bytes_slows_the_links_and_is_not_counted():
    method = swift(optax.sgd(0.1))
    scaled = fit(method, CONGESTED | dict(model_bytes=8.0 * START.nbytes, bandwidth=160.0))
    np.testing.assert_equal(scaled.history, fit(method, CONGESTED).history)
    of_pairs = {"averages_per_step", "own_staleness_mean", "own_staleness_max"}
    assert not of_pairs & {*scaled.history, *scaled.summary}


@pytest.mark.slow
def test_a_module_with_weighted_batches_sends_int8():
    def method(gossip):
        def update(grads, state, params, *, phase, key, **extra):
            mixed = gossip.mixed(optax.tree.add_scale(params, -0.1, grads), phase, key)
            return optax.tree.sub(mixed, params), state

        return Tx(lambda params: (), update)

    def loss(model, batch):
        return ((model(batch) - 1) ** 2).mean(), {"weight": jnp.float32(len(batch))}

    model = nnx.Linear(SIZE, 1, rngs=nnx.Rngs(0))
    result = fit(method, model=model, loss=loss, wire_dtype="int8", train=TARGETS, log_every=4)
    assert result.history["train/loss"][STEPS] < result.history["train/loss"][4] / 2
    each = (SIZE + 4) + (1 + 4)  # A byte per entry, and a scale per array.
    assert result.summary["bytes_sent_per_node"] == STEPS * 2 * each


@pytest.mark.slow
def test_a_restored_run_resumes_to_the_bit_and_continues_the_count_of_bytes(tmp_path):
    train = functools.partial(fit, three_calls, topology="chain")
    source = train(CONGESTED, workdir=tmp_path / "source", callbacks=[lambda progress: True])
    train = functools.partial(train, FAST, restore=tmp_path / "source")
    with pytest.raises(ZeroDivisionError):
        train(workdir=tmp_path / "run", callbacks=[lambda progress: 1 / 0])
    resumed, whole = train(workdir=tmp_path / "run"), train()
    np.testing.assert_equal([resumed.history, resumed.summary], [whole.history, whole.summary])
    with jax.enable_x64():
        np.testing.assert_equal(resumed.optimizer_state(1), whole.optimizer_state(1))
    counts = np.round(np.array(whole.summary["gradient_share_workers"]) * N * (STEPS - 4))
    numbers = ((4 + counts) // 3 - 1) * SIZE + counts * (1 + SIZE)
    expected = source.summary["bytes_sent_per_node"] + 8 * (numbers @ [1, 2, 2, 2, 1]) / N
    assert whole.summary["bytes_sent_per_node"] == pytest.approx(expected, abs=1)


@pytest.mark.slow
def test_compare_and_simulate_run_wait_free_workers(tmp_path):
    fields = dict(train=TARGETS, nodes=N, batch_size=N, steps=6, topology="ring", verbose=False)
    fields |= dict(model=np.float32(START), loss=lambda w, x: ((w - x[0]) ** 2).sum())
    wait_free = dict(optimizer=swift(optax.sgd(0.1)), clock={"method": "wait_free", "spread": 0.3})
    study = jaxdec.compare(**fields, variants={"SWIFT": wait_free}, seeds=2)
    alone = jaxdec.fit(**fields, **wait_free, seed=1)
    np.testing.assert_equal(study.results["SWIFT"][1].history, alone.history)
    config = jaxdec.default_config()
    config.update(nodes=3, steps=2, batch_size=6, clock={"method": "wait_free"})
    config.topology.name, config.clock.model_bytes = "ring", 100.0
    assert simulate(config, tmp_path)["bytes_per_gradient"] == pytest.approx(200)
    with pytest.raises(ConfigError, match="timing without training"):
        simulate_timing(config)


@pytest.mark.slow
@pytest.mark.weekly(reason="it repeats the tests above on the study's model")
def test_the_study_stops_at_its_target():
    data = {"x": np.ones((512, 784), np.float32), "y": np.zeros(512, np.int32)}
    overrides = {"method": "wait_free", "slow_factor": 1.0, "algorithm.learning_rate": 0.01}
    line = experiment.measure(overrides | {"seed": 0}, data, data)
    assert line["steps"] == 4
    assert line["seconds_to_loss"] == pytest.approx(0.8, abs=0.1)


def calling(call):
    def method(gossip):
        def update(grads, state, x, *, phase, key):
            return call(gossip, x, phase) - grads, state

        return Tx(lambda x: (), update)

    return dict(optimizer=method)


def needs_loss(gossip):
    return Tx(lambda x: (), lambda g, state, x, *, value_fn, **_: (-g * value_fn(x), state))


REFUSED = {
    "gossip.push": calling(lambda gossip, x, t: gossip.push(x, t)),
    "gossip.on": calling(lambda gossip, x, t: gossip.on(jaxdec.topology.star(N))(x, t)),
    "gossip.compressed": calling(lambda g, x, t: g.compressed(x, t, jaxdec.wire.TopK(0.5))[1]),
    "with a piece": calling(lambda gossip, x, t: gossip.mixed(x, t, piece=(0, 2))),
    "collectives.*psum": calling(lambda gossip, x, t: jax.lax.psum(x, "node")),
    "a loop": calling(lambda g, x, t: jax.lax.fori_loop(0, 2, lambda _, x: x + g(x, t), x)),
    "condition": calling(lambda g, x, t: jax.lax.cond(t % 2, lambda x: g(x, t), jnp.abs, x)),
    "phase as a Python int": calling(lambda gossip, x, t: gossip(x, t) if t % 2 else x),
    "value_fn": dict(optimizer=needs_loss),
    "axis_name='node'": dict(loss=lambda w, x: jax.lax.pmean((w * x[0]).sum(), "node")),
    "changing graph": dict(topology={"name": "ring", "drop_probability": 0.3}),
    "function as topology": dict(topology=lambda step: RING),
    "column-stochastic": dict(topology=jaxdec.topology.column_stochastic(UNBALANCED)),
    "wire_dtype='int4'": dict(wire_dtype="int4"),
    "'gradient_tracking' is not supported": dict(optimizer="gradient_tracking"),
    "mesh.data=2": dict(mesh={"data": 2}),
    "an iterator": dict(train=iter([TARGETS] * STEPS)),
}


@pytest.mark.slow
@pytest.mark.parametrize("message", REFUSED)
def test_what_needs_waiting_is_refused(message):
    with pytest.raises(ConfigError, match=message):
        fit(**dict(optimizer=swift(optax.sgd(0.1))) | REFUSED[message])
