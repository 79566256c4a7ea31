"""Finished runs of versions 0.3 and 0.10 are cut back, and train to the results that they saved."""

import json
import pathlib
import runpy
import shutil

import jax
import numpy as np
import pytest

import jaxdec
from jaxdec.config import serialization, task
from tests import ROOT
from tests.support import runs

SAVED = ROOT / "tests" / "workdirs"


@pytest.fixture(autouse=True)
def broadcasting():
    with jax.numpy_rank_promotion("allow"):
        yield


@pytest.fixture
def enter(tmp_path, monkeypatch):
    """Enters a copy of a sample, whose run lacks its end. Returns the final parameters."""

    def enter(name):
        for each in (name, "finetune_0_3"):
            shutil.copytree(SAVED / each, tmp_path / each)
        monkeypatch.chdir(tmp_path / name)
        runs.point_at_pretrained(pathlib.Path("run"), tmp_path / "finetune_0_3")
        final = jaxdec.load_arrays("run")
        shutil.rmtree(f"run/checkpoints/{final.step}")
        pathlib.Path("run/summary.json").unlink()
        return final.params

    return enter


def assert_ends_at(params):
    found = jaxdec.load_arrays("run").params
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-3, atol=1e-5), found, params)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qlora_0_3", "sparseloco_0_3"])
def test_a_run_of_fit_resumes(name, enter):
    final = enter(name)
    runpy.run_path("programs.py")["fit"]("run")
    assert_ends_at(final)


def test_the_best_model_of_version_0_3_loads():
    programs = runpy.run_path(SAVED / "sparseloco_0_3" / "programs.py")
    result = jaxdec.load(SAVED / "sparseloco_0_3" / "run", programs["MODEL"])
    loss = ((result.best.model["w"] - 0.3 * programs["ROWS"][:2]) ** 2).sum((1, 2)).mean()
    assert loss == pytest.approx(min(result.history["eval/loss"].values()))
    assert loss < result.summary["eval/loss"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        "--config=run --trust_code",
        "--config=small_batches --config.nodes=2 --config.steps=8 --config.eval_examples=4",
    ],
    ids=["workdir", "recipe"],
)
def test_a_recipe_with_a_task_resumes(flags, enter, monkeypatch):
    final = enter("recipe_0_10")
    monkeypatch.setenv("TFDS_DATA_DIR", "data")
    done = runs.call("train", "--workdir=run", *flags.split())
    assert "continuing from the checkpoint of step 4" in done.stdout, done.stderr
    assert_ends_at(final)


def test_a_stored_copy_of_a_recipe_imports_today_s_modules():
    saved = json.loads((SAVED / "recipe_0_10" / "run" / "config.json").read_text())
    saved["task"]["source"] = (
        "from jaxdec._compat.corrected_recipes import resumes_old_runs\n"
        "from jaxdec.recipes import _tiny\n"
        "from jaxdec.training.configuration import run_length\n"
        "from jaxdec.training.configuration.automatic import RecipeLimit\n"
        "from jaxdec.training.defaults import ADAMS\n"
        '@resumes_old_runs("transformer_wmt14")\n'
        "def get_config(): return run_length.warmup, ADAMS\n"
    )
    source = serialization.read(saved)["task"]["source"]
    assert len(task.execute("copy.py", source).get_config()[1]) == 3


@pytest.mark.slow
def test_a_linen_run_with_dropout_is_told_and_keeps_its_state_local(enter, capsys):
    enter("linen_0_10")
    program = runpy.run_path("programs.py")
    assert jaxdec.load("run", program["Model"]()).summary["steps"] == 2
    with pytest.warns(UserWarning, match="draws random numbers in evaluation"):
        result = program["fit"]("run")
    assert "before jaxdec corrected dropout" in capsys.readouterr().err
    centers = [result.node(i).variables["state"]["center"][0, 0] for i in range(2)]
    assert centers == [1.4765625, 2.1328125]  # As version 0.10.0 ended.


@pytest.mark.slow
def test_a_run_whose_graph_ignored_failing_links_is_told_and_goes_on_with_them(enter, capsys):
    final = enter("links_0_10")
    result = runpy.run_path("programs.py")["fit"]("run")
    assert "run began before jaxdec corrected which links fail" in capsys.readouterr().err
    assert result.model == pytest.approx(jax.tree.leaves(final)[0])  # Gossip keeps the mean.
    assert result.summary["consensus_distance"] > 1.1  # It was 1.008 without failures.
