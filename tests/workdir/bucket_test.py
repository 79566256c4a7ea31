"""Workdirs in a bucket. The clients run only on emulated hosts, which reach only an emulator."""

import importlib.metadata
import os
import pathlib
import pickle
import re
import signal

import numpy as np
import pytest

import jaxdec
from jaxdec import storage
from jaxdec.errors import ConfigError
from tests.programs import placements
from tests.support import runs
from tests.support.cluster import HOME, Cluster, until
from tests.support.task_config import CONFIG

# Without any one of these, some client looks for Google's servers or for a metadata server.
EMULATOR = {
    "STORAGE_EMULATOR_HOST": "http://head:9023",
    "TENSORSTORE_GCS_HTTP_URL": "http://head:9023",
    "GOOGLE_AUTH_TOKEN_FOR_TESTING": "dummy",
    "FSSPEC_GCS": '{"token":"anon"}',
    "NO_GCE_CHECK": "true",
    "GCSFS_NO_TELEMETRY": "1",
    "GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT": "false",
}


DOWNLOAD = """
import pickle, jax, jaxdec, orbax.checkpoint as ocp
from jaxdec import storage
from jaxdec.workdir import stored
from tests.support import runs

assert runs.call("export", "gs://bucket/killed", "gs://bucket/model").returncode == 0
found = {"model": jax.device_get(ocp.StandardCheckpointer().restore("gs://bucket/model"))}
found["mean"] = jaxdec.load_arrays("gs://bucket/whole")
for name in ("killed", "whole"):
    folder = storage.path(f"gs://bucket/{name}")
    arrays = jax.tree.map(lambda x: x.read(), stored.latest(folder).tree)
    found[name] = sorted(stored.steps(folder)), arrays, runs.records(folder)
with open("/tmp/found", "wb") as file:
    pickle.dump(found, file)
"""

OTHER_COMMANDS = """
import pathlib, pytest, jaxdec
from jaxdec import storage
from tests.support import runs
from tests.programs import placements

def call(*words):
    done = runs.call(*words)
    assert done.returncode == 0, done
    return done.stdout

first = jaxdec.fit(**placements.arguments(workdir=pathlib.Path("gs://bucket/a"), profile_steps=1))
for pattern in ("plots/loss.png", "events.out.*", "profile/plugins/profile/*/*.pb"):
    assert list(storage.path("gs://bucket/a").glob(pattern)), pattern
assert jaxdec.load("gs://bucket/a/", model=first.model).history == first.history
again = placements.arguments(workdir="gs://bucket/a", profile_steps=1)
assert jaxdec.fit(**again).summary == first.summary
with pytest.raises(jaxdec.errors.ConfigError, match="holds another experiment"):
    jaxdec.fit(**again | dict(loss=lambda model, batch: model(batch["x"]).mean()))
longer = jaxdec.fit(**placements.arguments(restore="gs://bucket/a", steps=8))
assert longer.summary["eval/loss"] < first.summary["eval/loss"]
with pytest.raises(jaxdec.errors.ConfigError, match="workdir=gs://missing/a cannot be used"):
    jaxdec.fit(**placements.arguments(workdir="gs://missing/a"))
call("train", "--config=/tmp/lora.py", "--workdir=gs://bucket/b", "--config.engine=async",
     "--config.steps=10")
assert "bitwise equal" in call("replay", "gs://bucket/b/trace_00000000.npz")
"""

# Trains until the file /tmp/finish exists. Its argument is the lease's expiry in seconds.
JOB = """
import os, pathlib, sys, time, jaxdec
from jaxdec import storage
from jaxdec.workdir import lease, stored
from tests.programs import placements

lease.RENEW_SECONDS, lease.EXPIRY_SECONDS = 0.2, float(sys.argv[1])
workdir = "gs://bucket/100%20 é"

def hold(progress):
    if progress.step == 3:
        while not stored.stacked_steps(storage.path(workdir)):
            time.sleep(0.1)
        print("holding", flush=True)
        while not os.path.exists("/tmp/finish"):
            time.sleep(0.1)

fields = dict(eval_every=1, checkpoint_every=2, callbacks=[hold], workdir=workdir)
jaxdec.fit(**placements.arguments(**fields))
"""

FORBIDDEN = """
import importlib.util, pytest
from etils import epath
from jaxdec import errors, storage
from jaxdec.workdir import stored

find = importlib.util.find_spec  # TensorFlow seems to be installed, but cannot be used.
importlib.util.find_spec = lambda name, *rest: name == "tensorflow" or find(name, *rest)
storage.RETRY_SECONDS = ()
folder = storage.path("gs://bucket/a")
assert epath.Path("gs://bucket/a/config.json").exists()  # Orbax makes such paths.
assert sorted(stored.steps(folder)) == [4]
for part in ("a/checkpoints", "a/checkpoints/4", "a/nodes"):
    storage.path("gs://bucket/forbidden").write_text(part)
    with pytest.raises(errors.CheckpointError, match="Forbidden|403"):
        stored.steps(folder)
"""


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        cluster.environment.update(EMULATOR)
        assert "default" not in cluster.hosts[0].run("ip", "route")
        emulator = cluster.head.start(
            "python", "-m", "tests.programs.storage_emulator", "head", "9023"
        )
        until(lambda: ":9023" in cluster.head.run("ss", "-ltn"), emulator)
        for host in cluster.hosts:
            host.path("/tmp/lora.py").write_text(CONFIG)
        yield cluster
        assert not any(list(host.path(HOME).glob("gs*")) for host in cluster.hosts)


@pytest.mark.hosts
@pytest.mark.weekly(reason="other tests here use a bucket, and hosts_test.py kills processes")
def test_hosts_without_a_shared_disk_are_killed_resume_bitwise_and_export(cluster):
    def start(name):
        flags = ("--config=/tmp/lora.py", f"--workdir=gs://bucket/{name}")
        return cluster.start_pods("jaxdec", "train", *flags)

    pods = start("killed")
    until(lambda: "step 60" in pods[0].output(), *pods)  # Its checkpoint is being written.
    for pod in pods:
        pod.kill()
    output, _ = (pod.finish() for pod in start("killed"))
    assert re.search("from the checkpoint of step (20|40|60)\n", output)
    for pod in start("whole"):
        pod.finish()
    cluster.head.run("python", "-c", DOWNLOAD)
    found = pickle.loads(cluster.head.path("/tmp/found").read_bytes())
    assert found["whole"][0] == [60, 80]
    np.testing.assert_equal(found["killed"], found["whole"])
    np.testing.assert_equal(found["model"], found["mean"].params | found["mean"].frozen)


@pytest.mark.usefixtures("plots")
@pytest.mark.hosts
def test_fit_restore_load_and_replay_use_a_bucket(cluster):
    cluster.hosts[0].run("python", "-c", OTHER_COMMANDS + FORBIDDEN)


def _holding(host, expiry):
    job = host.start("python", "-c", JOB, str(expiry))
    until(lambda: "holding" in job.output(), job)
    return job


@pytest.mark.hosts
@pytest.mark.weekly(reason="lock_test.py does this on a file system")
@pytest.mark.release
def test_a_second_job_is_refused_and_one_starts_after_a_kill(cluster):
    first, second = cluster.hosts
    job = _holding(first, runs.HANGS)
    second.path("/tmp/finish").touch()
    output = second.run("python", "-c", JOB, "60", code=1)
    assert re.search(r"WorkdirBusyError: .* is in use by process \d+ on host0; wait for it", output)
    job.send_signal(signal.SIGKILL)
    output = second.run("python", "-c", JOB, "5")
    assert re.search(r"(?s)is locked by .* on host0; waiting .*checkpoint of step 2", output)


@pytest.mark.hosts
@pytest.mark.weekly(reason="lock_test.py does this on a file system")
def test_a_job_that_was_replaced_while_it_was_paused_stops(cluster):
    first, second = cluster.hosts
    job = _holding(first, 5)
    job.send_signal(signal.SIGSTOP)
    _holding(second, 5)
    first.path("/tmp/finish").touch()
    job.send_signal(signal.SIGCONT)
    assert "this job has lost its lock" in job.finish(1)


@pytest.mark.parametrize(
    "words",
    [
        ("train", "--config=quickstart", "--workdir=other://bucket/run"),
        ("train", "--config=quickstart", "--workdir=w", "--config.restore=other://bucket/run"),
        ("simulate", "--config=quickstart", "--workdir=other://bucket/run"),
        ("export", "other://bucket/run", "model"),
        ("export", "w", "other://bucket/run"),
    ],
    ids=" ".join,
)
def test_other_schemes_are_one_line_and_create_no_folder(words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    done = runs.call(*words)
    assert done.returncode == 2
    assert re.fullmatch(r"error: \S+=other://bucket/run is not a supported URL; .*\n", done.stderr)
    assert os.listdir() == []


def test_a_url_that_went_through_pathlib_is_still_a_url():
    with pytest.raises(ConfigError, match=r"^workdir=other:/bucket/run is not a supported URL"):
        jaxdec.fit(**placements.arguments(workdir=pathlib.Path("other://bucket/run")))


def test_missing_clients_name_the_extra(monkeypatch):
    def missing(package):
        raise importlib.metadata.PackageNotFoundError(package)

    monkeypatch.setattr(importlib.metadata, "version", missing)
    monkeypatch.delattr(storage, "epath")  # No client can start, whatever `path` does.
    with pytest.raises(ConfigError, match=re.escape("pip install 'jaxdec[gcs]'")):
        storage.path("gs://bucket/run")
