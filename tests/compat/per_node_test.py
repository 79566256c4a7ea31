"""Checkpoints move between the stacked layout and the one with a folder per MPI process."""

import runpy
import shutil

import pytest

from jaxdec.errors import CheckpointError
from jaxdec.trainer.trainer import train_and_evaluate
from jaxdec.workdir import per_node, stored
from jaxdec.workdir.per_node import Manifest, NodePart
from tests.support import runs
from tests.support.host_jobs import start
from tests.support.old_run import OLD, PER_NODE, assert_ends_like_the_old_run

__all__ = ["start"]  # A fixture.


def test_a_stored_workdir_loads():
    assert_ends_like_the_old_run(PER_NODE)


@pytest.mark.slow
def test_simulated_nodes_restore_it_to_another_size(tmp_path):
    config = runpy.run_path(OLD / "mine.py")["get_config"]()
    config.nodes, config.steps, config.restore, config.lift = 4, 21, str(PER_NODE), "simulate"
    config.algorithm.learning_rate = 0.0
    train_and_evaluate(config, tmp_path)
    assert_ends_like_the_old_run(tmp_path)


@pytest.mark.slow
def test_mpi_processes_resume_a_stacked_checkpoint(tmp_path, start):
    folder = shutil.copytree(OLD / "interrupted", tmp_path / "run")
    config = folder / "config.json"
    config.write_text(config.read_text().replace('"spmd"', '"host"'))
    job = start(
        2, "jaxdec", f"--config={OLD}/mine.py", f"--workdir={folder}", "--config.engine=host"
    )
    out, err = job.communicate(timeout=runs.HANGS)
    assert (job.returncode, "checkpoint of step 13" in out) == (0, True), out + err
    assert_ends_like_the_old_run(folder)


def test_an_interrupted_save_is_ignored_but_a_missing_disk_is_an_error(tmp_path):
    folder = shutil.copytree(PER_NODE, tmp_path / "run")
    shutil.rmtree(folder / "nodes/1/checkpoints/20")
    assert stored.steps(folder) == {}
    shutil.rmtree(folder / "nodes/1")
    with pytest.raises(CheckpointError, match="node 1 saved its checkpoint of step 20 on another"):
        per_node.complete_steps(folder)


def test_lost_workers_get_a_survivor_and_parts_of_different_starts_do_not_mix():
    parts = [NodePart(5, node, True, Manifest(3, [1, 2], "a")) for node in (1, 2)]
    parts += [NodePart(9, node, True, Manifest(2, [0, 1], "bc"[node])) for node in (0, 1)]
    assert per_node.complete(parts) == {5: [parts[0], parts[0], parts[1]]}
