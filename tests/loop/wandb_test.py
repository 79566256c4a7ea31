"""Runs log to the real client of Weights & Biases, offline, and the tests read its files."""

import hashlib
import json
import os
import shutil
import struct
import sys
from unittest import mock

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError
from jaxdec.workdir import stored
from tests.support import gpus, offline_wandb, runs

pytestmark = pytest.mark.slow

CONFIG = """
import numpy as np, jaxdec

PASSWORD = "not-for-the-dashboard"

def get_config():
    config = jaxdec.default_config()
    config.nodes, config.steps, config.wandb = 2, 2, "project"
    return config

def task(config):
    return jaxdec.Task(np.ones((), "f"), lambda w, x: (w * x).mean(), train=np.ones(128, "f"))
"""


@pytest.fixture
def wandb(tmp_path, monkeypatch):
    """The client, with all its files in the test's folder."""
    monkeypatch.chdir(tmp_path)
    others = {name: x for name, x in os.environ.items() if not name.startswith("WANDB_")}
    with mock.patch.dict(os.environ, others | offline_wandb.variables(tmp_path), clear=True):
        import wandb

        yield wandb
        wandb.finish()
        wandb.teardown()


def fit(workdir, **fields):
    defaults = dict(optimizer=optax.sgd(0.01), nodes=2, batch_size=8, steps=6, log_every=1)
    fields = defaults | dict(workdir=workdir, wandb="project", verbose=False) | fields
    model, train = np.zeros((), "f"), np.ones(64, "f")
    return jaxdec.fit(model, lambda w, x: ((w - x) ** 2).mean(), train=train, **fields)


def sent(folder, kind):
    """Yields what `wandb sync` would upload. A .wandb file is a LevelDB log of records."""
    from wandb.proto.wandb_internal_pb2 import Record

    for path in sorted(folder.rglob("*.wandb"), key=os.path.getmtime):
        content, at, parts = path.read_bytes(), 7, b""
        while at + 7 <= len(content):
            if (left := -at % 2**15) and left < 7:  # The end of a block is padded.
                at += left
                continue
            _, length, part = struct.unpack_from("<IHB", content, at)
            parts, at = parts + content[at + 7 : at + 7 + length], at + 7 + length
            if part in (1, 4):  # A whole record, or its last part.
                record, parts = Record.FromString(parts), b""
                if record.HasField(kind):
                    yield getattr(record, kind)


def as_dict(items):
    return {x.key or "/".join(x.nested_key): json.loads(x.value_json) for x in items}


def curve(folder, name, axis="jaxdec_step"):
    rows = (as_dict(row.item) for row in sent(folder, "history"))
    return [(row[axis], row[name]) for row in rows if name in row]


def test_it_gets_the_settings_but_no_source(wandb, tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_SAVE_CODE", "true")
    (tmp_path / "mine.py").write_text(CONFIG)
    started, init = [], wandb.init
    monkeypatch.setattr(wandb, "init", lambda **x: started.append(init(**x)) or started[0])
    assert runs.call("train", "--config=mine.py", "--workdir=run").returncode == 0
    settings = started[0].settings
    assert (settings.save_code, settings.console) == (False, "off")
    assert all((settings.x_disable_stats, settings.x_disable_meta))
    wandb.teardown()
    config = as_dict(next(sent(tmp_path, "run")).config.update)
    assert config["nodes"] == 2
    digest = hashlib.sha256(CONFIG.encode()).hexdigest()
    assert config["task"] == {"file": "mine.py", "sha256": digest}
    files = (path for path in (tmp_path / "run/wandb").rglob("*") if path.is_file())
    assert not any(b"not-for-the-dashboard" in path.read_bytes() for path in files)


def crash(workdir, step, **fields):
    with pytest.raises(ZeroDivisionError):
        fit(workdir, callbacks=[lambda progress: 1 / (progress.step - step) and None], **fields)
    shutil.rmtree(f"{workdir}/checkpoints/{step}")  # A kill would not have saved it.


def test_each_step_is_sent_once_across_restarts(wandb, tmp_path):
    fields = dict(steps=12, eval_every=1, checkpoint_every=5)
    crash("run", 7, wandb=None, **fields)
    for step in (9, 7):  # All attempts resume from step 5.
        crash("run", step, **fields)
    result = fit("run", **fields)
    assert wandb.run is None
    wandb.teardown()
    for name in ("train/loss", "consensus_distance"):
        assert curve(tmp_path, name) == [*result.history[name].items()]
    assert len({run.run_id for run in sent(tmp_path, "run")}) == 1
    assert [end.exit_code for end in sent(tmp_path, "exit")] == [1, 1, 0]


def test_a_callback_can_log_beside_the_run(wandb, tmp_path):
    def log(progress):
        wandb.log({"mine": progress.step}, step=progress.step)
        wandb.log({"other": 1}, commit=False)
        progress.log({"a*b": 1.0})

    result = fit("run", eval_every=1, callbacks=[log])
    wandb.teardown()
    assert curve(tmp_path, "train/loss") == [*result.history["train/loss"].items()]
    assert [x for _, x in curve(tmp_path, "mine", "_step")] == [1, 2, 3, 4, 5, 6]
    assert curve(tmp_path, "a*b") == [(step, 1) for step in range(1, 7)]


@pytest.mark.parametrize("reinit", ["default", "create_new"])
def test_fits_join_the_scripts_own_run(reinit, wandb, tmp_path):
    run = wandb.init(project="mine", reinit=reinit)
    run.log({"step": 1000, "mine": 1}, step=1000)
    crash("a/run", 5, eval_every=1, checkpoint_every=3)
    results = {"": fit("a/run", eval_every=1)}
    second = fit("b/run", optimizer=optax.sgd(0.1))
    key = f"run-{(tmp_path / 'b/run/wandb_id').read_text()[:4]}"
    results[f"{key}/"] = second
    assert run.config["jaxdec"]["steps"] == run.config[key]["steps"] == 6
    run.log({"step": 1001, "mine": 2})
    run.finish()
    wandb.teardown()
    assert curve(tmp_path, "mine", "step") == [(1000, 1), (1001, 2)]
    axes = {x.name or x.glob_name: x.step_metric for x in sent(tmp_path, "metric")}
    assert not {"*", "mine"} & axes.keys()
    for prefix, result in results.items():
        name = f"{prefix}train/loss"
        assert curve(tmp_path, name, axes[name]) == [*result.history["train/loss"].items()]


def test_it_can_be_disabled(wandb, tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "disabled")
    assert fit("run").summary["steps"] == 6
    assert not list(tmp_path.rglob("*.wandb"))


def test_a_missing_package_is_named(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ConfigError, match=r"pip install 'jaxdec\[wandb\]'"):
        fit(tmp_path / "run")
    assert not (tmp_path / "run").exists()


KILLS_SERVICE = """
import signal, numpy as np, psutil, jaxdec
from tests.support.waiting import wait_until

jaxdec.initialize()

def end_service(progress):
    if progress.step == 2:
        (service,) = (x for x in psutil.Process().children() if x.name() == "wandb-core")
        service.kill()
        wait_until(lambda: service.status() == psutil.STATUS_ZOMBIE)
    if progress.step == 40:
        signal.raise_signal(signal.SIGTERM)

fields = dict(nodes=2, batch_size=8, steps=99, log_every=1, eval_every=2, callbacks=[end_service])
loss, ones = lambda w, x: ((w - x) ** 2).mean(), np.ones(64, "f")
jaxdec.fit(np.zeros((), "f"), loss, train=ones, workdir="run", wandb="project", **fields)
"""


@pytest.mark.usefixtures("wandb")
def test_the_end_of_its_service_costs_one_warning_and_a_stop_still_saves(tmp_path):
    (output,) = gpus.run_job("-c", KILLS_SERVICE, processes=1, code=75)
    last = max(stored.steps(tmp_path / "run"))
    logged = [x["step"] for x in runs.records(tmp_path / "run") if "train/loss" in x]
    assert last >= 40
    assert logged == list(range(1, last + 1))
    assert output.count("W&B failed") == 1
