"""Failed reads, preemptions and resized jobs lose nothing, and stored code runs only if asked."""

import errno
import json
import shutil
import sys
import threading
from unittest import mock

import jax.numpy as jnp
import numpy as np
import pytest
import tensorstore as ts

import jaxdec
from jaxdec.errors import CheckpointError, ConfigError, TrainingInterruptedError
from jaxdec.loop.store import Store
from jaxdec.run.processes import JAX_PROCESSES
from jaxdec.workdir import checksums
from jaxdec.workdir.checkpoint import Checkpoints
from jaxdec.workdir.state import TrainState
from tests.programs import placements
from tests.support import runs
from tests.support.task_config import CONFIG

pytestmark = pytest.mark.usefixtures("quick_retries")


def _state(step):
    return TrainState(jnp.int32(step), *(jnp.full((2, 3), float(step)) for _ in range(3)))


@pytest.fixture(params=["with checksums", "without checksums"])
def folder(request, tmp_path):
    with Checkpoints(tmp_path) as checkpoints:
        for step in (1, 2):
            checkpoints.save(step, _state(step), [])
    if request.param == "without checksums":
        shutil.rmtree(tmp_path / checksums.FOLDER)
    return tmp_path


def _resumed_step(folder):
    store = Store(mock.Mock(processes=JAX_PROCESSES), folder)
    return store.read_newest(lambda saved: saved.restore(_state(0), range(2)), print).step


def test_read_errors_are_retried_and_are_never_damage(folder, monkeypatch):
    wrapped = Exception("Encountered error while reading array index")
    wrapped.__cause__ = ValueError("UNAVAILABLE: Input/output error")
    read, failures = ts.open, []

    def flaky(*args, **kwargs):
        if failures:
            raise failures.pop()
        return read(*args, **kwargs)

    monkeypatch.setattr(ts, "open", flaky)
    for error in (OSError(errno.ESTALE, "Stale file handle"), wrapped):
        failures += [error] * 6  # More than one start attempts.
        with pytest.raises(CheckpointError, match=r"reading \S*checkpoints/2/state failed"):
            _resumed_step(folder)
        assert _resumed_step(folder) == 2
    assert not (folder / "damaged").exists()


def test_truncated_files_are_damage(folder, monkeypatch):
    # After a failed read, Orbax closes its event loop while other reads are still under way.
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)
    for path in (folder / "checkpoints" / "2").rglob("d/*"):
        path.write_bytes(b"")
    assert _resumed_step(folder) == 1
    assert (folder / "damaged" / "2").is_dir()


def test_a_preemption_does_not_wait_for_checksums(tmp_path):
    exited, summed = threading.Event(), []

    def preempted():
        with Checkpoints(tmp_path) as checkpoints:
            for step in (1, 2, 3):
                checkpoints.save(step, _state(step), [])
            raise TrainingInterruptedError(3)

    slow = mock.patch.object(
        checksums, "write", side_effect=lambda *_: summed.append(exited.wait(30))
    )
    with slow, pytest.raises(TrainingInterruptedError):
        preempted()
    assert summed == []
    exited.set()
    assert _resumed_step(tmp_path) == 3
    with Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(4, _state(4), [])
    assert checksums.is_noted(tmp_path, 3)


@pytest.mark.slow
def test_an_elastic_resume_equals_a_restore_into_a_new_workdir(tmp_path):
    def train(**fields):
        return placements.outcome(**dict(steps=8, checkpoint_every=4, lift="simulate") | fields)

    train(nodes=4, workdir=tmp_path)
    (tmp_path / "summary.json").unlink()
    shutil.rmtree(tmp_path / "checkpoints" / "8")
    assert "set elastic=True to resume it" in train(nodes=2, workdir=tmp_path)
    assert "seed: 0 vs. 1" in train(nodes=2, workdir=tmp_path, elastic=True, seed=1)
    expected = train(nodes=2, restore=str(tmp_path))
    assert isinstance(expected, dict), expected
    np.testing.assert_equal(train(nodes=2, workdir=tmp_path, elastic=True), expected)
    # A finished run keeps its nodes, whatever the size of the job that opens it.
    np.testing.assert_equal(train(nodes=8, workdir=tmp_path, elastic=True), expected)
    assert json.loads((tmp_path / "config.json").read_text())["nodes"] == 2


@pytest.mark.slow
def test_load_executes_stored_code_and_load_arrays_executes_none(tmp_path, capsys):
    (tmp_path / "lora.py").write_text(CONFIG + "print('executed')\n")
    flags = (f"--config={tmp_path}/lora.py", f"--workdir={tmp_path}/run", "--config.steps=8")
    assert runs.call("train", *flags).returncode == 0
    arrays = jaxdec.load_arrays(tmp_path / "run")
    assert "execut" not in "".join(capsys.readouterr())
    result = jaxdec.load(tmp_path / "run")
    assert "executed" in capsys.readouterr().out
    assert (arrays.step, arrays.history, arrays.summary) == (8, result.history, result.summary)
    lora = result.model.lora.lora_b[...]
    np.testing.assert_array_equal(arrays.params["lora"]["lora_b"]["value"], lora)
    np.testing.assert_array_equal(arrays.frozen["kernel"]["value"], result.model.kernel[...])
    with pytest.raises(ConfigError, match="holds no run"):
        jaxdec.load_arrays(tmp_path)
