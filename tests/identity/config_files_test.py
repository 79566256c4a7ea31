"""What a config file's source, modules and flags decide about its workdir."""

import pathlib
import shutil
import sys

import numpy as np
import pytest

import jaxdec
from jaxdec.studies import workdirs
from tests.support import runs

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]

CONFIG = """
import numpy as np
import jaxdec
import constants

jaxdec.topology.register("tuned", lambda n: jaxdec.topology.from_matrices(np.load("w.npy")))

def get_config():
    config = jaxdec.default_config()
    config.update(nodes=2, steps=2, checkpoint_every=1, batch_size=2, lift="simulate")
    config.algorithm.name, config.topology.name = "dsgd", "tuned"
    return config

def task(config):
    target = constants.FACTOR * float(np.load("target.npy"))
    loss = lambda w, x: ((w * x - target) ** 2).mean()
    return jaxdec.Task(np.zeros((), "f"), loss, np.load("x.npy"))

def sweep(add):
    add(seed=0)
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    pathlib.Path("mine.py").write_text(CONFIG)
    pathlib.Path("constants.py").write_text("FACTOR = 3")
    for name, x in {"w": np.full((2, 2), 0.5), "target": 5.0, "x": np.ones(8, "f")}.items():
        np.save(name, x)
    yield
    sys.modules.pop("constants", None)


def train(*flags, config="mine.py", workdir="run"):
    sys.modules.pop("constants", None)
    return runs.call("train", f"--config={config}", f"--workdir={workdir}", *flags)


def test_unchanged_source_explains_a_difference_that_comes_with_another_version(monkeypatch):
    assert train().returncode == 0
    np.save("target", 7.0)  # It stands for a constant that a library has changed.
    assert "changed: loss or model (a constant)" in train().stderr
    monkeypatch.setattr(jaxdec, "__version__", "9.0.0")
    assert train().returncode == 0
    pathlib.Path("constants.py").write_text("FACTOR = 4")
    assert "may be another experiment" in train().stderr


def test_a_later_command_checks_the_workdir_again():
    assert train("--config.check_workdir=False").returncode == 0
    pathlib.Path("run/summary.json").unlink()
    shutil.rmtree("run/checkpoints/2")
    np.save("x", np.zeros(8, "f"))
    assert "changed: train" in train(config="./run").stderr


def test_a_sweep_refuses_a_run_with_other_weights_of_its_graph():
    sweep = "sweep", "--config=mine.py", "--workdir=sweep"
    assert [runs.call(*sweep, *x).returncode for x in ([], ["--print=slurm"])] == [0, 0]
    np.save("w", [[0.9, 0.1], [0.1, 0.9]])
    for flags in [], ["--print=slurm"]:
        assert "changed: topology" in runs.call(*sweep, *flags).stderr


def test_separate_runs_are_seeds_of_one_row_only_if_their_code_is_the_same():
    for seed, factor in enumerate((3, 3, 4)):
        pathlib.Path("constants.py").write_text(f"FACTOR = {factor}")
        assert train(f"--config.seed={seed}", workdir=f"runs/{seed}").returncode == 0
    found = workdirs.read([pathlib.Path("runs")]).values()
    assert [[run.config.seed for run in row] for row in found] == [[0, 1], [2]]
