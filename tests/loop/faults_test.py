"""SIGTERM stops a run at any moment, and a full disk stops it at the write that failed."""

import contextlib
import errno
import itertools
import os
import pathlib
import signal
import time

import numpy as np
import orbax.checkpoint as ocp
import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

import jaxdec
from jaxdec.errors import CheckpointError, PeerLostError, TrainingInterruptedError
from jaxdec.loop import run_context
from tests.support.scalar_problem import fit

ONES = np.ones(8, np.float32)


class OutsideTrainingError(BaseException):
    """Stands for the end of the process."""


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    def end(*_):
        raise OutsideTrainingError

    monkeypatch.setattr(run_context, "DATA_SECONDS", 0.05)
    before = signal.signal(signal.SIGTERM, end)
    yield
    assert signal.signal(signal.SIGTERM, before) is end


def terminate_at(step, *, stops=False):
    def callback(progress):
        if progress.step == step:
            signal.raise_signal(signal.SIGTERM)
            return stops
        return False

    return callback


def stalling(at):
    """Yields `at` batches, and then receives SIGTERM and blocks."""
    yield from itertools.repeat(ONES, at)
    signal.raise_signal(signal.SIGTERM)
    time.sleep(60)


@pytest.mark.slow
@pytest.mark.parametrize(("step", "stops"), [(4, False), (2, True)])
def test_sigterm_after_the_last_step_stops_the_script(step, stops, tmp_path):
    with pytest.raises(TrainingInterruptedError, match=f"step {step}; the state is saved"):
        fit(steps=4, callbacks=[terminate_at(step, stops=stops)], workdir=tmp_path)
    result = fit(steps=4, callbacks=[lambda p: p.step == step], workdir=tmp_path)
    np.testing.assert_allclose(result.model, 2 - 2 * 0.9**step, 1e-5)


@pytest.mark.parametrize(("at", "step"), [(2, 3), (4, 4)])
def test_without_a_workdir_no_checkpoint_is_claimed(at, step):
    with pytest.raises(TrainingInterruptedError, match=f"step {step}; nothing is saved"):
        fit(steps=4, callbacks=[terminate_at(at)])


@pytest.mark.slow
def test_sigterm_ends_a_wait_for_data_and_the_skipping_of_used_batches(tmp_path):
    for at in (5, 3):
        with pytest.raises(TrainingInterruptedError, match="step 5; the state is saved"):
            fit(train=stalling(at), workdir=tmp_path)
        assert jaxdec.load_arrays(tmp_path).step == 5
    result = fit(train=itertools.repeat(ONES), workdir=tmp_path)
    np.testing.assert_allclose(result.model, 1 - 0.9**20, 1e-5)


def test_a_loop_that_cannot_be_interrupted_is_ended_only_while_it_skips():
    with run_context.Sigterm() as terminated:
        signal.raise_signal(signal.SIGTERM)
        time.sleep(0.2)
    assert terminated.is_set()
    with pytest.raises(OutsideTrainingError), run_context.Sigterm(is_skipping=lambda: True):
        list(stalling(0))


def test_sigterm_outlasts_the_recovery_from_a_lost_worker():
    def lose_worker():
        with run_context.Sigterm():
            signal.raise_signal(signal.SIGTERM)
            raise PeerLostError

    with pytest.raises(PeerLostError):
        lose_worker()
    for expected in (True, False):
        with run_context.Sigterm() as terminated:
            assert terminated.is_set() == expected


def fills(prefix):
    """Returns a callback after which every write to the file fails from step 7 on."""

    def fill(progress):
        for link in pathlib.Path("/proc/self/fd").iterdir() if progress.step == 6 else ():
            with contextlib.suppress(FileNotFoundError):  # A background save closes its files.
                if os.readlink(link).startswith(str(prefix)):
                    with open("/dev/full", "wb") as full:
                        os.dup2(full.fileno(), int(link.name))

    return fill


@pytest.mark.slow
@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs Linux")
def test_a_run_goes_on_without_its_event_file(tmp_path, capsys):
    callbacks = [fills(tmp_path / "events.out")]
    result = fit(callbacks=callbacks, steps=10, log_every=1, workdir=tmp_path)
    assert list(result.history["train/loss"]) == list(range(1, 11))
    assert capsys.readouterr().err.count("event file failed ([Errno 28] No space left") == 1


@pytest.mark.slow
@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs Linux")
def test_a_full_disk_is_reported_at_its_step_and_the_run_resumes(tmp_path):
    fields = dict(steps=10, log_every=1, checkpoint_every=4, workdir=tmp_path)
    with pytest.raises(CheckpointError, match=r"^writing \S+/metrics.jsonl at step 7 .*No space"):
        fit(callbacks=[fills(tmp_path / "metrics.jsonl")], **fields)
    result = fit(**fields)
    np.testing.assert_allclose(result.model, 2 - 2 * 0.9**10, 1e-5)
    board = EventAccumulator(str(tmp_path)).Reload()
    shown = [(each.step, each.value) for each in board.Scalars("train/loss_nodes/3")]
    logged = [(step, x[3]) for step, x in result.history["train/loss_nodes"].items()]
    np.testing.assert_allclose(shown, logged, 1e-6)


def test_a_checkpoint_that_fails_in_the_background_stops_the_run(tmp_path, monkeypatch, caplog):
    async def fail(*_, **__):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    async def save_in_background(*_, **__):
        return [ocp.future.CommitFutureAwaitingContractedSignals(fail())]

    monkeypatch.setattr(ocp.JsonCheckpointHandler, "async_save", save_in_background)
    seen = []
    with pytest.raises(CheckpointError, match=r"checkpoint of step 500 .*No space"):
        fit(
            callbacks=[lambda p: seen.append(p.step) or (p.step >= 500 and time.sleep(0.2))],
            steps=1000, eval_every=10, workdir=tmp_path,
        )  # fmt: skip
    assert seen[-1] < 990
    assert not [record for record in caplog.records if record.exc_info]
