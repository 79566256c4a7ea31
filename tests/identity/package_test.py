"""An edit of jaxdec under one version number counts like an edit of the user's code."""

import dataclasses
import functools
import json
import shutil
import subprocess
from unittest import mock

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.data import dataset
from jaxdec.errors import ConfigError
from jaxdec.identity import package, traces
from jaxdec.run.tasks.objective import Objective
from jaxdec.trainer.trainer import train_and_evaluate

CACHED = package._files, package.digest, package._checkout, package._tell


@pytest.fixture
def edit(tmp_path, monkeypatch):
    """Returns a function that edits a stand-in for the package's source."""

    def write(text, name="algorithms/dsgd.py"):
        (root / name).write_text(text)
        for each in CACHED:
            each.cache_clear()

    monkeypatch.setattr(package, "_ROOT", root := tmp_path / "fork/jaxdec")
    (root / "algorithms").mkdir(parents=True)
    write("", "__init__.py")
    write("RATE = 1")
    yield write
    for each in CACHED:
        each.cache_clear()


def train(folder, **fields):
    config = jaxdec.default_config()
    config.update(nodes=4, steps=2, checkpoint_every=1, lift="simulate", model={"hidden": ()})
    config.update(algorithm={"name": "dsgd"}, topology={"name": "ring"}, **fields)
    train_and_evaluate(config, folder)
    return json.loads((folder / "summary.json").read_text())


def interrupt(folder):
    (folder / "summary.json").unlink()
    shutil.rmtree(folder / "checkpoints/2")


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_a_checkout_has_a_revision(edit, tmp_path, monkeypatch):
    def git(*words):
        user = "-c", "user.name=A", "-c", "user.email=a@example.com", "-c", "commit.gpgsign=false"
        return subprocess.check_output(["git", *user, *words], cwd=tmp_path / "fork", text=True)

    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path))
    first = package.describe()
    assert "revision" not in first
    for words in ["init"], ["add", "."], ["commit", "-m", "Begin"]:
        git(*words)
    edit("RATE = 1")
    revision = git("rev-parse", "HEAD").strip()
    assert package.describe() == first | {"revision": revision, "is_modified": False}
    edit("RATE = 2")
    assert package.describe()["is_modified"]
    assert package.is_edited(first, package.describe())


def other_method(patch):
    names = jaxdec.algorithms.NAMES
    make = names["dsgd"]
    patch.setitem(
        names,
        "dsgd",
        functools.wraps(make)(lambda *x, **y: optax.chain(optax.scale(0.5), make(*x, **y))),
    )


def other_loss(patch):
    call = Objective.__call__

    def doubled(*arguments, **options):
        value, *others = call(*arguments, **options)
        return 2 * value, *others

    patch.setattr(Objective, "__call__", doubled)


def other_graph(patch):
    weights = 0.8 * np.eye(4) + 0.1 * (np.roll(np.eye(4), 1, 0) + np.roll(np.eye(4), -1, 0))
    graph = dataclasses.replace(
        jaxdec.topology.from_matrices(weights), name=jaxdec.topology.ring(4).name
    )
    patch.setitem(jaxdec.topology.NAMES, "ring", lambda n: graph)


def other_order(patch):
    take = dataset.Reshuffled.take
    patch.setattr(dataset.Reshuffled, "take", lambda self, first, n: take(self, first + 1, n))


@pytest.mark.slow
def test_only_other_training_is_refused(edit, tmp_path, monkeypatch, capsys):
    first = train(folder := tmp_path / "run")
    interrupt(unfinished := shutil.copytree(folder, tmp_path / "unfinished"))
    edit("RATE = 1  # A comment.")
    for name, change in {
        "built-in method": other_method,
        "built-in loss or model": other_loss,
        "built-in graph": other_graph,
        "first batch": other_order,
    }.items():
        with monkeypatch.context() as patch:
            change(patch)
            for each in folder, unfinished:
                with pytest.raises(ConfigError, match=f"changed: {name} .*an edit of jaxdec"):
                    train(each)
    capsys.readouterr()
    assert train(folder) == first
    assert train(unfinished, accumulate=2)["eval/loss"] == pytest.approx(first["eval/loss"])
    (line,) = capsys.readouterr().err.splitlines()
    assert "jaxdec was edited since a run was saved (algorithms/dsgd.py)" in line
    other_method(monkeypatch)
    monkeypatch.setattr(jaxdec, "__version__", "9.0.0")  # A release lists its own corrections.
    assert train(folder) == first


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the best learning rate")
def test_a_study_shares_a_trace_and_notices_another_order(edit, tmp_path, monkeypatch):
    def study():
        given = dict(nodes=2, steps=2, batch_size=4, seeds=2, learning_rates=[0.1, 0.2])
        given |= dict(variants={"a": {}}, workdir=tmp_path / "study", verbose=False)
        x = np.arange(16, dtype="f")
        jaxdec.compare(x[0], lambda w, x: ((w - x) ** 2).mean(), train=x, optimizer="dsgd", **given)

    monkeypatch.setattr(traces, "on_placeholder", spy := mock.Mock(wraps=traces.on_placeholder))
    study()
    assert spy.call_count <= 2  # The four runs may be spread over two devices.
    edit("RATE = 2")
    study()
    other_order(monkeypatch)
    with pytest.raises(ConfigError, match="changed: first batch"):
        study()
