"""Hosts with ssh and disks of their own compute what hosts with a shared disk do."""

import json
import os
import random
import re
import shutil
import signal
import time

import numpy as np
import pytest
import safetensors.numpy

import jaxdec
from jaxdec.loop.reporting.metrics import read_records
from jaxdec.workdir import array_names, stored
from tests import ROOT
from tests.programs.separate_disks import arrays_in
from tests.support import runs, seeds
from tests.support.cluster import HOME, Cluster, until
from tests.support.cluster_commands import FLAGS, README, prepare_tokens

pytestmark = pytest.mark.hosts

PROGRAM = "python", ROOT / "tests/programs/separate_disks.py"


def test_the_job_file_gives_all_hosts_the_settings_but_no_token():
    settings = {"NCCL_IB_HCA": "=a,b", "XLA_FLAGS": "--a --b='$c'", "JAX_ENABLE_X64": "1"}
    settings |= {"TFDS_DATA_DIR": "/my data", "HF_HUB_OFFLINE": "1"}
    settings |= {"CUDA_VISIBLE_DEVICES": "1", "CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
    own = {"HF_TOKEN": "secret"}
    program = "import json, os; open('seen', 'w').write(json.dumps(dict(os.environ)))"
    with Cluster(2) as cluster:
        cluster.start_ssh()
        first, second = cluster.hosts
        for host in cluster.hosts:
            host.path(f"{HOME}/show.py").write_text(program)
        first.path(f"{HOME}/hosts").write_text("host0\nhost1\n")
        job = ROOT / "jaxdec/tools/launch/mpirun.sh"
        first.run("bash", job, "hosts", "show.py", env=settings | own)
        seen = json.loads(second.path(f"{HOME}/seen").read_text())
    assert "SSH_CONNECTION" in seen
    assert {name: seen[name] for name in settings | own if name in seen} == settings


@pytest.mark.oldest
@pytest.mark.weekly("other_layouts", "adapters")
@pytest.mark.parametrize(
    "names",
    ["frozen_parameters check allreduce_with_fsdp moved_folders", "other_layouts", "adapters"],
)
def test_separate_disks_give_the_results_of_a_shared_one(names, tmp_path):
    with Cluster(2, [tmp_path]) as cluster:
        pods = cluster.start_pods(*PROGRAM, tmp_path, *names.split(), devices=2)
        assert [pod.wait(runs.HANGS) for pod in pods] == [0, 0], "".join(x.output() for x in pods)


@pytest.mark.weekly("resumed")
@pytest.mark.parametrize("end", ["stopped", "resumed"])
def test_a_full_disk_ends_all_hosts_and_keeps_the_checkpoint(end, tmp_path):
    with Cluster(2, [tmp_path]) as cluster:
        first = cluster.hosts[0]
        first.run("sh", "-c", "mkdir small && mount -t tmpfs -o size=1m tmpfs small")
        for pod in cluster.start_pods(*PROGRAM, tmp_path, "saved", "filled", devices=2):
            assert "No space left on device" in pod.finish(1)
        assert list(stored.steps(first.path(f"{HOME}/small/run"))) == [2]
        if end == "resumed":
            first.run("rm", "small/filler")
            for pod in cluster.start_pods(*PROGRAM, tmp_path, "continued", devices=2):
                pod.finish()


def _trainers(host):
    """Returns the ids of a host's training processes."""
    return [pid for pid, words in host.processes().items() if words[1:3] == ["-m", "jaxdec"]]


def _kill(job, host, folder, step, *, in_save, delay):
    """Kills a host's process `delay` seconds after `step`, or after the start of the next save."""
    until(lambda: any(record["step"] >= step for record in read_records(folder)), job)
    [process] = _trainers(host)
    if in_save:
        until(lambda: any(folder.glob("checkpoints/*tmp*")), job)
    time.sleep(delay)
    os.kill(process, signal.SIGKILL)
    assert job.wait(runs.HANGS) != 0, job.output()


@pytest.mark.weekly(reason="restarts_test.py kills hosts over ssh, and a test above has own disks")
@pytest.mark.parametrize(
    ("kills", "trial"),
    [pytest.param(1, 0, marks=pytest.mark.release), *((2, trial) for trial in range(5))],
)
def test_the_manuals_commands_survive_kills_bitwise(kills, trial, tmp_path):
    page = (ROOT / "docs/cluster.md").read_text()
    block = re.search(r"## Workstations.*?```bash\n(.*?)```", page, re.DOTALL)[1]
    exports, prepare, copy, launch, flags, check, train, export = block.replace(
        "\\\n", ""
    ).splitlines()
    fields = {
        "nodes": 3,
        "topology.name": "ring",
        "batch_size": 3,
        "accumulate": 1,
        "eval_examples": 8,
    }
    fields |= {"steps": 10 * kills + 10, "checkpoint_every": 4, "log_every": 1}
    small = " ".join([FLAGS, *(f"--config.{name}={x}" for name, x in fields.items())])
    rng = random.Random(seeds.first_seed() + trial)
    prepare_tokens(f"{exports}\n{prepare}", tmp_path)

    def start(command):
        return first.start("bash", "-ec", f"{exports}\n{flags}\n{command}")

    with Cluster(3, [tmp_path]) as cluster:
        cluster.start_ssh()
        first, *others = cluster.hosts
        folder = first.path(f"{HOME}/run")
        first.path(f"{HOME}/hosts").write_text("host0\nhost1\nhost2\n")
        start(f"cp -r {tmp_path}/data .\n{copy}\n{launch}").finish()
        saved = 0
        for i in range(kills):
            job, victim = start(f"{train} {small}"), rng.choice(cluster.hosts)
            step = max([4, *(x["step"] for x in read_records(folder))]) + rng.randint(1, 4)
            _kill(job, victim, folder, step, in_save=i % 2 == 0, delay=rng.uniform(0, 0.1))
            until(lambda: not any(any(_trainers(host)) for host in cluster.hosts))
            assert not saved or f"from the checkpoint of step {saved}" in job.output()
            assert saved <= (saved := max(stored.steps(folder)))
            print(f"killed {victim.name}, leaving {sorted(os.listdir(folder / 'checkpoints'))}")
        shutil.rmtree(others[0].path(f"{HOME}/run"))  # This host is replaced.
        assert f"from the checkpoint of step {saved}" in start(f"{train} {small}").finish()
        assert [os.listdir(x.path(f"{HOME}/run")) for x in others] == [["first_host.txt"]] * 2
        if kills > 1:  # Its trial save must leave the run as it is.
            output = start(f"{check} {small} --sizes=1 --repeats=1 --steps=1 --slow=0").finish()
            print(re.search("the hosts do not share run.*", output)[0])
        start(f"{export}\ncp -r run model.safetensors {tmp_path}").finish()
        start(f"{train} {small} --workdir={tmp_path}/shared").finish()
    assert any(tmp_path.glob("shared/checkpoints/*/state/ocdbt.process_2"))
    assert arrays_in(tmp_path / "run") == arrays_in(tmp_path / "shared")
    found, expected = (jaxdec.load_arrays(tmp_path / name) for name in ("run", "shared"))
    assert found.history["train/loss_nodes"] == expected.history["train/loss_nodes"]
    exported = safetensors.numpy.load_file(tmp_path / "model.safetensors")
    for name, x in array_names.named_leaves(expected.params).items():
        np.testing.assert_allclose(exported[name], x, atol=1e-6)


@pytest.mark.weekly(reason="tools/restarts_test.py checks MIN_HOSTS with a stand-in for mpirun")
@pytest.mark.release
def test_the_manual_s_commands_train_on_three_of_four_hosts(tmp_path):
    section = README.partition("## Train on a cluster")[2].replace("\\\n", "")
    [prepare] = re.findall("jaxdec data prepare .*", section)
    manual = (ROOT / "docs" / "cluster.md").read_text()
    job = "\n".join(
        re.findall(r"(?m)^(?:jaxdec launch --print=mpirun|flags=|MIN_HOSTS=).*", manual)
    )
    data = f"export TFDS_DATA_DIR={tmp_path}/data"
    prepare_tokens(f"{data}\n{prepare}", tmp_path)
    small = f"{FLAGS} --config.batch_size=12 --config.accumulate=1"
    with Cluster(4, [tmp_path]) as cluster:
        cluster.start_ssh()
        cluster.head.run("ip", "link", "set", "host3", "down")
        first = cluster.hosts[0]
        first.path(f"{HOME}/hosts").write_text("host0\nhost1\nhost2\nhost3\n")
        output = first.start("bash", "-ec", f"{data}\n{job} {small}").finish()
        first.run("cp", "-r", "run", tmp_path)
    assert "host3 does not answer" in output
    summary, records = runs.summary(tmp_path / "run"), read_records(tmp_path / "run")
    print(f"loss {records[0]['train/loss']:.2f} at first, {summary['eval/loss']:.2f} in the test")
    assert summary["processes"] == summary["nodes"] == 3
    assert summary["eval/loss"] < records[0]["train/loss"] - 1
