"""Workdirs of a float16 model resume and load, with a saved loss scale and without one."""

import runpy
import shutil

import pytest

import jaxdec
from tests import ROOT

SAVED = ROOT / "tests" / "workdirs" / "float16"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "exponents"), [("unscaled", [[15, 15], [15, 14]]), ("scaled", [[15, 14], [15, 14]])]
)
def test_the_run_resumes_with_its_scale_or_the_first(name, exponents, tmp_path):
    program = runpy.run_path(SAVED / "programs.py")
    folder = shutil.copytree(SAVED / name, tmp_path / name)
    assert jaxdec.load(folder, program["Line"]()).model.calls[...] == 2
    result = program["fit"](folder)
    scales = result.history["train/loss_scale_nodes"]
    assert [list(scales[3]), list(scales[4])] == [[2**x for x in each] for each in exponents]
    # Version 0.8.0 has dropped the second node's first gradient, which overflowed.
    assert result.model.weight[...] == -(4 * 1 + (3 if name == "scaled" else 4) * 3) / 2
    assert result.model.calls[...] == 4


@pytest.mark.slow
def test_a_run_that_no_longer_needs_its_scale_resumes(tmp_path, monkeypatch):
    monkeypatch.setattr("jaxdec.run.precision.needs_loss_scale", lambda *_: False)
    folder = shutil.copytree(SAVED / "scaled", tmp_path / "run")
    result = runpy.run_path(SAVED / "programs.py")["fit"](folder)
    assert result.model.weight[...] == -(4 * 1 + 3 * 3) / 2
