"""The runs, sweeps, trace, prepared images and export of version 0.13.0 open and continue."""

import json
import pathlib
import re
import runpy
import shutil
from unittest import mock

import numpy as np
import pytest
from flax import nnx
from jax.flatten_util import ravel_pytree

import jaxdec
from jaxdec.config import serialization
from jaxdec.errors import ConfigError
from jaxdec.loop import messages
from jaxdec.studies import rows, workdirs
from jaxdec.tools import replay
from tests import ROOT
from tests.support import runs
from tests.support.card import Card

pytestmark = pytest.mark.slow

DIGESTS = {  # Workdirs of 0.13.0 recognize these datasets by them.
    "cifar10": "305e5660f11ee5bf34a5b4757f98122538d0fd747799295c8274f72bb09c52a3",
    "photos": "665ab0bba21ed26807d52b2552c77380219919666a6b83168778050ddfa42f57",
}


@pytest.fixture(autouse=True)
def program(tmp_path, monkeypatch):
    shutil.copytree(ROOT / "tests/workdirs/formats_0_13", tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    for path in tmp_path.rglob("co*.json"):
        path.write_text(path.read_text().replace("FOLDER", str(tmp_path)))
    shutil.unpack_archive("data.tar.gz", filter="data")
    return runpy.run_path("programs.py")


def parameters(name):
    return ravel_pytree(jaxdec.load_arrays(name).params)[0]


def cut_back(name, last):
    """Removes the last checkpoint of a run, and returns the parameters that it had."""
    finished = parameters(name)
    pathlib.Path(name, "summary.json").unlink()
    shutil.rmtree(f"{name}/checkpoints/{last}")
    return finished


def test_undoing_an_edited_metric_brings_back_the_first_curves(program, recwarn):
    assert "eval/distance" not in jaxdec.load_arrays("scored").history
    result = program["scored"]("scored", program["with_distance"])
    assert result.history["eval/distance"] == pytest.approx({2: 0.852581, 4: 0.695366}, rel=1e-5)
    assert "eval/bias" not in result.history
    assert result.best.summary["steps"] == 4


def test_the_finished_run_refuses_another_loss(program):
    def doubled(w, x):
        loss, metrics = program["with_bias"](w, x)
        return 2 * loss, metrics

    with pytest.raises(ConfigError, match="another experiment"):
        program["scored"]("scored", doubled)


def test_the_recorded_messages_follow_the_gradient():
    study = jaxdec.Comparison(workdirs.read([pathlib.Path("scored")]))
    (run,) = study.outcomes["scored"]
    steps = messages.steps_of(messages.settings_of(run.config, run.messages), run.messages)
    assert steps == [messages.Step(share=1, early=0, late=4, by_links=1, branches=False)]


def test_a_run_resumes_with_its_revised_weights(program, capsys, recwarn):
    finished = cut_back("revised", 140)
    program["revised"]("revised")
    assert "from the checkpoint of step 70" in "".join(capsys.readouterr())
    np.testing.assert_allclose(parameters("revised"), finished, rtol=1e-5)


def test_a_run_keeps_its_groups_on_a_larger_card(program, monkeypatch, capsys, recwarn):
    finished = cut_back("grouped", 4)
    Card(monkeypatch).memory = 10**9
    program["grouped"]("grouped")
    printed = "".join(capsys.readouterr())
    assert "from the checkpoint of step 2" in printed
    assert "2 at a time" in printed
    np.testing.assert_allclose(parameters("grouped"), finished, atol=1e-5)


def test_the_same_command_finds_the_run_of_the_extended_sweep(recwarn):
    (saved,) = map(json.loads, pathlib.Path("extended/results.jsonl").read_text().splitlines())
    flags = "--config=mine.py", "--config.restore=short", "--config.steps=4"
    done = runs.call("sweep", "--workdir=extended", *flags)
    assert done.returncode == 0, done.stderr
    (found,) = rows.read(pathlib.Path("extended")).values()
    assert found["workdir"] == saved["workdir"]
    assert found["eval/loss"] == pytest.approx(saved["eval/loss"])  # It has been scored again.
    (folder,) = pathlib.Path("extended/runs").iterdir()
    assert list(jaxdec.load_arrays(folder).history["eval/loss"]) == [2, 4]


def test_a_trace_with_a_lost_worker_replays_to_its_checkpoint(monkeypatch):
    # The recorded hashes match only on the same kind of processor, so compare values instead.
    replayed = []
    monkeypatch.setattr(
        replay, "digest", lambda model: replayed.append(ravel_pytree(model.params)[0]) or mock.ANY
    )
    assert replay.main(["replay", "lost/trace_00000000.npz"]) == 0
    result = jaxdec.load("lost")
    saved = [ravel_pytree(nnx.state(result.node(i), nnx.Param))[0] for i in range(3)]
    np.testing.assert_allclose(replayed[-3:], saved, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize("name", DIGESTS)
def test_workdirs_recognize_their_data(name):
    found = serialization.digests({"data": {"name": name, "data_dir": "data"}})
    assert found["data.name"] == DIGESTS[name]


def test_prepared_cifar10_opens():
    cifar = jaxdec.data.load("cifar10", "data")
    assert (len(cifar.train), len(cifar.test)) == (5, 1)
    batch = cifar.train.take(np.arange(5))
    by_brightness = np.argsort(batch["inputs"].mean((1, 2, 3)))
    assert batch["labels"][by_brightness].tolist() == list(range(5))  # Label i has the shade 20 i.


def test_the_manuals_loader_scores_the_export_on_the_prepared_images():
    manual = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "docs/configs.md").read_text())[-1]
    exec(manual, loaders := {})
    photos = jaxdec.data.load("photos", "data", crop=2)
    about = json.loads(pathlib.Path("model/jaxdec.json").read_text())
    assert about["class_names"] == list(photos.class_names) == ["bus", "car", "train"]
    batch = photos.test[:]
    scores = nnx.log_softmax(loaders["load_built_in"]("model")(batch["inputs"]))
    loss = -scores[np.arange(3), batch["labels"]].mean()
    assert loss == pytest.approx(0.766689, rel=1e-3)  # The run's "eval/loss".
