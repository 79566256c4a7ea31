"""Checkpoints of all-reduce resume, whether they hold each node's state or one state."""

import runpy
import shutil

import numpy as np
import pytest

import jaxdec
from tests import ROOT

SAVED = ROOT / "tests" / "workdirs" / "allreduce"


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [4, 3])
@pytest.mark.parametrize("name", ["copies", "once"])
def test_the_run_finishes_its_epoch(name, nodes, tmp_path):
    shutil.copytree(SAVED / name, tmp_path / name)
    assert np.count_nonzero(jaxdec.load_arrays(tmp_path / name).params["w"]) == 48
    result = runpy.run_path(SAVED / "programs.py")["fit"](tmp_path / name, nodes)
    # An example's weight moves by 1 in its step, and by half as much in each later one.
    expected = np.repeat(2 - 0.5 ** np.arange(8), 12)
    np.testing.assert_allclose(np.sort(result.node(nodes - 1)["w"]), expected, rtol=1e-6)
