"""Workdirs of `jaxdec simulate` from version 0.10.0 keep their method, and still open."""

import json
import pathlib
import shutil

import numpy as np
import pytest

from tests import ROOT
from tests.support import runs

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def in_copy(tmp_path, monkeypatch):
    shutil.copytree(ROOT / "tests" / "workdirs" / "simulate_0_10", tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


def simulate(name):
    done = runs.call("simulate", f"--config=./{name}", f"--workdir={name}")
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(("name", "method"), [("run", "ad_psgd"), ("timed", "parameter_server")])
def test_its_saved_config_prints_the_saved_result(name, method):
    before = pathlib.Path(name, "summary.json").read_text()
    printed = simulate(name)
    assert printed.startswith(f"method: {method},")
    assert f"{json.loads(before)['virtual_seconds']:.4g}" in printed
    assert pathlib.Path(name, "summary.json").read_text() == before


@pytest.mark.usefixtures("plots")
def test_an_unfinished_simulation_starts_over_and_ends_as_it_did():
    expected = runs.summary(folder := pathlib.Path("run"))
    (folder / "summary.json").unlink()
    simulate("run")
    found = runs.summary(folder)
    for name in ("method", "virtual_seconds", "bytes_sent", "bytes_per_gradient"):
        assert found[name] == expected[name]
    np.testing.assert_allclose(found["eval/loss"], expected["eval/loss"], rtol=1e-4)
    assert (folder / "plots" / "loss_by_virtual_time.png").exists()
    assert "has already finished" in simulate("run")
