"""A worker that dies while a run under mpirun starts ends it, in a line."""

import pytest

from tests import runs
from tests.engines.mpi_test import TOLERANT, start

__all__ = ["start"]  # a fixture

pytest.importorskip("mpi4py")
FLAGS = ("--config.nodes=3", "--config.topology.name=ring", "--config.steps=10")


@pytest.mark.slow
def test_a_worker_that_does_not_come_is_not_waited_for_for_ever(tmp_path, start):
    absent = 'if [ "$OMPI_COMM_WORLD_RANK" = 1 ]; then exit 3; fi;'
    run = start(tmp_path, 3, *FLAGS, "--connect_timeout=5", options=TOLERANT, each=absent)
    _, err = run.communicate(timeout=runs.HANGS)
    assert run.returncode != 0
    assert "error: not all of the 3 processes that mpirun started came within 5 s" in err
    assert "Traceback" not in err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "message"),
    [("kill", "worker 1 died while the run started"), ("raise", "worker 1 failed: no disk")],
)
def test_a_death_while_a_run_starts_ends_it(how, message, tmp_path, start):
    environment = {"HOW": how}
    run = start(
        tmp_path, 3, *FLAGS, module="tests.programs.dies", options=TOLERANT, environment=environment
    )
    _, err = run.communicate(timeout=runs.HANGS)
    assert run.returncode != 0
    assert f"error: {message}" in err, err
    assert "Traceback" not in err
    assert not (tmp_path / "summary.json").exists()


@pytest.mark.slow
def test_who_keeps_the_others_waiting_is_named(tmp_path, start):
    two = ("--config.nodes=2", "--config.steps=10")
    run = start(tmp_path, 2, *two, module="tests.programs.dies", environment={"HOW": "sleep"})
    _, err = run.communicate(timeout=runs.HANGS)
    assert run.returncode == 0, err
    assert "warning: all wait for worker 1, silent for 2 s" in err
