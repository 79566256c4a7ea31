"""A request to stop wins over other failures, and child processes do not inherit its handler."""

import errno
import itertools
import multiprocessing
import signal
import sys

import numpy as np
import optax
import psutil
import pytest

import jaxdec
from jaxdec import storage
from jaxdec.errors import TrainingInterruptedError
from jaxdec.loop.reporting import metrics
from jaxdec.workdir import stored
from tests.support import gpus, runs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("single_steps")]

ONES = np.ones(8, "f")
TASK = dict(model=np.zeros((), "f"), loss=lambda w, x: ((w - x) ** 2).mean(), train=ONES, test=ONES)
RUN = TASK | dict(nodes=2, batch_size=8, steps=40, log_every=20, eval_every=4, verbose=False)


def _failing_callback(progress):
    if progress.step == 8:
        signal.raise_signal(signal.SIGTERM)
        raise RuntimeError("a worker has died")


def test_a_callback_that_fails_after_sigterm_leaves_a_checkpoint(tmp_path, capsys):
    with pytest.raises(TrainingInterruptedError, match="at step 8; the state is saved"):
        jaxdec.fit(**RUN, callbacks=[_failing_callback], workdir=tmp_path)
    assert stored.stacked_steps(tmp_path) == [8]
    assert "also failed with RuntimeError: a worker has died" in capsys.readouterr().err


LOADER = """
import signal, sys, jax, jaxdec, numpy as np
from jaxdec.loop import lockstep

jaxdec.initialize()
lockstep.BARRIER_SECONDS = 600
fetch = lockstep.Lockstep._load

def load(self, run, count):  # The notice arrives between two steps, and ends one host's loader.
    if self.step == 7:
        signal.raise_signal(signal.SIGTERM)
        if jax.process_index() == jax.process_count() - 1:
            raise RuntimeError("a worker has died")
    return fetch(self, run, count)

lockstep.Lockstep._load = load
train = (np.ones(8, "f") for _ in range(40))
options = dict(nodes=2, batch_size=8, steps=40, workdir=sys.argv[1], disable_passes="step_loop")
jaxdec.fit(np.zeros((), "f"), lambda w, x: ((w - x) ** 2).mean(), train=train, **options)
"""


def test_all_processes_save_if_sigterm_has_ended_the_loader_of_one(tmp_path):
    outputs = gpus.run_job("-c", LOADER, tmp_path, env={"JAX_NUM_CPU_DEVICES": "1"}, code=75)
    assert all("SIGTERM at step 7; the state is saved" in output for output in outputs)
    assert stored.stacked_steps(tmp_path) == [7]


def test_a_comparison_is_interrupted_although_one_of_its_runs_has_diverged(tmp_path):
    def preempt(progress):
        if progress.step == 32:
            signal.raise_signal(signal.SIGTERM)

    study = dict(optimizer=optax.sgd, learning_rates=[0.1, 1e9], variants={"a": {}}, seeds=1)
    with pytest.raises(TrainingInterruptedError):
        jaxdec.compare(**RUN | {"steps": 80}, **study, callbacks=[preempt], workdir=tmp_path)


def test_a_failure_of_tensorboards_file_costs_one_warning(tmp_path, monkeypatch, capsys):
    writes = itertools.count()

    def append(file, content):
        if "tfevents" in str(file.name) and next(writes) > 2:
            raise OSError(errno.EIO, "Input/output error")
        real(file, content)

    real = metrics._append
    monkeypatch.setattr(metrics, "_append", append)
    jaxdec.fit(**RUN, workdir=tmp_path)
    assert runs.records(tmp_path)[-1]["step"] == 40
    assert capsys.readouterr().err.count("TensorBoard's event file failed") == 1


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_process_that_a_callback_forks_ends_on_sigterm():
    def score(_):
        worker = multiprocessing.get_context("fork").Process(target=signal.pause, daemon=True)
        worker.start()
        worker.terminate()
        worker.join(runs.HANGS)
        codes.add(worker.exitcode)
        worker.kill()

    codes = set()
    jaxdec.fit(**RUN | {"steps": 4}, callbacks=[score])
    assert codes == {-signal.SIGTERM}


ENDLESS = """
import os, pathlib, numpy as np, jaxdec

def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=10**7, batch_size=8, eval_every=100)
    return config

def task(config):
    x, report = np.ones(8, "f"), lambda _: pathlib.Path(f"{os.getpid()}.pid").touch()
    loss = lambda w, x: ((w - x) ** 2).mean()
    return jaxdec.Task(np.zeros((), "f"), loss, train=x, test=x, callbacks=[report])

def sweep(add):
    add(seed=0)
"""


def _has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize(
    ("number", "code"),
    [(signal.SIGTERM, 75), pytest.param(signal.SIGKILL, -9, marks=pytest.mark.release)],
)
def test_the_workers_of_a_stopped_sweep_save_and_end(tmp_path, number, code):
    (tmp_path / "mine.py").write_text(ENDLESS)
    command = [sys.executable, "-m", "jaxdec", "sweep", "--config=mine.py", "--workdir=w"]
    with psutil.Popen([*command, "--jobs=2"], cwd=tmp_path) as sweep:
        wait_until(lambda: any(tmp_path.glob("*.pid")) or sweep.poll() is not None)
        workers = sweep.children(recursive=True)
        sweep.send_signal(number)
        assert sweep.wait(runs.HANGS) == code
    wait_until(lambda: all(map(_has_ended, workers)))
    (folder,) = tmp_path.glob("w/runs/*")
    assert stored.stacked_steps(folder)


@pytest.mark.usefixtures("quick_retries")
@pytest.mark.parametrize(("number", "code"), [(errno.ESTALE, 75), (errno.EACCES, 2)])
def test_only_a_lasting_storage_error_exits_with_2(tmp_path, monkeypatch, number, code):
    def fail(*_, **__):
        raise OSError(number, "no answer")

    monkeypatch.setattr(type(storage.path(tmp_path)), "mkdir", fail)
    assert runs.call("train", "--config=quickstart", f"--workdir={tmp_path}/a").returncode == code
