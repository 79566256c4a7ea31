"""Throughput, MFU and the wait for data, on clocks that only the tests advance."""

import dataclasses
import itertools
import types

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.loop.reporting import throughput
from jaxdec.loop.reporting.throughput import BatchClock, BatchTally, WorkCounter, count_tokens
from jaxdec.run.build import build
from jaxdec.run.compiled_step import TrainStep
from jaxdec.xla.tracing import flops
from tests.support.card import Card

IDS = np.ones((2, 3, 4), np.int32)
HALF = IDS * np.array([1, 1, 0, 0])


@pytest.fixture
def clock(monkeypatch):
    time = types.SimpleNamespace(now=0.0)
    monkeypatch.setattr("time.perf_counter", lambda: time.now)
    return time


@pytest.fixture
def a100(monkeypatch):
    peak = flops.peak
    monkeypatch.setattr(flops, "peak", lambda _, dtype: peak("NVIDIA A100-SXM4-40GB", dtype))


@dataclasses.dataclass
class Running:
    """The outputs of a step that ends at the time `end`."""

    clock: types.SimpleNamespace
    end: float

    def is_ready(self):
        return self.clock.now >= self.end

    def block_until_ready(self):
        self.clock.now = max(self.clock.now, self.end)


def laps(clock, load_seconds, log_every, lengths=(1,) * 24):
    """Runs a loop with asynchronous steps of one second, and slow compilation and logging."""
    timer = BatchClock(1, lambda batch: BatchTally(batches=1))
    running = Running(clock, 0.0)
    for step, length in enumerate(lengths):

        def load(length=length):
            clock.now += load_seconds
            return np.zeros((1, length))

        timer.fetch(load, running)
        clock.now += 0 if length in lengths[:step] else 100
        previous = running
        running = Running(clock, max(clock.now, previous.end) + 1)
        previous.block_until_ready()
        timer.step()
        if (step + 1) % log_every == 0:
            timer.wait_for(running)
            timer.pause()
            yield timer.end_lap()
            clock.now += 50


@pytest.mark.parametrize("log_every", [1, 2, 8])
def test_the_rate_is_that_of_the_steps_however_often_it_is_logged(clock, log_every):
    rates = [rate for _, rate in laps(clock, 0.0, log_every)]
    assert rates[log_every == 1 :] == pytest.approx([1.0] * (23 if log_every == 1 else len(rates)))


def test_a_late_batch_shape_compiles_outside_the_time(clock):
    lengths = (1, 1, 1, 1, 1, 2, 1, 2, 3, 1, 1, 4)
    assert [rate for _, rate in laps(clock, 0.0, 4, lengths)] == pytest.approx([1.0] * 3)


@pytest.mark.parametrize("log_every", [1, 2, 8])
@pytest.mark.parametrize(("load_seconds", "idle"), [(0.95, 0.0), (1.05, 0.05), (4.0, 3.0)])
def test_only_the_wait_that_outlasts_a_step_counts(clock, log_every, load_seconds, idle):
    *_, (tally, _) = laps(clock, load_seconds, log_every)
    assert tally.waited / log_every == pytest.approx(idle)


@pytest.mark.parametrize(
    ("call", "step", "load", "share"),
    [
        (0.03, 0.01, 0, 1),  # The devices finish during the call.
        (0.03, 0.04, 0, 0),
        (0.01, 0.01, 0.04, 0.2),  # They are idle, but mostly for lack of data.
        (0.5, 0.5, 0, 0.1),  # The call waits for them.
    ],
)
def test_the_host_is_blamed_for_its_own_time_if_the_devices_idle(clock, call, step, load, share):
    def batch():
        clock.now += load
        return np.zeros((1, 1))

    timer, running = BatchClock(1, lambda batch: BatchTally(batches=1)), Running(clock, 0.0)
    for _ in range(200):
        timer.fetch(batch, running)
        previous, running = running, Running(clock, max(clock.now, running.end) + step)
        with timer.dispatching(previous):
            clock.now += call
        previous.block_until_ready()
        timer.step()
    timer.pause()
    tally, _ = timer.end_lap()
    assert tally.host / tally.seconds == pytest.approx(share, abs=0.02)


def fit(batches, **options):
    def loss(model, batch):
        return (batch["input_ids"] @ model["w"]).mean()

    fields = dict(optimizer=optax.sgd(0.1), nodes=2, batch_size=6, steps=8, log_every=2)
    return jaxdec.fit({"w": np.ones((4, 5), "f")}, loss, train=batches, **fields | options)


@pytest.mark.slow
@pytest.mark.usefixtures("a100")
@pytest.mark.parametrize(
    ("lift", "devices", "load_seconds"), [("mesh", 2, 3), ("simulate", 1, 0.1)]
)
def test_a_run_logs_its_speed_and_warns_once(
    clock, monkeypatch, capsys, lift, devices, load_seconds
):
    def step(*args, call=TrainStep.__call__, **kwargs):
        clock.now += 1
        return jax.block_until_ready(call(*args, **kwargs))

    def batches():
        while True:
            clock.now += load_seconds
            yield {"input_ids": IDS.reshape(6, 4), "attention_mask": HALF.reshape(6, 4)}

    monkeypatch.setattr(TrainStep, "__call__", step)
    result = fit(batches(), lift=lift, accumulate=3)
    seconds = 1 + load_seconds
    expected = {
        "examples_per_second": 6 / seconds,
        "tokens_per_second": 12 / seconds,
        "mfu": 2 * (2 * 6 * 4 * 5) / seconds / (devices * 156e12),
        "data_wait": load_seconds / seconds,
    }
    for name, value in expected.items():
        found = [*result.history[name].values(), result.summary[name]]
        np.testing.assert_allclose(found, [value] * 5, rtol=1e-5, err_msg=name)
    output = capsys.readouterr().out
    assert output.count("waits for data") == (load_seconds == 3)
    assert load_seconds != 3 or "waits for data 75% of the time; set data.workers" in output
    assert "tok/s" in output


@pytest.mark.slow
@pytest.mark.usefixtures("a100")
@pytest.mark.parametrize(
    ("options", "devices"),
    [
        (dict(engine="async", topology="complete_bipartite"), 2),
        (dict(engine="peers", local_steps=2), 1),
    ],
    ids=["async", "peers"],
)
def test_other_engines_log_the_same_figures(options, devices, monkeypatch):
    monkeypatch.delenv("JAXDEC_HUB", raising=False)
    result = fit({"input_ids": np.tile(IDS[0], (8, 1))}, verbose=False, **options)
    last = {name: x[max(x)] for name, x in result.history.items()}
    for figures in (last, result.summary):
        assert figures["tokens_per_second"] == pytest.approx(4 * figures["examples_per_second"])
        assert figures["mfu"] > 0
        assert 0 <= figures["data_wait"] <= 1
    achieved = 2 * (2 * 4 * 5) * result.summary["examples_per_second"]
    assert result.summary["mfu"] * devices * 156e12 == pytest.approx(achieved)


def _gpt(**fields):
    config = jaxdec.default_config()
    config.update_from_flattened_dict(
        {"nodes": 2, "batch_size": 8, "model.name": "gpt", "model.dtype": "bfloat16"}
        | {"model.layers": 3, "model.width": 256, "model.heads": 4, "data.name": "tokens"}
        | {"data.folder": "none", "data.vocabulary": 512, "data.context": 64}
        | fields
    )
    return build(config, abstract=True)


@pytest.mark.usefixtures("a100")
@pytest.mark.parametrize(
    "fields", [{}, {"accumulate": 2, "model.scan_layers": True, "model.remat": True}]
)
def test_the_flops_of_a_gpt_are_six_per_parameter_and_token_and_those_of_attention(fields):
    run = _gpt(**fields)
    tally = WorkCounter(run.program)(
        jax.tree.map(lambda x: np.ones(x.shape, x.dtype), run.program.abstract_batch())
    )
    parameters = sum(x.size for x in jax.tree.leaves(run.program.model.params))
    attention = 12 * 3 * 256 * 64  # 12 × layers × width × context, as in PaLM (arXiv 2204.02311)
    assert tally.tokens == 8 * 64
    expected = (6 * parameters + attention) * tally.tokens
    assert tally.peak_seconds * 312e12 == pytest.approx(expected, rel=0.015)


def test_a_short_wait_or_one_hiccup_gives_no_warning_but_a_late_slowdown_does():
    notes = []
    run = _gpt(**{"model.layers": 1})
    meter = throughput.Throughput(run.program, run.data, notes.append)
    meter.lap(BatchTally(batches=2, seconds=0.5, waited=0.4), 1.0)
    for waited in [0] * 1000 + [5] + [0] * 10:
        figures = meter.lap(BatchTally(batches=2, seconds=10, waited=waited), 1.0)
    assert not notes
    assert figures.keys() == {"examples_per_second", "data_wait"}
    for _ in range(20):
        meter.lap(BatchTally(batches=2, seconds=10, waited=5), 1.0)
    (note,) = notes
    assert "set data.workers" in note


@pytest.mark.parametrize(
    ("batch", "tokens"),
    [
        ({"inputs": IDS, "labels": IDS}, 24),
        ({"tokens": IDS}, 24),
        ({"inputs": IDS, "labels": -IDS, "segments": HALF}, 12),
        ({"inputs": {"source": IDS, "target": IDS}, "labels": HALF - 1}, 12),
        ({"inputs": IDS.astype(np.uint8), "labels": IDS[..., 0]}, 0),
        ({"x": IDS}, 0),
        ((IDS, IDS), 0),
    ],
)
def test_tokens_are_counted_without_padding_and_only_in_text(batch, tokens):
    assert count_tokens(batch) == tokens


@pytest.mark.slow
@pytest.mark.parametrize("on_gpus", [True, False])
def test_a_run_on_accelerators_says_once_that_its_host_sets_the_pace(
    on_gpus, clock, monkeypatch, capsys
):
    def step(*args, call=TrainStep.__call__, **kwargs):
        clock.now += 0.04
        return jax.block_until_ready(call(*args, **kwargs))

    monkeypatch.setattr(TrainStep, "__call__", step)
    if on_gpus:
        Card(monkeypatch)
    fit(itertools.repeat({"input_ids": IDS.reshape(6, 4)}), lift="mesh", steps=100, log_every=10)
    output = " ".join("".join(capsys.readouterr()).split())
    assert output.count("the host sets the pace") == on_gpus
    assert ("larger batch_size or fewer devices, or start one process per GPU" in output) == on_gpus
