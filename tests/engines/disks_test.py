"""The MPI engines survive slow saves and kills on hosts that each have their own disk."""

import json
import re
import shutil

import numpy as np
import pytest

import jaxdec
from jaxdec.errors import CheckpointError
from tests.programs.mpi_features import LOCAL, MODEL, fit
from tests.support import runs
from tests.support.cluster import HOME, Cluster

pytestmark = pytest.mark.hosts

ULFM = "--with-ft", "ulfm"


def train(cluster, *options, **fields):
    """Runs a job to its end, and returns its output and the results of the hosts that have one."""
    cluster.environment |= {"TTY_COMPATIBLE": "0"}
    fields |= dict(nodes=len(cluster.hosts), workdir="run")
    job = cluster.mpirun(*options, "python", "-m", "tests.programs.own_disk", json.dumps(fields))
    job.wait(runs.HANGS)
    paths = [host.path(f"{HOME}/result.json") for host in cluster.hosts]
    return job.output(), [json.loads(path.read_text()) for path in paths if path.exists()]


def assert_has_model(result, model):
    for name, x in model.items():
        np.testing.assert_allclose(result["model"][name], x, atol=1e-5)


@pytest.mark.weekly("host")
@pytest.mark.parametrize("engine", ["host", pytest.param("async", marks=pytest.mark.oldest)])
@pytest.mark.in_ci
def test_a_run_resumes_after_a_kill_in_the_middle_of_a_save(engine, tmp_path):
    fields = dict(engine=engine, watchdog_seconds=2.0) | (
        dict(steps=10**6, stop_at=3, log_every=10**6) if engine == "async" else {}
    )
    with Cluster() as cluster:
        output, results = train(cluster, **fields, victim=1, slow=0)
        assert not results
        assert "could not reach" not in output, output
        saves = cluster.hosts[1].path(f"{HOME}/run/nodes/1/checkpoints")
        [step] = [path.name for path in saves.iterdir()]
        cluster.hosts.reverse()  # Each node is now on the other's disk.
        output, results = train(cluster, **fields)
        assert re.search(rf"from the checkpoint of step {step}\b", output), output
        assert [result["held"] for result in results] == [[True, False], [False, True]], output
        first, second = (host.path(f"{HOME}/run") for host in cluster.hosts)
        shutil.copytree(first, tmp_path / "run")
        with pytest.raises(CheckpointError, match=r"node 1 saved its checkpoint .* another disk"):
            jaxdec.load(tmp_path / "run", MODEL)
        shutil.copytree(second / "nodes", tmp_path / "run" / "nodes", dirs_exist_ok=True)
    for result in results:
        assert_has_model(result, jaxdec.load(tmp_path / "run", MODEL).model)
    if engine == "host":
        assert_has_model(results[0], fit(nodes=2, lift="simulate").model)
        assert results[0]["logged"] == [3, 6, 9, 12]


def test_an_elastic_run_continues_without_process_0():
    with Cluster(3) as cluster:
        fields = dict(engine="host", elastic=True, steps=30, **LOCAL)
        output, results = train(cluster, *ULFM, **fields, victim=0)
    assert [(x["nodes"], x["workers_lost"]) for x in results] == [(2, 1)] * 2, output
    assert results[0]["logged"] == list(range(3, 31, 3))
    undisturbed = fit(nodes=3, lift="simulate", steps=30, **LOCAL).summary["eval/loss"]
    assert results[0]["eval/loss"] == pytest.approx(undisturbed, rel=0.02)


@pytest.mark.weekly("iterator-0")
@pytest.mark.parametrize(("data", "mean_owner"), [("each_node", 1), ("iterator", 0)])
def test_survivors_keep_training_and_evaluating_on_iterators(data, mean_owner):
    with Cluster(3) as cluster:
        fields = dict(engine="host", elastic=True, steps=30, train=data)
        output, results = train(cluster, *ULFM, **fields, victim=0)
    assert [(x["steps"], x["workers_lost"]) for x in results] == [(30, 1)] * 2, output
    assert results[0]["owners"][-5:] == pytest.approx([mean_owner] * 5)
    assert results[0]["eval/loss"] > 0
