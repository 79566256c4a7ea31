"""With MIN_HOSTS, a run on hosts with OpenSSH and private disks goes on by itself."""

import contextlib
import os
import random
import re
import signal
import time

import numpy as np
import pytest

import jaxdec
from jaxdec.loop.reporting.metrics import read_records
from jaxdec.workdir import stored
from tests import ROOT
from tests.programs.counted_uses import BATCH
from tests.support import seeds
from tests.support.cluster import HOME, Cluster, until

pytestmark = pytest.mark.hosts

JOB_FILE = ROOT / "jaxdec/tools/launch/mpirun.sh"
PROGRAM = ROOT / "tests/programs/counted_uses.py"
SMALL = "train", "--config=quickstart", "--workdir=run", "--config.model.hidden=()"
SMALL += "--config.nodes=2", "--config.algorithm.name=dsgd"


class Lab:
    """Three hosts, on the first of which a job is started."""

    def __init__(self, cluster):
        cluster.start_ssh()
        self.cluster, self.first = cluster, cluster.hosts[0]
        self.folder = self.first.path(f"{HOME}/run")
        self._system = {pid for host in cluster.hosts for pid in host.processes()}

    def start(self, hosts, *words, least=""):
        self.first.path(f"{HOME}/hosts").write_text("\n".join(hosts.split()) + "\n")
        self.job = self.first.start("bash", JOB_FILE, "hosts", *words, env={"MIN_HOSTS": least})
        return self.job

    def processes(self, *hosts):
        """Returns the processes of the job."""
        found = (each for host in hosts for each in host.processes().items())
        return {pid: words for pid, words in found if pid not in self._system}

    def trainers(self, host):
        return [pid for pid, words in self.processes(host).items() if words[1:2] == [str(PROGRAM)]]

    def link(self, host, state):
        self.cluster.head.run("ip", "link", "set", host.name, state)

    def kill(self, pids):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def wait_for(self, pattern, since=0):
        until(lambda: re.search(pattern, self.job.output()[since:]), self.job)

    def wait_for_training(self, hosts, since=0):
        """Waits until an attempt on these hosts trains, if it has started after `since`."""
        start = f"jaxdec: starting on {', '.join(host.name for host in hosts)}\n"
        self.wait_for(f"{start}((?!.*jaxdec: starting).*\n)*.*training has reached", since)

    def assert_is_copied_while_it_trains(self, saved):
        line = re.search(r"rm -rf snapshot .*", (ROOT / "docs/cluster.md").read_text())[0]
        until(lambda: self.first.start("bash", "-c", line).wait() == 0, self.job)
        self.cluster.hosts[1].run(
            "sh", "-c", f"cp -r $(ls -d backup-* | tail -1) {self.shared}/backup"
        )
        copy = jaxdec.load_arrays(self.shared / "backup")
        assert (step := max(stored.steps(self.shared / "backup"))) >= saved
        assert np.round(copy.params["uses"]).sum() == step * BATCH

    def assert_finishes(self, steps):
        for host in self.cluster.hosts:
            host.path(f"{HOME}/hurry").touch()
        print(self.job.finish(0))
        until(lambda: not self.processes(*self.cluster.hosts))
        self.first.run("cp", "-r", "run", self.shared)
        result = jaxdec.load_arrays(self.shared / "run")
        np.testing.assert_allclose(result.params["uses"], 1, atol=0.01)
        assert list(result.history["train/loss"]) == list(range(2, steps + 1, 2))


@pytest.fixture
def lab(tmp_path):
    with Cluster(3, [tmp_path]) as cluster:
        lab = Lab(cluster)
        lab.shared = tmp_path
        yield lab


@pytest.mark.weekly(reason="tests/tools/restarts_test.py has this case with a stand-in for mpirun")
@pytest.mark.release
def test_a_run_survives_the_loss_and_the_return_of_a_host(lab):
    *others, lost = hosts = lab.cluster.hosts
    job = lab.start("host0 host1 host2", PROGRAM, 300, least="2")
    until(lambda: lab.folder.exists() and stored.steps(lab.folder), job)
    lab.link(lost, "down")
    cut = time.monotonic()
    lab.wait_for_training(others)
    print(f"{time.monotonic() - cut:.0f} s from the cut to the next logged step")
    assert re.search(r"error: process 2 \(pid \d+ on host2, .* sent no heartbeat", job.output())
    since = len(job.output())
    lab.link(lost, "up")
    lab.wait_for_training(hosts, since)
    saved = re.search(r"SIGTERM at step (\d+)", job.output())[1]
    assert re.search(rf"resuming .*step {saved}\b", job.output()[since:]), job.output()
    lab.assert_is_copied_while_it_trains(int(saved))
    lab.assert_finishes(300)


@pytest.mark.weekly(reason="a long random schedule of the events that other tests cover singly")
def test_a_run_survives_ten_random_events(lab):
    rng, hosts = random.Random(seeds.first_seed()), lab.cluster.hosts
    job = lab.start("host0 host1 host2", PROGRAM, 1000, least="2")
    # Each cut and each reboot is followed by a return, so these are ten events.
    kinds, moments = ["cut", "reboot", "kill"] * 2, ["training", "save", "start"] * 2
    rng.shuffle(kinds)
    rng.shuffle(moments)
    lab.wait_for_training(hosts)
    for kind, moment in zip(kinds, moments, strict=True):
        victim, since = rng.choice(hosts[kind != "kill" :]), len(job.output())
        if moment == "start":  # SIGTERM to one process makes all save, and start again.
            [former] = lab.trainers(victim)
            os.kill(former, signal.SIGTERM)
            until(lambda: set(lab.trainers(victim)) - {former}, job)  # noqa: B023
            since = len(job.output())
        if moment == "save":
            until(lambda: any(lab.folder.glob("checkpoints/*tmp*")), job)
        else:
            time.sleep(rng.uniform(0, 6))
        began = time.monotonic()
        if kind == "kill":
            lab.kill(lab.trainers(victim))
        else:
            lab.link(victim, "down")
            lab.kill(lab.processes(victim) if kind == "reboot" else ())
            lab.wait_for_training([host for host in hosts if host is not victim], since)
            print(f"{time.monotonic() - began:.0f} s from the {kind} to the next logged step")
            since, began = len(job.output()), time.monotonic()
            lab.link(victim, "up")
        lab.wait_for_training(hosts, since)
        print(
            f"{kind} of {victim.name} in {moment}: all train {time.monotonic() - began:.0f} s later"
        )
    lab.assert_finishes(1000)


@pytest.mark.weekly(reason="workdir_test.py checks the error for a copy in the wrong place")
@pytest.mark.release
def test_the_manuals_steps_replace_a_lost_first_host(lab):
    page, (first, second, third) = (ROOT / "docs/cluster.md").read_text(), lab.cluster.hosts
    job = lab.start("host0 host1 host2", PROGRAM, 300, least="2")
    until(lambda: third.path(f"{HOME}/run/first_host.txt").exists(), job)
    job.terminate()
    job.finish(75)
    step = max(stored.steps(lab.folder))
    first.run("bash", "-c", re.search(r"rm -rf snapshot .*", page)[0])
    lab.link(first, "down")
    second.run("bash", "-c", re.sub(r"backup-\S+", "backup-*", re.search(".*mv -T .*", page)[0]))
    lab.first = second
    lab.start("host1 host2", PROGRAM, 300, least="2")
    lab.wait_for(rf"resuming .*step {step}\b")
    lab.assert_finishes(300)


@pytest.mark.weekly(reason="tests/tools/restarts_test.py has this case with a stand-in for mpirun")
def test_a_killed_asynchronous_worker_is_restarted(lab):
    flags = "--config.engine=async", "--config.nodes=3", "--config.steps=1000000"
    flags += "--config.topology.name=complete_bipartite", "--config.batch_size=48"
    job = lab.start("host0 host1 host2", *SMALL, *flags, least="2")
    lab.wait_for_training(hosts := lab.cluster.hosts)
    since = len(job.output())
    found = lab.processes(hosts[2]).items()
    lab.kill(pid for pid, words in found if words[1:3] == ["-m", "jaxdec"])
    lab.wait_for_training(hosts, since)
    job.terminate()
    print(output := job.finish(75))
    assert "host2 has failed" in output
    saved = re.search(r"SIGTERM at step (\d+)", output)[1]
    assert f"from the checkpoint of step {saved}" in output


@pytest.mark.weekly("reboot")
@pytest.mark.parametrize("loss", ["power cut", "reboot"])
def test_without_min_hosts_a_lost_host_ends_the_job(loss, lab):
    second = lab.cluster.hosts[1]
    job = lab.start(
        "localhost host1", *SMALL, "--config.steps=1000000", "--config.watchdog_seconds=8"
    )
    until(lambda: read_records(lab.folder), job)
    if loss == "power cut":
        lab.link(second, "down")
    lab.kill(lab.processes(second))
    until(lambda: job.poll() is not None)
    assert job.returncode in (1, 75), job.output()
    until(lambda: not lab.processes(lab.first))


@pytest.mark.weekly(
    reason="tests/tools/restarts_test.py has these cases with a stand-in for mpirun"
)
@pytest.mark.parametrize(
    ("flag", "code", "message", "attempts"),
    [
        ("--config.algorithm.learning_rate=1e38", 1, "is not finite", 3),
        ("--config.nodess=2", 2, "config has no field nodess", 1),
        ("--config.steps=0", 2, "config.steps=0 must be at least 1", 1),
    ],
)
def test_a_hopeless_run_ends_with_its_own_error(flag, code, message, attempts, lab):
    output = lab.start("host0 host1", *SMALL, flag, least="1").finish(code)
    print(output)
    assert message in output
    assert output.count("jaxdec: starting on") == attempts


@pytest.mark.weekly(reason="tests/tools/restarts_test.py has this case with a stand-in for mpirun")
def test_a_host_with_other_data_is_left_out(lab, interruptible):
    other = PROGRAM.read_text().replace("np.arange(steps * BATCH)", "np.arange(steps)")
    for host, text in zip(lab.cluster.hosts, [PROGRAM.read_text()] * 2 + [other], strict=True):
        host.path(f"{HOME}/program.py").write_text(text)
    job = lab.start("host0 host1 host2", "program.py", 300, least="2")
    lab.wait_for_training(lab.cluster.hosts[:2])
    assert "start process 2 on host2 with the same command, data and packages" in job.output()
    assert "host2 has failed 2 times in a row, and is left out" in job.output()
    job.send_signal(signal.SIGINT)
    print(job.finish(75))
    until(lambda: not lab.processes(*lab.cluster.hosts))
