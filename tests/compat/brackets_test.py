"""A workdir that version 0.10.0 wrote under a path with square brackets opens and resumes."""

import gc
import runpy
import shutil
import tempfile

import numpy as np
import orbax.checkpoint as ocp
import pytest

import jaxdec
from tests import ROOT

SAVED = ROOT / "tests" / "workdirs" / "brackets_0_10"

pytestmark = pytest.mark.slow


def _files(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def test_it_is_read_without_a_change_and_ends_where_it_would_have(tmp_path, capsys, monkeypatch):
    folder = shutil.copytree(SAVED / "run", tmp_path / "run[1]")
    fit, before = runpy.run_path(SAVED / "programs.py")["fit"], _files(folder)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    expected = fit(None, steps=2).model
    loaded = jaxdec.load(folder, model=expected)
    gc.collect()
    assert np.abs(loaded.node(0)["b"] - loaded.node(1)["b"]).max() > 0
    loaded.export(tmp_path / "model")
    exported = ocp.StandardCheckpointer().restore(tmp_path / "model")
    np.testing.assert_allclose(exported["w"], expected["w"], rtol=1e-5)
    assert _files(folder) == before
    del loaded

    final = fit(folder).model["b"]
    assert "checkpoint of step 2" in capsys.readouterr().out
    np.testing.assert_allclose(final, [-0.23838302493095398, -0.2993627190589905], rtol=1e-5)
    gc.collect()
    assert not list(tmp_path.glob("jaxdec-*"))
