"""Every sample workdir loads, reports and exports, and none of that changes it."""

import ast
import json
import pathlib
import re
import shutil
import sys

import jax
import numpy as np
import pytest
import safetensors.numpy

import jaxdec
from jaxdec.studies import workdirs
from jaxdec.tools import export
from tests import ROOT
from tests.support import runs

TESTS = ROOT / "tests"
# For each workdir, what `load_arrays` of version 0.10.0, or of the later version that wrote it,
# returned: the step, the number of parameters, and their sum with the weights cos(0), cos(1) and so
# on. Version 0.10.0 could not read brackets_0_10, whose values brackets_test.py checks.
RECORDED = json.loads((TESTS / "compat" / "parameters.json").read_text())
# The names of functions that create, change, move or remove files.
WRITING = (
    r"\b(write\w*|save|savez|dump|open|create|touch|mkdir|makedirs|chmod|rename|unlink|remove|rmdir"
    r"|rmtree|symlink_to|locked|set_aside)$|^(os|shutil|tempfile)\."
)


def test_no_sample_is_left_out():
    folders = [x.parent for x in TESTS.rglob("config.json")]
    saved = [x for x in folders if (x / "checkpoints").is_dir() or (x / "nodes").is_dir()]
    assert {x.relative_to(TESTS).as_posix() for x in saved} == RECORDED.keys()


def test_the_migration_writes_nothing():
    """Only `unmerged` creates files, in a temporary folder that brackets_test.py covers."""
    for path in (ROOT / "jaxdec" / "migration").glob("*.py"):
        calls = (x.func for x in ast.walk(ast.parse(path.read_text())) if isinstance(x, ast.Call))
        names = {ast.unparse(x) for x in calls}
        found = {x for x in names if re.search(WRITING, x)}
        assert bool(found) == (path.name == "unmerged.py"), (path.name, found)


@pytest.mark.slow
@pytest.mark.parametrize("name", RECORDED)
def test_a_sample_loads_reports_and_exports(name, tmp_path, monkeypatch, request):
    sample = pathlib.Path(*pathlib.Path(name).parts[: 3 if name.startswith("contrib/") else 2])
    shutil.copytree(TESTS / sample, tmp_path / sample)
    runs.point_at_pretrained(folder := tmp_path / name)
    monkeypatch.chdir(tmp_path / sample)
    monkeypatch.setenv("TFDS_DATA_DIR", "data")
    if pathlib.Path("data.tar.gz").exists():
        shutil.unpack_archive("data.tar.gz", filter="data")
    request.addfinalizer(lambda: sys.modules.pop("objective", None))  # sweep_0_11 imports it.
    before = runs.contents(folder)

    arrays = jaxdec.load_arrays(folder)
    params = np.concatenate([np.ravel(x).astype(float) for x in jax.tree.leaves(arrays.params)])
    found = arrays.step, params.size, params @ np.cos(np.arange(params.size))
    assert found == pytest.approx(RECORDED[name], rel=1e-6, abs=1e-6)

    report = jaxdec.Comparison(workdirs.read([folder]))
    assert folder.name in str(report)
    assert report.outcomes[folder.name][0].history.keys() == arrays.history.keys()

    out = tmp_path / "model.safetensors"
    with jax.numpy_rank_promotion("allow"):
        assert export.export(folder, out, trust_code=True) == arrays.step
    exported = [np.ravel(x).astype("f") for x in safetensors.numpy.load_file(out).values()]
    assert np.isin(params.astype("f"), np.concatenate(exported)).all()
    assert runs.contents(folder) == before
