"""A run from when `diloco` rounded the models, instead of the updates, opens and resumes."""

import runpy
import shutil
from unittest import mock

import numpy as np
import pytest

from jaxdec.data import EvenlySpaced
from jaxdec.run import evaluator
from jaxdec.trainer.trainer import train_and_evaluate
from jaxdec.workdir import array_names, stored
from tests import ROOT
from tests.support import runs
from tests.support.host_jobs import start

__all__ = ["start"]  # A fixture.

OLD = ROOT / "tests/workdirs/diloco_int8"
FINAL_LOSS = 2.1088  # Of the version that wrote the workdir, when it was not interrupted.


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(OLD / "interrupted", tmp_path / "run")


def _assert_resumed(folder, log):
    assert "from the checkpoint of step 13; diloco now rounds updates" in " ".join(log.split())
    config = runpy.run_path(OLD / "mine.py")["get_config"]()
    config.mode = "evaluate"
    with mock.patch.object(evaluator, "sample", EvenlySpaced):  # The test examples of FINAL_LOSS.
        scores = train_and_evaluate(config, folder)
    assert scores["eval/loss"] == pytest.approx(FINAL_LOSS, abs=2e-3)
    saved = stored.latest(folder)
    arrays = array_names.named_leaves(saved.tree)
    shared = [x for name, x in arrays.items() if ".anchor." in name or ".trace." in name]
    assert len(shared) == 8
    for first, second in zip(saved.node(shared, 0), saved.node(shared, 1), strict=True):
        np.testing.assert_array_equal(first, second)


@pytest.mark.slow
def test_spmd(folder, capsys):
    config = runpy.run_path(OLD / "mine.py")["get_config"]()
    config.mode = "evaluate"
    assert train_and_evaluate(config, folder)["step"] == 13
    config.mode = "train"
    train_and_evaluate(config, folder)
    _assert_resumed(folder, capsys.readouterr().out)


@pytest.mark.slow
def test_host(folder, start):
    config = folder / "config.json"
    config.write_text(config.read_text().replace('"engine": "spmd"', '"engine": "host"'))
    flags = f"--config={OLD}/mine.py", f"--workdir={folder}", "--config.engine=host"
    job = start(2, "jaxdec", *flags)
    out, err = job.communicate(timeout=runs.HANGS)
    assert job.returncode == 0, out + err
    _assert_resumed(folder, out)
