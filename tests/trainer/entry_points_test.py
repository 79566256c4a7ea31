"""Every entry point that trains obeys `restore`, timed saves, changed data and SIGTERM alike."""

import os
import pathlib
import runpy
import signal

import numpy as np
import pytest

import jaxdec
from jaxdec import errors
from jaxdec.loop.reporter import Reporter
from tests.support import runs

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("single_steps")]

RATE, STEPS = 0.25, 6
# It is a plain ConfigDict. Each step takes w a quarter of the way to the mean of data.npy.
CONFIG = f"""
import ml_collections, numpy as np, jaxdec

FIELDS = dict(nodes=2, batch_size=4, steps={STEPS}, lift="simulate", topology=dict(name="complete"))
FIELDS["algorithm"] = dict(name="dsgd", learning_rate={RATE})
MODEL, loss = np.zeros((), "f"), lambda w, x: ((w - x) ** 2).mean() / 2

def get_config():
    return ml_collections.ConfigDict(FIELDS)

def task(config):
    return jaxdec.Task(MODEL, loss, train=np.load("data.npy"))

def sweep(add):
    add(seed=0), add(seed=1)
"""


def command(name, *flags):
    def train(folder, **fields):
        given = [f"--config.{field}={value}" for field, value in fields.items()]
        done = runs.call(name, "--config=mine.py", f"--workdir={folder}", *flags, *given)
        return done.returncode, done.stderr

    return train


def function(f, **options):
    def train(folder, **fields):
        mine = runpy.run_path("mine.py")
        arguments = mine["FIELDS"] | fields | options | {"train": np.load("data.npy")}
        try:
            f(mine["MODEL"], mine["loss"], workdir=folder, verbose=False, **arguments)
        except tuple(errors.EXIT_CODES) as error:
            return errors.exit_code(error), str(error)
        return 0, ""

    return train


ENTRY_POINTS = {
    "fit": function(jaxdec.fit),
    "compare": function(jaxdec.compare, variants={"a": {}}, seeds=2),
    "train": command("train"),
    "sweep": command("sweep"),
    "simulate": command("simulate"),
    "simulate AD-PSGD": command("simulate", "--config.engine=async"),
}


@pytest.mark.parametrize("name", ENTRY_POINTS)
def test_a_restored_run_saves_by_the_clock_survives_sigterm_and_refuses_other_data(
    name, tmp_path, monkeypatch
):
    train = ENTRY_POINTS[name]
    monkeypatch.chdir(tmp_path)
    pathlib.Path("mine.py").write_text(CONFIG)
    np.save("data.npy", np.full(8, 8, "f"))
    assert ENTRY_POINTS["fit"]("source", steps=1) == (0, "")  # It ends at w = 2.
    np.save("data.npy", np.full(8, 2, "f"))  # So a restored run stays there.
    advance, save, saved = Reporter.advance, Reporter.save, set()

    def interrupted(self, *steps):
        advance(self, *steps)
        if self.step == 4:
            os.kill(os.getpid(), signal.SIGTERM)

    def watched(self, step, *others):
        save(self, step, *others)
        saved.add(step)

    monkeypatch.setattr(Reporter, "advance", interrupted)
    monkeypatch.setattr(Reporter, "save", watched)
    assert train("run", restore="source", checkpoint_minutes=1e-9)[0] == errors.RETRY
    stopped = max(saved)
    assert saved == set(range(2, stopped + 1))
    assert stopped in (4, 5)  # A simulated worker may have begun its next step.

    monkeypatch.setattr(Reporter, "advance", advance)
    np.save("data.npy", np.full(8, 3, "f"))
    code, message = train("run", restore="source")
    assert (code, "changed: train (its values)" in message) == (2, True)
    np.save("data.npy", np.full(8, 2, "f"))
    assert train("run", restore="source")[0] == 0
    assert max(saved) == STEPS
    workdirs = [path.parent for path in pathlib.Path("run").rglob("summary.json")]
    assert len(workdirs) == (2 if name in ("compare", "sweep") else 1)
    for folder in workdirs:
        assert jaxdec.load(folder, np.zeros((), "f")).model == 2
