"""A config file gets the modules beside it, and never those of another folder."""

import importlib
import sys

import pytest

import jaxdec
from jaxdec.config import task
from jaxdec.errors import ConfigError
from tests.support import runs

CONFIG = """
import jaxdec, own_net

def task(config):
    return jaxdec.Task(own_net.NAME, None, None)
"""


@pytest.fixture(autouse=True)
def forgotten(monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    for name in [each for each in sys.modules if each.startswith("own_")]:
        del sys.modules[name]


def project(folder, layers="own_layers/dense.py"):
    """Writes a config whose task has the folder's name as its model, by way of two modules."""
    (folder / layers).parent.mkdir(parents=True)
    (folder / layers).write_text(f"NAME = {folder.name!r}")
    module = layers.removesuffix(".py").replace("/", ".")
    (folder / "own_net.py").write_text(f"from {module} import NAME")
    (folder / "config.py").write_text(CONFIG)
    return folder


def model_of(folder):
    config = jaxdec.default_config()
    config.task.file = str(folder / "config.py")
    task.read_source(config)
    return task.load(config).model


@pytest.mark.parametrize("layers", ["own_layers.py", "own_layers/dense.py"])
def test_modules_of_the_same_name_stay_apart(layers, tmp_path):
    folders = {name: project(tmp_path / name, layers) for name in "ab"}
    assert [model_of(folders[name]) for name in "abba"] == list("abba")


def test_a_module_is_imported_once_while_no_other_has_its_name(tmp_path):
    model_of(project(tmp_path / "a"))
    first = sys.modules["own_net"]
    (tmp_path / "config.py").write_text(
        CONFIG.replace(", own_net", "").replace("own_net.NAME", "0")
    )
    assert (model_of(tmp_path), model_of(tmp_path / "a")) == (0, "a")
    assert sys.modules["own_net"] is first


def test_a_missing_module_that_an_earlier_config_had_is_refused(tmp_path):
    model_of(project(tmp_path / "a"))
    (project(tmp_path / "b") / "own_net.py").unlink()
    with pytest.raises(ConfigError, match=r"b/config.py gets the module 'own_net' from .*/a, and"):
        model_of(tmp_path / "b")


@pytest.mark.parametrize("name", ["own_net", "own_layers"])
def test_a_module_of_the_users_script_stays_and_the_config_is_refused(name, tmp_path):
    (tmp_path / f"{name}.py").write_text("NAME = 'script'")
    sys.path.insert(0, str(tmp_path))
    module = importlib.import_module(name)
    with pytest.raises(ConfigError, match=f"gets the module '{name}' from {tmp_path}, and"):
        model_of(project(tmp_path / "b", "own_layers.py"))
    assert sys.modules[name] is module


def test_a_file_does_not_hide_an_installed_package(tmp_path):
    folder = project(tmp_path / "a")
    (folder / "own_net.py").write_text("import json, optax\nNAME = optax.sgd.__name__")
    for name in ("json", "optax", "jaxdec"):
        (folder / f"{name}.py").write_text("raise ImportError")
    assert model_of(folder) == "sgd"


TRAINABLE = """
import numpy as np, jaxdec, own_net

def get_config():
    return jaxdec.default_config()

def task(config):
    return jaxdec.Task(np.zeros(own_net.SIZE, "f"), lambda w, x: w.sum(), train=np.ones(128, "f"))
"""


@pytest.mark.slow
def test_a_run_that_named_its_config_by_a_relative_path_exports_from_any_folder(
    tmp_path, monkeypatch
):
    (folder := tmp_path / "project").mkdir()
    (folder / "own_net.py").write_text("SIZE = 3")
    (folder / "config.py").write_text(TRAINABLE)
    monkeypatch.chdir(folder)
    flags = "--config=config.py", "--workdir=run", "--config.steps=1"
    assert runs.call("train", *flags).returncode == 0
    del sys.modules["own_net"]
    monkeypatch.chdir(tmp_path)
    done = runs.call("export", "project/run", "model")
    assert done.returncode == 0, done.stderr
    assert jaxdec.load("project/run").model.shape == (3,)
