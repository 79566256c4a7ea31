"""A config file with a task of its own, under every tool and engine."""

import json
import pathlib

import numpy as np
import pytest

import jaxdec
from jaxdec.config import task as tasks
from jaxdec.errors import ConfigError
from jaxdec.planning.audit import audit, targets
from jaxdec.planning.runtime import options
from jaxdec.tools import calibrate, export, replay, simulate, sweep
from jaxdec.trainer.trainer import train_and_evaluate

MINE = """
import jax.numpy as jnp
import numpy as np
from flax import nnx

import jaxdec


def get_config():
    config = jaxdec.default_config()
    config.steps, config.nodes, config.batch_size = 6, 4, 32
    config.topology.name = "ring"
    config.algorithm.name, config.algorithm.order = "dsgd", "awc"
    config.algorithm.learning_rate = 0.1
    return config


def loss(model, batch):
    errors = model(batch["x"])[:, 0] - batch["y"]
    return jnp.mean(errors**2), {"absolute": jnp.abs(errors).mean()}


def task(config):
    x = np.random.default_rng(0).normal(size=(96, 2)).astype(np.float32)
    data = {"x": x, "y": x[:, 0] - x[:, 1]}
    scores = lambda model: {"bias": float(model.bias[0])}
    return jaxdec.Task(nnx.Linear(2, 1, rngs=nnx.Rngs(0)), loss, data, data, scores)


def sweep(add):
    add()
    add(**{"algorithm.learning_rate": 0.2})
"""


@pytest.fixture
def mine(tmp_path, monkeypatch):
    """The folder that holds mine.py, current."""
    monkeypatch.chdir(tmp_path)
    pathlib.Path("mine.py").write_text(MINE)
    return tmp_path


def _config(**fields):
    [(_, config), _] = sweep.read("mine.py")
    with config.unlocked():
        config.update_from_flattened_dict(fields)
    return config


@pytest.mark.slow
def test_it_trains_is_swept_exported_and_loaded(mine, plots):
    summary = train_and_evaluate(_config(), "run")
    assert summary["eval/loss"] < 2
    assert {"eval/absolute", "eval/absolute_nodes", "eval/bias"} <= summary.keys()
    assert pathlib.Path("run/plots/absolute.png").exists()
    saved = json.loads(pathlib.Path("run/config.json").read_text())["task"]
    assert saved == {"file": "mine.py", "source": MINE, "unread": None}
    lines = sweep.sweep(sweep.read("mine.py"), mine / "swept")
    assert lines[0]["eval/loss"] == pytest.approx(summary["eval/loss"], rel=1e-5)
    assert lines[1]["eval/absolute"] != lines[0]["eval/absolute"]
    pathlib.Path("mine.py").unlink()  # the workdir is enough
    assert export.export(mine / "run", mine / "model") == 6
    assert float(jaxdec.load("run").model.bias[0]) == summary["eval/bias"]


@pytest.mark.slow
def test_other_code_is_another_run_and_other_comments_are_not(mine):
    train_and_evaluate(_config(steps=1), "run")
    path = pathlib.Path("mine.py")
    path.write_text(MINE.replace("def loss(model, batch):", "def loss(model, batch):  # of a node"))
    assert train_and_evaluate(_config(steps=1), "run")["steps"] == 1
    path.write_text(MINE.replace("errors**2", "errors**4"))
    with pytest.raises(ConfigError, match="another experiment; changed: loss or model"):
        train_and_evaluate(_config(steps=1), "run")


@pytest.mark.slow
def test_it_trains_asynchronously_and_on_a_virtual_clock(mine, capsys):
    fields = {"algorithm.order": None, "engine": "async"}
    summary = train_and_evaluate(_config(**fields), "run")
    assert summary["eval/absolute"] < 2
    assert replay.main(["replay", "run/trace_00000000.npz"]) == 0
    assert "bitwise equal: 4 workers, 24 gradients" in capsys.readouterr().out
    found = simulate.simulate(_config(**fields), "simulated")
    assert found["eval/absolute"] < 2


def test_its_gossip_is_audited_and_its_time_planned(mine):
    found = audit(_config(), targets.find("cpu:4"), compares=False)
    assert found.phases[0].schedule is not None
    profile = calibrate.calibrate(_config(), bandwidth=1e9)
    assert (profile.model.name, profile.model.bytes) == ("Linear", 12)
    traffic = options.traffic_of(_config(), profile)
    assert options.options(profile, _config(), traffic, 4, steps=4, draws=2)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (
            "import no_such_module",
            r"mine.py cannot be imported: ModuleNotFoundError: .* \(line 1\)",
        ),
        ("def task(config):\n    return 1 / 0", r"task\(config\) of mine.py failed: .* \(line 2\)"),
        ("def task(config):\n    return 3", r"returned int; it must return jaxdec.Task"),
        ("x = 1", r"defines no task; add def task\(config\): return jaxdec.Task"),
    ],
)
def test_a_task_that_fails_says_where(mine, text, said):
    config = jaxdec.default_config()
    config.task.file, config.task.source = "mine.py", text
    tasks.trust_code(config)
    with pytest.raises(ConfigError, match=said) as error:
        tasks.load(config)
    assert "\n" not in str(error.value)


def test_a_file_is_read_as_python_reads_it(mine):
    path = pathlib.Path("mine.py")
    path.write_bytes("\ufeff# Größe\r\n".encode() + MINE.replace("\n", "\r\n").encode())
    config = _config()
    assert tasks.load(config).test is not None
    assert "# Größe\n" in config.task.source


def test_a_run_of_objects_has_no_file(mine):
    config = jaxdec.default_config()
    config.task.file = tasks.OBJECTS
    with pytest.raises(ConfigError, match=r"jaxdec.load\(workdir, model=...\)"):
        tasks.load(config)
    assert np.isfinite(config.nodes)
