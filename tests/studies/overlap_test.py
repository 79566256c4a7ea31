"""A study writes logs and checkpoints while it trains, and loses no work if it is stopped then."""

import json
import os
import signal
import threading

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import TrainingInterruptedError
from jaxdec.loop import lockstep, stepper
from jaxdec.loop.reporting import metrics
from jaxdec.workdir import checkpoint, checksums, manager
from tests.support import runs

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("single_steps", "one_device")]

X = np.random.default_rng(0).normal(size=(48, 3)).astype("f")
STEPS = 6
FIELDS = dict(train=X, test=X, optimizer=optax.sgd(0.1), nodes=4, batch_size=8, lift="simulate")
FIELDS |= dict(steps=STEPS, log_every=2, verbose=False)
VARIANTS = {name: dict(topology=name) for name in ("ring", "complete")}


def loss(w, x):
    return ((w[None] - x) ** 2).mean()


def compare(**fields):
    fields = FIELDS | dict(variants=VARIANTS, seeds=1) | fields
    return jaxdec.compare(np.ones(3, "f"), loss, **fields)


@pytest.fixture
def one_device():
    with jax.default_device(jax.devices()[0]):
        yield


@pytest.fixture
def before_step(monkeypatch):
    """Maps the number of a step in the whole study, from 1 on, to what happens before it."""
    actions, taken, advance = {}, [], lockstep.Lockstep.advance

    def watched(group):
        taken.append(group)
        actions.get(len(taken), lambda: None)()
        return advance(group)

    monkeypatch.setattr(lockstep.Lockstep, "advance", watched)
    return actions


@pytest.fixture
def disk(monkeypatch):
    """No save finishes until this event is set."""
    is_free, wait = threading.Event(), manager.Manager._wait_for_checkpointers

    def slow(self):
        assert is_free.wait(runs.HANGS)
        wait(self)

    monkeypatch.setattr(manager.Manager, "_wait_for_checkpointers", slow)
    yield is_free
    is_free.set()


def finished(folder):
    return sorted(path.relative_to(folder).parts[0] for path in folder.rglob("summary.json"))


def test_the_next_variant_trains_while_a_checkpoint_is_written(before_step, disk, tmp_path):
    seen = []
    before_step[2 * STEPS] = lambda: (seen.append(finished(tmp_path)), disk.set())
    study = compare(workdir=tmp_path)
    assert seen == [[]]
    assert finished(tmp_path) == ["complete", "ring"]
    for name, [result] in study.results.items():
        expected = jaxdec.fit(np.ones(3, "f"), loss, **FIELDS, topology=name)
        np.testing.assert_allclose(result.node(1), expected.node(1), atol=1e-6)
        [folder] = (tmp_path / name).iterdir()
        np.testing.assert_array_equal(jaxdec.load(folder, np.ones(3, "f")).node(1), result.node(1))
        assert checksums.is_noted(folder, STEPS)


def test_a_variant_finishes_at_the_first_log_after_its_save(before_step, tmp_path, monkeypatch):
    writers, save = [], checkpoint.Checkpoints.save
    monkeypatch.setattr(
        checkpoint.Checkpoints, "save", lambda x, *a: (writers.append(x), save(x, *a))
    )
    seen = []
    before_step[STEPS + 1] = lambda: (writers[0].start_closing(), writers[0]._join())
    before_step[STEPS + 3] = lambda: seen.append(finished(tmp_path))
    compare(workdir=tmp_path)
    assert seen == [["ring"]]


@pytest.mark.usefixtures("interruptible")
@pytest.mark.parametrize(
    ("number", "error"),
    [(signal.SIGTERM, TrainingInterruptedError), (signal.SIGINT, KeyboardInterrupt)],
    ids=["SIGTERM", "SIGINT"],
)
@pytest.mark.parametrize("step", [3, STEPS + 1], ids=["first", "second"])
def test_a_signal_stops_the_variant_that_trains(number, error, step, before_step, tmp_path):
    before_step[step] = lambda: os.kill(os.getpid(), number)
    with pytest.raises(error, match=f"step {step % STEPS}"):
        compare(workdir=tmp_path)
    assert finished(tmp_path) == ["ring"] * (step > STEPS)
    before_step[2 * STEPS + 1] = lambda: pytest.fail("a step was repeated")
    compare(workdir=tmp_path)
    assert finished(tmp_path) == ["complete", "ring"]


def test_an_error_in_the_next_variant_leaves_the_first_finished(before_step, tmp_path):
    before_step[STEPS + 2] = lambda: 1 / 0
    with pytest.raises(ZeroDivisionError):
        compare(workdir=tmp_path)
    assert finished(tmp_path) == ["ring"]


def test_a_deterministic_variant_is_not_open_beside_another(before_step, tmp_path):
    seen = []
    before_step[1] = lambda: seen.extend(x.parts[-3] for x in tmp_path.rglob("metrics.jsonl"))
    compare(variants={"a": dict(deterministic=True), "b": {}}, workdir=tmp_path)
    assert seen == ["a"]  # Otherwise a GPU would compile the steps of both with its options.


def test_logs_are_written_once_the_next_steps_have_started(tmp_path, monkeypatch):
    events, call, log = [], stepper.Stepper.__call__, metrics.RunLog.training
    monkeypatch.setattr(stepper.Stepper, "__call__", lambda *x: events.append("step") or call(*x))
    monkeypatch.setattr(
        metrics.RunLog, "training", lambda *x, **k: events.append(x[1]) or log(*x, **k)
    )
    compare(variants={"a": {}}, seeds=2, eval_every=4, workdir=tmp_path)
    # An evaluation needs the logs of its step first.
    assert events == [*["step"] * 3, 2, 2, "step", 4, 4, "step", "step", 6, 6]
    for path in tmp_path.rglob("metrics.jsonl"):
        assert [json.loads(x)["step"] for x in path.read_text().splitlines()] == [2, 4, 4, 6, 6]


def test_an_error_loses_no_log_that_was_waiting(before_step, tmp_path):
    before_step[3] = lambda: 1 / 0
    fields = dict(variants={"a": {}}, seeds=2, workdir=tmp_path)
    with pytest.raises(ZeroDivisionError):
        compare(**fields)
    for result in compare(**fields).results["a"]:
        assert list(result.history["train/loss"]) == [2, 4, 6]
