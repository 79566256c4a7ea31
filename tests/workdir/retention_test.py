"""Which checkpoints stay, also if one cannot be deleted."""

import os
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jaxdec.workdir import best, manager, per_node, stored
from jaxdec.workdir.checkpoint import Checkpoints, keep_existing
from jaxdec.workdir.state import TrainState


def _save(folder, *steps):
    with Checkpoints(folder) as checkpoints:
        for step in steps:
            checkpoints.save(step, TrainState(jnp.int32(step), {"w": jnp.ones((2, 3))}, {}, {}), [])
    return sorted(stored.stacked_steps(folder))


@pytest.mark.oldest
@pytest.mark.parametrize("processes", [1, 2])
def test_a_failed_deletion_stops_no_other(processes, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(manager, "jax", mock.Mock(wraps=jax, process_count=lambda: processes))
    monkeypatch.setattr(os, "cpu_count", lambda: 8)  # Orbax then deletes in parallel.
    _save(tmp_path, 1)
    link = tmp_path / "checkpoints" / "1"
    link.symlink_to(link.rename(tmp_path / "archive"))
    files = sorted(link.rglob("*"))
    (tmp_path / "checksums" / "0.0.json").mkdir()
    assert _save(tmp_path, 2, 3, 4) == [1, 3, 4]
    assert capsys.readouterr().err.count(f"could not delete {link} ") == 1
    assert sorted(link.rglob("*")) == files


def test_a_best_model_that_cannot_be_deleted_does_not_return(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(os, "unlink", mock.Mock(side_effect=PermissionError))
    for step in range(1, 4):
        best.write(tmp_path, best.Best(step, {"w": np.zeros(1)}))
    best.finish(tmp_path)
    assert best.read(tmp_path).step == 3
    assert "could not delete" in capsys.readouterr().err


@pytest.mark.parametrize(("exact", "kept"), [(True, [40]), (False, [23, 40])])
def test_a_nodes_existing_checkpoints_become_milestones_for_good(exact, kept, tmp_path):
    _save(folder := per_node.folder_of(tmp_path, 1), 23, 40)
    keep_existing(tmp_path, 20, exact=exact)
    assert _save(folder, 41, 42) == [*kept, 41, 42]
