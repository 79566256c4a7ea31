"""Interrupted runs resume bitwise, and runs can start from another run's checkpoint."""

import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from etils import epath
from jax.sharding import PartitionSpec

from configs import quickstart
from jaxdec.errors import CheckpointError, ConfigError, TrainingInterruptedError
from jaxdec.loop.reporting.metrics import RunLog
from jaxdec.loop.resuming import restore
from jaxdec.run.build import build
from jaxdec.trainer.trainer import train_and_evaluate
from jaxdec.workdir import manager, stored
from jaxdec.workdir.checkpoint import Checkpoints
from jaxdec.workdir.state import TrainState
from tests import ROOT
from tests.support import runs

pytestmark = pytest.mark.usefixtures("quick_retries")

ARGUMENTS = {
    "steps": 60,
    "log_every": 7,
    "eval_every": 20,
    "checkpoint_every": 25,
    "lift": "simulate",
    "batch_size": 32,
    "model.hidden": (16,),
    "topology.name": "ring",  # A static graph needs only one compiled step.
    "algorithm.learning_rate": 3e-3,
}


def _config(**fields):
    config = quickstart.get_config()
    config.update_from_flattened_dict(ARGUMENTS | fields)
    return config


def _newest_state(folder):
    """The state in a run's newest checkpoint, as Orbax reads it."""
    newest = folder / "checkpoints" / str(max(stored.steps(folder)))
    return ocp.StandardCheckpointHandler().restore(epath.Path(newest / "state"))


def _params(folder):
    """Every array of a run's newest checkpoint, as bytes."""
    return [np.asarray(leaf).tobytes() for leaf in jax.tree.leaves(_newest_state(folder))]


def _command(folder, **fields):
    flags = [f"--config.{key}={value}" for key, value in (ARGUMENTS | fields).items()]
    run = ["--config=configs/quickstart.py", f"--workdir={folder}"]
    return [sys.executable, "-m", "jaxdec", *run, *flags]


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    folder = tmp_path_factory.mktemp("uninterrupted")
    train_and_evaluate(_config(), folder)
    return folder


@pytest.fixture
def unsummarized(uninterrupted, tmp_path):
    """A copy of the run that seems to have ended after its last checkpoint."""
    folder = shutil.copytree(uninterrupted, tmp_path / "run")
    (folder / "summary.json").unlink()
    return folder


def _assert_same_end(folder, uninterrupted):
    assert runs.records(folder) == runs.records(uninterrupted)
    assert _params(folder) == _params(uninterrupted)
    assert runs.summary(folder) == runs.summary(uninterrupted)


class _Killed(BaseException):
    pass


def _at_step(step, monkeypatch, do):
    """Call `do` in the middle of a step."""
    advance = RunLog.advance
    steps = itertools.count(1)

    def advance_or_do(log, count):
        if next(steps) == step:
            do()
        advance(log, count)

    monkeypatch.setattr("jaxdec.loop.step_loop.CALL_SECONDS", 0)
    monkeypatch.setattr(RunLog, "advance", advance_or_do)


@pytest.mark.weekly("3", "57")
@pytest.mark.slow
@pytest.mark.parametrize("at", [3, 26, 57])
def test_a_run_killed_anywhere_ends_the_same(at, uninterrupted, tmp_path, monkeypatch):
    def die():
        raise _Killed

    _at_step(at, monkeypatch, die)
    with pytest.raises(_Killed):
        train_and_evaluate(_config(), tmp_path)
    monkeypatch.undo()
    train_and_evaluate(_config(), tmp_path)
    _assert_same_end(tmp_path, uninterrupted)


@pytest.mark.slow
def test_sigkill_of_the_process(uninterrupted, tmp_path):
    process = subprocess.Popen(_command(tmp_path), cwd=ROOT, stdout=subprocess.DEVNULL)
    checkpoints = tmp_path / "checkpoints"
    deadline = time.monotonic() + runs.HANGS
    while not list(checkpoints.glob("[0-9]*")) and time.monotonic() < deadline:
        time.sleep(0.01)
    process.kill()
    process.wait()
    train_and_evaluate(_config(), tmp_path)
    _assert_same_end(tmp_path, uninterrupted)


@pytest.mark.slow
def test_a_full_disk_is_one_line_and_loses_nothing(uninterrupted, tmp_path):
    """Files may grow to 16 KiB: enough for all but a checkpoint, and plots, which come after."""
    limited = ["bash", "-c", 'ulimit -f 16; exec "$0" "$@"', *_command(tmp_path)]
    # Do not leave truncated entries in the shared compilation cache.
    uncached = os.environ | {"JAX_ENABLE_COMPILATION_CACHE": "false"}
    done = subprocess.run(
        limited, cwd=ROOT, env=uncached, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert re.fullmatch(r"error: writing a checkpoint .* failed: .*to resume\n", done.stderr)
    train_and_evaluate(_config(), tmp_path)
    _assert_same_end(tmp_path, uninterrupted)


@pytest.mark.slow
def test_sigterm_saves_and_the_same_call_continues(uninterrupted, tmp_path, monkeypatch):
    _at_step(33, monkeypatch, lambda: os.kill(os.getpid(), signal.SIGTERM))
    with pytest.raises(TrainingInterruptedError, match="run the same command to resume"):
        train_and_evaluate(_config(), tmp_path)
    monkeypatch.undo()
    assert stored.latest(tmp_path).step == 33
    train_and_evaluate(_config(), tmp_path)
    _assert_same_end(tmp_path, uninterrupted)


@pytest.mark.slow
def test_a_half_written_checkpoint_is_never_picked_up(uninterrupted, unsummarized):
    newest = unsummarized / "checkpoints" / "60"
    newest.rename(newest.with_name("60.orbax-checkpoint-tmp-1"))
    assert stored.latest(unsummarized).step == 50
    train_and_evaluate(_config(), unsummarized)
    _assert_same_end(unsummarized, uninterrupted)
    assert not list((unsummarized / "checkpoints").glob("*tmp*"))  # nor does it stay for ever


def test_the_newest_two_are_kept(uninterrupted):
    steps = sorted(int(path.name) for path in (uninterrupted / "checkpoints").iterdir())
    assert steps == [50, 60]


@pytest.mark.slow
def test_the_same_run_resumes_under_the_other_lift(uninterrupted, tmp_path):
    """Checkpoints hold stacked arrays, independent of their sharding."""
    meshed = _config(lift="mesh", restore=str(uninterrupted), steps=66)
    summary = train_and_evaluate(meshed, tmp_path)
    assert summary["lift"] == "mesh"
    assert summary["steps"] == 66


@pytest.fixture(scope="module")
def four(tmp_path_factory):
    """A run of four nodes."""
    folder = tmp_path_factory.mktemp("four")
    train_and_evaluate(_config(nodes=4), folder)
    return folder


@pytest.mark.slow
@pytest.mark.weekly("4")
@pytest.mark.parametrize("nodes", [4, 2])
def test_parameters_are_sharded_after_a_restore(nodes, four, tmp_path):
    """Restores from both unsharded and sharded parameters."""
    fewer = {"nodes": nodes, "topology.name": "one_peer_exponential"}
    shared = fewer | {"lift": "mesh", "mesh.model": 2}
    fields = shared | {"restore": str(four), "steps": 63}
    run = build(_config(**fields))
    like = run.program.abstract_state()
    saved = restore.open_compatible(four, "restore", run.config, like)
    state = saved.restore(like, restore.source_nodes(saved.nodes, nodes, "mean")[0])
    kernel, moment = (
        tree.layers[0].kernel[...] for tree in (state.params, optax.tree.get(state.opt_state, "mu"))
    )
    assert kernel.sharding == moment.sharding
    assert kernel.sharding.spec == PartitionSpec("node", "model")
    train_and_evaluate(_config(**fields), tmp_path / "mesh")
    back = _config(**fewer, restore=str(tmp_path / "mesh"), steps=66)
    assert train_and_evaluate(back, tmp_path / "back")["steps"] == 66


@pytest.mark.slow
@pytest.mark.weekly("4")
@pytest.mark.parametrize("nodes", [4, 16])
def test_elastic_restore_keeps_the_mean_model(nodes, uninterrupted, tmp_path, capsys):
    config = _config(
        nodes=nodes, restore=str(uninterrupted), steps=64, **{"algorithm.learning_rate": 0.0}
    )
    summary = train_and_evaluate(config, tmp_path)
    assert f"all {nodes} nodes start from the mean state of the 8" in " ".join(
        capsys.readouterr().out.split()
    )
    before = json.loads((uninterrupted / "summary.json").read_text())
    assert summary["eval/loss"] == pytest.approx(before["eval/loss"], rel=1e-6)
    assert summary["consensus_distance"] < 1e-6


@pytest.mark.slow
@pytest.mark.weekly("16")
@pytest.mark.parametrize("nodes", [4, 16])
def test_the_nearest_rule_copies_nodes(nodes, uninterrupted, tmp_path, capsys):
    config = _config(
        nodes=nodes,
        restore=str(uninterrupted),
        restore_rule="nearest",
        steps=62,
        **{"algorithm.learning_rate": 0.0, "topology.name": "isolated", "allow_unstable": True},
    )
    train_and_evaluate(config, tmp_path)
    said = " ".join(capsys.readouterr().out.split())
    assert f"each of {nodes} nodes starts from the nearest of the 8" in said
    assert [stored.latest(folder).step for folder in (tmp_path, uninterrupted)] == [62, 60]
    ours, theirs = (_newest_state(folder)["params"] for folder in (tmp_path, uninterrupted))
    chosen = [i * 8 // nodes for i in range(nodes)]
    for left, right in zip(jax.tree.leaves(ours), jax.tree.leaves(theirs), strict=True):
        np.testing.assert_array_equal(left, np.asarray(right)[chosen])


@pytest.mark.slow
def test_training_resumes_after_an_elastic_restore(uninterrupted, tmp_path):
    config = _config(nodes=4, restore=str(uninterrupted), steps=160)
    summary = train_and_evaluate(config, tmp_path)
    before = json.loads((uninterrupted / "summary.json").read_text())
    assert summary["eval/loss"] < before["eval/loss"]
    inherited = [x for x in runs.records(tmp_path) if x["step"] < 60]
    assert inherited == [x for x in runs.records(uninterrupted) if x["step"] < 60]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"model.hidden": (8,)}, r"model.hidden: \[16\] vs. \[8\]"),
        ({"algorithm.name": "dsgd"}, "algorithm.name: accumulated_adamw vs. dsgd"),
        ({"algorithm.clip_norm": 1.0}, "arrays that do not match .* algorithm.clip_norm: None"),
        ({"steps": 55}, "is at step 60 already"),
        ({"restore": "nowhere"}, "config.restore=nowhere holds no run"),
    ],
    ids=str,
)
def test_an_incompatible_restore_is_rejected(fields, message, uninterrupted, tmp_path):
    config = _config(**({"restore": str(uninterrupted), "steps": 64} | fields))
    with pytest.raises(ConfigError, match=message):
        train_and_evaluate(config, tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_run_resumes_without_what_it_started_from(uninterrupted, tmp_path, monkeypatch):
    source = shutil.copytree(uninterrupted, tmp_path / "source")
    config = _config(restore=str(source), steps=90)
    _at_step(12, monkeypatch, lambda: os.kill(os.getpid(), signal.SIGTERM))
    with pytest.raises(TrainingInterruptedError):
        train_and_evaluate(config, tmp_path / "run")
    monkeypatch.undo()
    shutil.rmtree(source)
    assert train_and_evaluate(config, tmp_path / "run")["steps"] == 90


def test_a_source_without_checkpoints_is_refused_and_left_as_it_is(uninterrupted, tmp_path):
    source = tmp_path / "source"
    source.mkdir()
    shutil.copy(uninterrupted / "config.json", source)
    with pytest.raises(ConfigError, match="holds no checkpoint yet"):
        train_and_evaluate(_config(restore=str(source), steps=64), tmp_path / "run")
    assert not (tmp_path / "run").exists()
    assert [path.name for path in source.iterdir()] == ["config.json"]


def test_the_window_that_was_saved_is_that_of_its_step(tmp_path):
    """Saving is asynchronous, and the run appends to its window meanwhile."""
    checkpoints = Checkpoints(tmp_path)
    state = TrainState(jnp.int32(1), *(jnp.ones((2, 3)) for _ in range(3)))
    window = [{"train/loss_nodes": [float(i)]} for i in range(5)]
    checkpoints.save(1, state, window)
    window.extend({"train/loss_nodes": [9.0]} for _ in range(10_000))
    checkpoints.close()
    assert len(stored.latest(tmp_path, step=1).window()) == 5


def test_a_corrupt_checkpoint_without_another_is_named(unsummarized):
    shutil.rmtree(unsummarized / "checkpoints" / "50")
    for file in (unsummarized / "checkpoints" / "60" / "state").rglob("*"):
        if file.is_file():
            file.write_bytes(b"")
    with pytest.raises(CheckpointError, match="60 is damaged"):
        train_and_evaluate(_config(), unsummarized)


def test_a_partly_copied_checkpoint_is_named(unsummarized):
    (unsummarized / "checkpoints" / "60" / "state" / "_METADATA").unlink()
    with pytest.raises(CheckpointError, match="is damaged: state/_METADATA"):
        train_and_evaluate(_config(mode="evaluate"), unsummarized)


def test_orbax_calls_the_private_method_that_reports_a_failed_write(tmp_path, monkeypatch):
    fails = mock.Mock(side_effect=OSError("disk full"))
    monkeypatch.setattr(ocp.CheckpointManager, "_wait_for_checkpointers", fails)
    monkeypatch.setattr(manager, "jax", mock.Mock(wraps=jax, process_count=lambda: 2))
    monkeypatch.setattr(manager.hosts, "abort", abort := mock.Mock())
    checkpoints = Checkpoints(tmp_path)
    checkpoints.save(1, TrainState(jnp.int32(1), {"w": jnp.ones((2, 3))}, {}, {}), [])
    with pytest.raises(CheckpointError, match="disk full"):
        checkpoints.wait()
    checkpoints._manager._checkpointer.close()
    assert "could not write a checkpoint" in abort.call_args.args[0]
