"""Checkpoints with references, or with the errors of an all-reduce, resume with them."""

import runpy
import shutil

import numpy as np
import pytest

import jaxdec
from tests import ROOT
from tests import few_bits_reference as reference

SAVED = ROOT / "tests" / "workdirs" / "few_bits"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["int2", "int4"])
def test_the_run_ends_as_if_it_had_not_stopped(name, tmp_path, capfd):
    shutil.copytree(SAVED / name, tmp_path / name)
    assert jaxdec.load_arrays(tmp_path / name).params["w"].any()
    program = runpy.run_path(SAVED / "programs.py")
    result = program["fit"](tmp_path / name, name)
    assert "continuing from the checkpoint of step 2" in "".join(capfd.readouterr())
    pairs = jaxdec.topology.one_peer_exponential(4, symmetric=True).matrix
    matrix = pairs if name == "int2" else None
    expected = reference.descent(np.zeros((4, 40)), program["TARGETS"], 4, name, matrix)
    reference.assert_close([result.node(i)["w"] for i in range(4)], expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["int2", "int4"])
def test_a_run_of_version_0_5_ends_as_it_did_there(name, tmp_path, capfd):
    saved = SAVED.with_name("few_bits_0_5")
    shutil.copytree(saved / name, tmp_path / name)
    assert jaxdec.load_arrays(tmp_path / name).params["kernel"].any()
    nodes = runpy.run_path(saved / "programs.py")["fit"](tmp_path / name, name)
    assert "continuing from the checkpoint of step 2" in "".join(capfd.readouterr())
    with np.load(saved / f"{name}.npz") as expected:
        reference.assert_close(nodes["bias"], expected["bias"])
        reference.assert_close(nodes["kernel"], expected["kernel"])
