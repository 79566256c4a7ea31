"""The runs of version 0.11.0 continue, and its sweep opens, but does not reuse them."""

import pathlib
import runpy
import shutil
import sys

import numpy as np
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.studies import rows, workdirs
from tests import ROOT
from tests.support import runs

pytestmark = pytest.mark.slow

SAVED = ROOT / "tests" / "workdirs"
FOLDER = pathlib.Path("sweep")
FINISHED, UNFINISHED = "runs/seed_0-c43e18dc", "runs/seed_1-3ff84d02"
LOSSES = [0.01918698, 0.01994682]  # As version 0.11.0 ended.


@pytest.fixture
def old_sweep(tmp_path, monkeypatch):
    """Enters a copy of the sweep, as if it had run there."""
    shutil.copytree(SAVED / "sweep_0_11", tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    edit(FOLDER / workdirs.INDEX, "FOLDER", str(tmp_path))
    yield
    sys.modules.pop("objective", None)


def edit(name, old, new):
    path = pathlib.Path(name)
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def test_an_unfinished_run_of_fit_resumes(tmp_path, capsys, recwarn):
    shutil.copytree(SAVED / "fit_0_11", tmp_path, dirs_exist_ok=True)
    program = runpy.run_path(tmp_path / "programs.py")
    result = program["fit"](tmp_path / "unfinished")
    assert "continuing from the checkpoint of step 2" in "".join(capsys.readouterr())
    finished = jaxdec.load(tmp_path / "finished", {"w": np.zeros(2, "f")})
    np.testing.assert_allclose(result.model["w"], finished.model["w"], rtol=1e-5)


def test_a_finished_run_of_fit_is_returned_only_on_request(tmp_path):
    shutil.copytree(SAVED / "fit_0_11", tmp_path, dirs_exist_ok=True)
    with pytest.raises(ConfigError, match=r"no description of it.*jaxdec\.load"):
        runpy.run_path(tmp_path / "programs.py")["fit"](tmp_path / "finished")


@pytest.mark.usefixtures("old_sweep")
def test_a_finished_run_with_modules_is_returned_only_on_request():
    run = FOLDER / FINISHED
    train = "train", f"--config={run}", f"--workdir={run}", "--trust_code"
    assert "may be another experiment" in runs.call(*train).stderr
    assert (done := runs.call(*train, "--config.check_workdir=False")).returncode == 0, done.stderr


@pytest.mark.usefixtures("old_sweep", "recwarn")
def test_the_same_command_trains_the_sweep_again_and_keeps_its_runs():
    before, [old] = runs.contents(FOLDER / "runs"), rows.read(FOLDER).values()
    for count in (1, 0):
        done = runs.call("sweep", "--config=mine.py", "--workdir=sweep")
        assert done.returncode == 0, done.stderr
        assert done.stderr.count("sweep does not reuse 2 of its runs") == count
    assert before.items() < runs.contents(FOLDER / "runs").items()
    kept, *new = rows.read(FOLDER).values()
    assert (kept["workdir"], kept["eval/loss"]) == (FINISHED, old["eval/loss"])
    assert kept["outdated"]
    assert [x["eval/loss"] for x in new] == pytest.approx(LOSSES, rel=1e-4)
    assert len(list(FOLDER.glob("runs/*"))) == 4


@pytest.mark.usefixtures("old_sweep")
def test_a_run_of_the_sweep_continues_alone_and_joins_the_table(recwarn):
    def finished():
        recwarn.clear()
        [(label, each)] = workdirs.read([FOLDER]).items()
        assert (label, len(recwarn)) == ("Ours", 0)
        return [run.summary["eval/loss"] for run in each if run.summary]

    assert finished() == pytest.approx(LOSSES[:1])
    run = FOLDER / UNFINISHED
    done = runs.call("train", f"--config={run}", f"--workdir={run}", "--trust_code")
    assert "continuing from the checkpoint of step 2" in done.stdout, done.stderr
    assert finished() == pytest.approx(LOSSES, rel=1e-4)
    assert runs.call("compare", "sweep").returncode == 0
