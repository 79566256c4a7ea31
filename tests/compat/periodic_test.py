"""A workdir of 0.8.0 resumes with a user's periodic method."""

import runpy
import shutil

import numpy as np
import pytest

from jaxdec import topology
from tests import ROOT

SAVED = ROOT / "tests" / "workdirs" / "periodic_0_8"


@pytest.mark.slow
def test_the_run_resumes(tmp_path):
    fit = runpy.run_path(SAVED / "programs.py")["fit"]
    folder = shutil.copytree(SAVED / "run", tmp_path / "run")
    x = np.zeros(4)
    for t in range(8):
        x = (x + np.arange(4)) / 2
        x = topology.ring(4).matrix(0) @ x if t % 2 == 1 else x
        x = np.full(4, x.mean()) if t % 3 == 2 else x
    result = fit(folder)
    np.testing.assert_allclose([result.node(i) for i in range(4)], x, rtol=1e-6)
