"""The MPI engines on three hosts with separate disks, one of which loses its network link."""

import json
import re
import shutil

import numpy as np
import pytest

import jaxdec
from jaxdec.loop.reporting.metrics import read_records
from jaxdec.workdir import per_node
from tests.programs.outages import MODEL
from tests.support.cluster import HOME, ROOT, Cluster, until

pytestmark = pytest.mark.hosts


@pytest.fixture
def cluster():
    with Cluster(3) as cluster:
        cluster.environment |= {"MODULE": "tests.programs.outages"}
        yield cluster


def start(cluster, hosts, **fields):
    cluster.head.path(f"{HOME}/hosts").write_text("".join(f"{host.name}\n" for host in hosts))
    return cluster.head.start(ROOT / "jaxdec/tools/launch/mpirun.sh", "hosts", json.dumps(fields))


def workdir(host):
    return host.path(f"{HOME}/run")


def saved(host):
    return [part for part in per_node.list_parts(workdir(host)) if part.is_finished]


def wait_for_progress(job, host):
    count = len(read_records(workdir(host)))
    until(lambda: len(read_records(workdir(host))) > count + 3, job)


def cut_off_twice(cluster, job, host):
    """Takes a link down for about watchdog_seconds, and later for good."""
    wait_for_progress(job, cluster.hosts[0])
    cluster.head.run("ip", "link", "set", host.name, "down")
    until(lambda: "cannot reach worker" in job.output(), job)
    cluster.head.run("ip", "link", "set", host.name, "up")
    wait_for_progress(job, cluster.hosts[0])
    assert not any(map(saved, cluster.hosts))
    cluster.head.run("ip", "link", "set", host.name, "down")


def test_only_the_majority_of_asynchronous_workers_goes_on_and_saves(cluster):
    alone, *others = cluster.hosts
    job = start(cluster, cluster.hosts, engine="async", topology="complete_bipartite", elastic=True)
    cut_off_twice(cluster, job, alone)
    until(lambda: all(map(saved, others)), job)  # No checkpoint was due.
    others[0].path(f"{HOME}/finish").touch()
    job.finish(0)
    assert json.loads((workdir(others[0]) / "summary.json").read_text())["workers_lost"] == 1
    assert {tuple(x.manifest.members) for host in others for x in saved(host)} == {(1, 2)}
    assert not saved(alone)
    assert alone.path(f"{HOME}/cut_off").stat().st_size < 10  # Each outage may begin in a step.


@pytest.mark.weekly(reason="the test above has an outage, and disks_test.py loses a disk")
@pytest.mark.release
def test_an_elastic_run_saves_in_an_outage_and_resumes_without_that_disk(cluster, tmp_path):
    first, lost, last = cluster.hosts
    fields = dict(engine="host", elastic=True, local_steps=10)
    job = start(cluster, cluster.hosts, **fields)
    cut_off_twice(cluster, job, lost)
    assert "could not reach worker 1 on host1 for more than watchdog_seconds=4" in job.finish(75)
    steps = [{part.step for part in saved(host)} for host in cluster.hosts]
    step = max(set.intersection(*steps), default=0)
    assert step >= read_records(workdir(first))[-1]["step"], (steps, job.output())

    for host in cluster.hosts:
        shutil.copytree(workdir(host), tmp_path / "all", dirs_exist_ok=True)
    for host in (first, last):
        shutil.copytree(workdir(host), tmp_path / "left", dirs_exist_ok=True)
    whole = jaxdec.load(tmp_path / "all", MODEL)
    assert whole.summary["steps"] == step
    with pytest.warns(RuntimeWarning, match="holds only 2 of the 3 nodes"):
        left = jaxdec.load(tmp_path / "left", MODEL)
    if left.summary["steps"] == step:  # The two may have got further than the third.
        np.testing.assert_allclose(left.model["w"], (whole.node(0)["w"] + whole.node(2)["w"]) / 2)

    job = start(cluster, [last, first], **fields)
    wait_for_progress(job, last)
    last.path(f"{HOME}/finish").touch()
    output = job.finish(0)
    assert re.search(rf"checkpoint of step {left.summary['steps']}\b", output), output
    assert "holds only 2 of the 3 nodes" in output
    folders = [[path.name for path in workdir(host).glob("nodes/*")] for host in (last, first)]
    assert folders == [["0"], ["1"]]
