"""Runs that version 0.2.0 left unfinished resume with each engine, also past damage."""

import runpy
import shutil

import pytest

import jaxdec
from jaxdec.engines.asynchronous import trace
from jaxdec.trainer.trainer import train_and_evaluate
from tests import ROOT
from tests.support import runs
from tests.support.host_jobs import start
from tests.support.old_run import OLD, assert_ends_like_the_old_run

__all__ = ["start"]  # A fixture.

INTERRUPTED = ROOT / "tests/workdirs/interrupted_0_2"


def resumed(start, folder, **fields):
    flags = [f"--workdir={folder}", *(f"--config.{k}={value}" for k, value in fields.items())]
    job = start(2, "jaxdec", f"--config={OLD}/mine.py", *flags)
    out, err = job.communicate(timeout=runs.HANGS)
    assert job.returncode == 0, out + err
    return out


@pytest.mark.slow
def test_spmd(tmp_path, capsys):
    folder = shutil.copytree(INTERRUPTED / "spmd", tmp_path / "run")
    train_and_evaluate(runpy.run_path(OLD / "mine.py")["get_config"](), folder)
    assert "from the checkpoint of step 13" in capsys.readouterr().out
    assert_ends_like_the_old_run(folder)


@pytest.mark.slow
def test_host_also_if_one_node_s_checkpoint_is_damaged(tmp_path, start):
    folder = shutil.copytree(INTERRUPTED / "host", tmp_path / "run")
    assert "from the checkpoint of step 16" in resumed(start, folder, engine="host")
    assert_ends_like_the_old_run(folder)
    records = runs.records(folder)

    (folder / "summary.json").unlink()
    runs.damage(folder / "nodes/1/checkpoints/20")
    out = resumed(start, folder, engine="host")
    assert "the checkpoint of step 20 is damaged and was moved" in out
    assert "from the checkpoint of step 16" in out
    assert (folder / "nodes/1/damaged/20").is_dir()
    assert runs.records(folder) == records
    assert_ends_like_the_old_run(folder)


@pytest.mark.slow
def test_async(tmp_path, start):
    folder = shutil.copytree(INTERRUPTED / "async", tmp_path / "run")
    before = jaxdec.load_arrays(folder)
    fields = {"algorithm.name": "dsgd", "topology.name": "complete_bipartite", "log_every": 100}
    fields |= dict(engine="async", steps=400, checkpoint_every=400, eval_every=400)
    assert "from the checkpoint of step 27" in resumed(start, folder, **fields)
    after = jaxdec.load_arrays(folder)
    assert (before.step, after.step) == (27, 400)
    assert after.history["train/loss"][400] < after.history["train/loss"][100]
    assert not trace.load(folder / "trace_00000027.npz").rotates  # It keeps its order of the data.
    assert runs.call("replay", str(folder / "trace_00000027.npz")).returncode == 0
