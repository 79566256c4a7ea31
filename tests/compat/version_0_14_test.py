"""The runs, studies, sweep and prepared data of version 0.14.0 open and continue."""

import pathlib
import runpy
import shutil

import numpy as np
import pytest

import jaxdec
from jaxdec.studies import workdirs
from tests import ROOT
from tests.support import runs

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def program(tmp_path, monkeypatch):
    shutil.copytree(ROOT / "tests/workdirs/formats_0_14", tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    # Under the samples' own version, other source would count as an edit of jaxdec.
    monkeypatch.setattr(jaxdec, "__version__", f"{jaxdec.__version__}+later")
    monkeypatch.setenv("TFDS_DATA_DIR", "data")
    monkeypatch.delenv("INTERRUPT", raising=False)
    for path in tmp_path.rglob("co*.json"):
        path.write_text(path.read_text().replace("FOLDER", str(tmp_path)))
    shutil.unpack_archive("data.tar.gz", filter="data")
    return runpy.run_path("programs.py")


def read(name):
    return jaxdec.Comparison(workdirs.read([pathlib.Path(name)]))


def checkpoints():
    """Returns the bytes of all checkpoints, which differ once any run trains again."""
    return {x: runs.contents(x) for x in pathlib.Path().rglob("checkpoints")}


def test_the_interrupted_run_ends_like_an_uninterrupted_one(program, capsys, recwarn):
    result = program["unfinished"]("unfinished")
    printed = "".join(capsys.readouterr())
    assert "from the checkpoint of step 3" in printed
    assert "began before" not in printed  # Its dropout already followed the corrected rule.
    uninterrupted = [[1.003712, -0.003705], [0.047391, 0.952609]]  # As version 0.14.0 trained it.
    np.testing.assert_allclose(result.model.w[...], uninterrupted, atol=1e-4)
    losses = result.history["eval/validation/loss"]
    assert losses == pytest.approx({2: 0.691297, 4: 0.688567}, rel=1e-4)
    assert result.best.summary["steps"] == 4


def test_the_same_call_finds_the_study_whose_epochs_leave_out_the_validation_rows(program, recwarn):
    before = checkpoints()
    study = program["study"]("study")
    assert study.tuning["ours"] == pytest.approx({0.1: 1.791587, 0.3: 1.316908}, rel=1e-5)
    assert study.results["ours"][0].summary["steps"] == 2  # All 16 rows would give four steps.
    assert checkpoints() == before


def test_the_extended_study_knows_its_epochs_and_its_schedule_without_its_source():
    shutil.rmtree("study")
    study = read("longer")
    assert "Extended at step 2 with another learning rate schedule" in str(study)
    (run,) = study.outcomes["ours"]
    assert run.history["eval/loss"] == pytest.approx({2: 1.316908, 4: 1.131815}, rel=1e-5)
    assert run.steps * run.per_step("epochs") == 2


def check_sweep():
    """After t steps, the model is 1 − (1 − boost / 10)^t, and validation is best at 0.36.

    Of the last models, that with a boost of 1 would therefore win.
    """
    study = read("sweep")
    (row,) = study.table
    assert (row["variant"], row["boost"], row["eval/loss_is_estimate"]) == ("Ours", 2, 1)
    for prefix, model in {"": 0.36, "last/": 1 - 0.8**4}.items():
        assert row[f"{prefix}eval/value"] == pytest.approx(model)
        loss = np.square(model - np.arange(8) / 4).mean()
        assert row[f"{prefix}eval/loss"] == pytest.approx(loss, rel=1e-5)
    assert row["eval/calls_seen"] == 2  # Without the callback's state, `scores` would give 0.
    assert study.outcomes["Ours"][0].history["calls"] == {2: 1, 4: 2}


def test_the_sweep_is_tuned_on_its_kept_models():
    check_sweep()


def test_the_same_command_finds_the_runs_of_the_sweep(recwarn):
    before = checkpoints()
    done = runs.call("sweep", "--config=mine.py", "--workdir=sweep")
    assert done.returncode == 0, done.stderr
    assert checkpoints() == before
    check_sweep()


def test_the_run_of_a_built_in_model_recognizes_its_images(recwarn):
    before = checkpoints()
    done = runs.call("train", "--config=./built_in", "--workdir=built_in")
    assert done.returncode == 0, done.stderr
    assert checkpoints() == before
    summary = runs.summary(pathlib.Path("built_in"))
    for name in "eval/loss", "eval/validation/loss":
        assert summary[name] == pytest.approx(1.738352, rel=1e-4)


def test_loading_does_not_reuse_the_dataset_of_an_earlier_call(recwarn):
    assert jaxdec.load("built_in").summary["eval/loss"] == pytest.approx(1.738352, rel=1e-4)
    shutil.rmtree("data")
    with pytest.raises(jaxdec.errors.ConfigError, match="'photos' is unknown"):
        jaxdec.load("built_in")


def test_the_prepared_images_have_validation_and_test_data():
    photos = jaxdec.data.load("photos", "data")
    assert (len(photos.train), len(photos.validation), len(photos.test)) == (12, 3, 6)
    batch = photos.test[:]  # An image's grey level is 100 times its label.
    grey = 255 * (0.25 * batch["inputs"].mean((1, 2, 3)) + 0.5)
    np.testing.assert_allclose(grey, 100 * batch["labels"], atol=2)


def test_the_token_folder_recognizes_a_copy_of_its_source():
    texts = {"train": b"Nodes gossip with their neighbours.", "val": b"They agree."}
    (source := pathlib.Path("source")).mkdir()
    for name, text in texts.items():
        (source / f"{name}.txt").write_bytes(text)
    command = "data", "prepare", "tokens", "--source=source", "--tokenizer=bytes", "--folder=texts"
    done = runs.call(*command)
    assert done.returncode == 0, done.stderr
    tokens = jaxdec.data.load("tokens", "data", folder="texts", context=11)
    assert tokens.classes == 257
    assert tokens.test.take(np.arange(1))["labels"].tolist() == [[*texts["val"][1:], 256]]

    (source / "val.txt").write_bytes(b"They argue.")
    assert "another source" in runs.call(*command).stderr
