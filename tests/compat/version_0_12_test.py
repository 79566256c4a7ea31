"""The run, the sweep and the prepared images of version 0.12.0 open and continue."""

import json
import pathlib
import runpy
import shutil

import numpy as np
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.studies import rows
from tests import ROOT
from tests.support import runs

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def in_a_copy(tmp_path, monkeypatch):
    shutil.copytree(ROOT / "tests/workdirs/formats_0_12", tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    for path in tmp_path.glob("sweep/**/co*.json"):
        path.write_text(path.read_text().replace("FOLDER", str(tmp_path)))


def test_a_run_with_weighted_nodes_and_recalibrated_statistics_resumes(capsys, recwarn):
    program = runpy.run_path("programs.py")
    finished = runs.summary(pathlib.Path("run"))
    pathlib.Path("run/summary.json").unlink()
    shutil.rmtree("run/checkpoints/4")
    result = program["fit"]("run")
    assert "from the checkpoint of step 2" in "".join(capsys.readouterr())
    assert result.summary["eval/loss"] == pytest.approx(finished["eval/loss"], rel=1e-3)


def test_the_loaded_model_has_the_recalibrated_statistics():
    program = runpy.run_path("programs.py")
    result = jaxdec.load("run", program["model"]())
    loss, _ = program["loss"](result.model, program["load"](0))
    assert loss == pytest.approx(result.summary["eval/loss"], rel=1e-3)


def test_the_finished_run_refuses_another_loss():
    program = runpy.run_path("programs.py")

    def doubled(model, batch):
        loss, metrics = program["loss"](model, batch)
        return 2 * loss, metrics

    with pytest.raises(ConfigError, match="another experiment"):
        program["fit"]("run", doubled)


def test_the_same_command_finds_the_runs_of_the_sweep(recwarn):
    saved = [json.loads(x) for x in pathlib.Path("sweep/results.jsonl").read_text().splitlines()]
    done = runs.call("sweep", "--config=mine.py", "--workdir=sweep")
    assert done.returncode == 0, done.stderr
    found = rows.read(pathlib.Path("sweep")).values()
    assert [(x["workdir"], x["eval/loss"]) for x in found] == [
        (x["workdir"], x["eval/loss"]) for x in saved
    ]


def test_prepared_class_folders_open():
    shutil.unpack_archive("photos.tar.gz", filter="data")
    photos = jaxdec.data.load("photos", "data", crop=8)
    assert (photos.classes, len(photos.train), len(photos.test)) == (3, 27, 3)
    batch = photos.test.pixels.take(np.arange(3))  # An image's grey level is 100 times its label.
    np.testing.assert_allclose(batch["inputs"].mean((1, 2, 3)), 100 * batch["labels"], atol=2)
