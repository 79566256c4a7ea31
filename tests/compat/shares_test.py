"""A workdir with unequal shares resumes, also with other shares."""

import runpy
import shutil

import numpy as np
import pytest

from tests import ROOT

SAVED = ROOT / "tests" / "workdirs" / "shares_0_8"


@pytest.mark.slow
@pytest.mark.parametrize("counts", [(1, 3), (3, 1), None], ids=str)
def test_the_run_resumes_and_uses_each_example_once(counts, tmp_path, capsys):
    folder = shutil.copytree(SAVED / "run", tmp_path / "run")
    result = runpy.run_path(SAVED / "programs.py")["fit"](folder, counts)
    assert "checkpoint of step 2" in capsys.readouterr().out
    # Since the checkpoint, a use adds 2 over its node's count.
    expected = [2 / 3] * 12 + [1] * 16 + [2] * 4 if counts else 1
    np.testing.assert_allclose(np.sort(result.model), expected, rtol=1e-6)
