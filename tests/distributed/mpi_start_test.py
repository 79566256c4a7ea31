"""A worker that fails during startup under mpirun ends the job with a one-line error."""

import pytest

from tests.support import runs
from tests.support.mpi_jobs import TOLERANT, start

__all__ = ["start"]  # a fixture

pytest.importorskip("mpi4py")
FLAGS = ("--config.nodes=3", "--config.topology.name=ring", "--config.steps=10")


@pytest.mark.slow
def test_a_missing_worker_times_out(tmp_path, start):
    absent = 'if [ "$OMPI_COMM_WORLD_RANK" = 1 ]; then exit 3; fi;'
    run = start(tmp_path, 3, *FLAGS, "--connect_timeout=5", options=TOLERANT, each=absent)
    _, err = run.communicate(timeout=runs.HANGS)
    assert run.returncode != 0
    assert "error: not all 3 processes of mpirun connected within 5 s" in err
    assert "Traceback" not in err


@pytest.mark.weekly("raise-*")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "message"),
    [("kill", "worker 1 is lost (its process has died)"), ("raise", "worker 1 failed: no disk")],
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
def test_a_slow_starter_is_named(tmp_path, start):
    two = ("--config.nodes=2", "--config.steps=10")
    environment = {"HOW": "late", "WARNED": str(tmp_path / "warned")}
    run = start(tmp_path / "run", 2, *two, module="tests.programs.dies", environment=environment)
    _, err = run.communicate(timeout=runs.HANGS)
    assert run.returncode == 0, err
    assert "warning: waiting for worker 1 for 2 s" in err
