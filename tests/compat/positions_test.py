"""Runs of version 0.4.0 that were resized or skip batches end as they would have with it."""

import json
import runpy
import shutil

import numpy as np
import pytest

from tests import ROOT

SAVED = ROOT / "tests" / "workdirs" / "positions_0_4"


@pytest.mark.parametrize("name", ["resized", "skipped"])
def test_the_run_takes_the_same_rows_in_the_same_steps(name, tmp_path):
    folder = shutil.copytree(SAVED / name, tmp_path / name)
    model = runpy.run_path(SAVED / "programs.py")["fit"](name, folder)
    expected = json.loads((SAVED / "results.json").read_text())[name]
    np.testing.assert_allclose(model, expected, rtol=1e-6)
