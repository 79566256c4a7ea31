"""A user's script is one run under each launcher, and ends with a code that says what to do."""

import json
import os
import re
import signal

import pytest

import jaxdec
from jaxdec.loop.reporting.metrics import read_records
from jaxdec.workdir import stored
from tests.programs import placements
from tests.support import runs, tiny_llama
from tests.support.cluster import NETWORK, ROOT, Cluster, until

pytestmark = pytest.mark.hosts

TRAIN = """
import json, sys, jaxdec
from tests.programs import placements

fields = json.loads(sys.argv[1])
jaxdec.initialize(engine=fields.pop("engine", None))
result = jaxdec.fit(**placements.arguments(**fields))
print("result {processes} {nodes} {eval/loss}".format_map(result.summary))
"""
ENDLESS = dict(steps=10**6, checkpoint_every=10**6)


@pytest.fixture
def cluster(tmp_path):
    with Cluster(3, shared=[tmp_path]) as cluster:
        yield cluster


def _script(folder, text=TRAIN, **fields):
    (folder / "script.py").write_text(text)
    return folder / "script.py", json.dumps(fields, default=str)


def _errors(output):
    assert "Traceback" not in output, output
    return [line for line in output.splitlines() if line.startswith("error: ")]


def _interrupt(process, workdir, stop):
    """Stops a run once it trains, checks that it saved, and returns its output."""
    before = len(read_records(workdir))
    until(lambda: len(read_records(workdir)) > before, process)
    stop()
    output = process.finish(75)
    step = stored.latest(workdir).step
    assert f"SIGTERM at step {step}; the state is saved" in output
    return output


def test_emulated_hosts_share_nothing(cluster):
    probe = """
        mkdir /tmp/mine /dev/shm/mine ~/mine
        cat /proc/sys/kernel/random/boot_id; hostname; hostname -i; readlink /proc/self/ns/net
    """
    lines = [line for host in cluster.hosts for line in host.run("sh", "-ec", probe).split()]
    assert len(set(lines)) == 12


def test_launch_connects_a_script_that_does_not_initialize(cluster, tmp_path):
    script = _script(tmp_path, re.sub(r"jaxdec.initialize.*", "", TRAIN), nodes=4)
    output = cluster.head.run("jaxdec", "launch", "--processes=2", "--devices=2", *script)
    losses = [float(loss) for loss in re.findall(r"\[\d\] result 2 4 (\S+)", output)]
    assert losses == pytest.approx([placements.outcome(nodes=4)["losses"][0]] * 2, abs=1e-5)


def test_launch_starts_an_mpi_engine_and_saves_on_ctrl_c(cluster, tmp_path):
    script = _script(tmp_path, engine="async", workdir=tmp_path / "run", **ENDLESS)
    launch = cluster.head.start("jaxdec", "launch", "--processes=2", *script)
    output = _interrupt(launch, tmp_path / "run", lambda: launch.send_signal(signal.SIGINT))
    assert "engine='async' needs MPI" in output
    assert "ETA" not in output


@pytest.mark.weekly("host")
@pytest.mark.release
@pytest.mark.oldest
@pytest.mark.parametrize("engine", ["spmd", "host"])
def test_sigterm_to_the_mpi_launch_script_saves(engine, cluster, tmp_path):
    (tmp_path / "hosts").write_text("  # from Windows\r\nhost0\r\nhost1\r\n")
    script = _script(tmp_path, engine=engine, workdir=tmp_path / "run", **ENDLESS)
    command = ROOT / "experiments" / "launch" / "mpirun.sh", tmp_path / "hosts", *script
    launch = cluster.head.start(*command, start_new_session=True)
    _interrupt(launch, tmp_path / "run", lambda: os.killpg(launch.pid, signal.SIGTERM))


@pytest.mark.parametrize("launcher", ["job file", "jaxdec launch"])
def test_mpi_processes_that_are_stopped_while_python_starts_are_retried(
    launcher, cluster, tmp_path
):
    (tmp_path / "hosts").write_text("host0\nhost1\n")
    (tmp_path / "jax.py").write_text("import time; print('importing'); time.sleep(60)")
    command = {
        "job file": (ROOT / "experiments" / "launch" / "mpirun.sh", "hosts"),
        "jaxdec launch": ("jaxdec", "launch", "--processes=2", "--engine=host"),
    }[launcher]
    launch = cluster.head.start(*command, *_script(tmp_path), cwd=tmp_path)
    until(lambda: launch.output().count("importing") == 2, launch)
    launch.terminate()
    launch.finish(75)


def test_all_processes_choose_a_rate_by_the_training_loss(cluster, tmp_path):
    text = """
import jaxdec, numpy as np, optax
jaxdec.initialize()
x = np.arange(8, dtype="f")
study = jaxdec.compare(
    np.zeros((), "f"), lambda w, x: ((w - x) ** 2).mean(), variants={"a": {}}, train=x, test=x,
    optimizer=optax.sgd, learning_rates=[0, 0.5, 1.5], nodes=2, batch_size=8, steps=1, seeds=1,
)
print("losses", [round(loss, 3) for loss in study.tuning["a"].values()])
"""
    output = cluster.head.run("jaxdec", "launch", "--processes=2", *_script(tmp_path, text))
    # The mean model is 7 times the rate, and the loss is 5.25 + (model − 3.5)².
    assert output.count("losses [17.5, 5.25, 54.25]") == 2, output


def test_an_mpi_job_fails_if_a_process_is_killed_after_training(cluster, tmp_path):
    text = """
import os, jaxdec
from jaxdec.distributed import script
if jaxdec.is_first_process():
    os.kill(os.getpid(), 9)
transport = script._world().transport
transport.wait(lambda: transport.lost)  # Even if MPI has reported the death before the exit.
"""
    launch = "jaxdec", "launch", "--processes=2", "--engine=host"
    assert "error: worker 0 is lost" in cluster.head.run(*launch, *_script(tmp_path, text), code=1)


PREEMPT_LAST_HOST = """
import jax, signal
from jaxdec.loop.reporting.metrics import RunLog
if 0 < jax.process_index() == jax.process_count() - 1:
    RunLog.advance = lambda *_: signal.raise_signal(signal.SIGTERM)
result ="""


def test_an_elastic_job_resumes_on_more_and_then_fewer_hosts(cluster, tmp_path):
    workdir = tmp_path / "run"
    preempted = TRAIN.replace("result =", PREEMPT_LAST_HOST)
    script = _script(tmp_path, preempted, workdir=workdir, elastic=True, steps=30)
    for count, code, expected in (
        (2, 75, "error: SIGTERM at step 10; the state is saved"),
        (3, 75, "from step 10 with 6 nodes instead of 4, and batch_size=18"),
        (1, 0, "from step 20 with 2 nodes instead of 6, and batch_size=16"),
    ):
        pods = cluster.start_pods("python", *script, count=count, devices=2)
        first, *_ = (pod.finish(code) for pod in pods)
        assert expected in first
    history = jaxdec.load_arrays(workdir).history["train/loss_nodes"]
    assert {step: len(losses) for step, losses in history.items()} == {10: 4, 20: 6, 30: 2}


@pytest.mark.weekly(reason="mpi_test.py also finishes a run without a killed worker")
def test_survivors_of_an_asynchronous_run_get_the_result(cluster, tmp_path):
    workdir = tmp_path / "run"
    fields = dict(engine="async", topology="complete_bipartite", nodes=4, steps=400)
    text = "import os; print(f\"pid {os.environ['OMPI_COMM_WORLD_RANK']} {os.getpid()}\")" + TRAIN
    script = _script(tmp_path, text, workdir=workdir, **fields)
    launch = cluster.head.start("jaxdec", "launch", "--processes=4", "--engine=async", *script)
    until(lambda: read_records(workdir), launch)
    os.kill(int(re.search(r"pid 0 (\d+)", launch.output())[1]), signal.SIGKILL)
    launch.wait(runs.HANGS)
    loss = runs.summary(workdir)["eval/loss"]
    assert launch.output().count(f"result 4 4 {loss}") == 3, launch.output()


@pytest.mark.weekly("sys.exit()-its program ended while")
@pytest.mark.parametrize(
    ("statement", "reason"),
    [("1 / 0", "division by zero"), ("sys.exit()", "its program ended while")],
)
def test_a_script_that_ends_on_one_host_ends_the_job(statement, reason, cluster, tmp_path):
    text = TRAIN.replace("result =", f"import jax\nif jax.process_index(): {statement}\nresult =")
    first, second = cluster.start_pods(
        "python", *_script(tmp_path, text, watchdog_seconds=5.0), count=2
    )
    (error,) = _errors(first.finish(1))
    assert f"on host1, step 0) failed: {reason}" in error
    second.finish(1)


@pytest.mark.weekly(reason="finetune_test.py saves a changed base model on one host")
@pytest.mark.release
def test_all_hosts_save_a_base_model_that_the_script_has_changed(cluster, tmp_path):
    text = """
import json, sys, jaxdec

jaxdec.initialize()
given = json.loads(sys.argv[1])
model = jaxdec.models.from_pretrained(given["base"], lora_rank=2)
model.norm.scale[...] *= 2
data = jaxdec.data.load("conversations", files=given["files"], pretrained=given["base"])
result = jaxdec.fit(
    model, jaxdec.make_loss(), train=data.train, optimizer="dsgd", nodes=2, batch_size=2, steps=1,
    workdir=given["workdir"],
)
print("trained on", result.summary["processes"])
"""
    base, files = tiny_llama.write(tmp_path / "base"), tiny_llama.sums(tmp_path / "sums.jsonl")
    script = _script(tmp_path, text, base=base, files=files, workdir=tmp_path / "run")
    for pod in cluster.start_pods("python", *script, count=2):
        assert "trained on 2" in pod.finish()
    saved = jaxdec.load(tmp_path / "run").model.norm.scale[...]
    assert (saved == 2 * jaxdec.models.from_pretrained(base).norm.scale[...]).all()


def test_a_read_that_fails_on_one_host_is_retried(cluster, tmp_path):
    flaky = """
import jax, tensorstore as ts
open_array = ts.open
def fail_once(*args, **kwargs):
    ts.open = open_array
    print("failing")
    raise OSError(116, "Stale file handle")
if jax.process_index():
    ts.open = fail_once
result ="""
    expected = jaxdec.fit(**placements.arguments(workdir=tmp_path / "run")).summary["eval/loss"]
    (tmp_path / "run" / "summary.json").unlink()
    script = _script(tmp_path, TRAIN.replace("result =", flaky), workdir=tmp_path / "run")
    first, second = (pod.finish() for pod in cluster.start_pods("python", *script, count=2))
    assert "failing" in second
    assert f"result 2 2 {expected}" in first


def test_both_ports_can_be_set_and_sigterm_during_startup_is_retried(cluster):
    host = cluster.hosts[0]
    job = ("--coordinator=host0:7001", "--service_port=7002", "--processes=2", "--process=0")
    waiting = host.start(
        "python", "-m", "jaxdec", "train", "--config=quickstart", "--workdir=w", *job
    )
    until(lambda: ":7001" in host.run("ss", "-ltn"), waiting)
    assert set(re.findall(r":(\d+) ", host.run("ss", "-ltn"))) == {"7001", "7002"}
    waiting.terminate()
    assert len(_errors(waiting.finish(75))) == 1


def test_a_script_with_a_late_peer_is_retried(cluster):
    job = "coordinator='host0:7001', processes=2, process=0, connect_timeout=0.5"
    output = cluster.hosts[0].run(
        "python", "-c", f"import jaxdec; jaxdec.initialize({job})", code=75
    )
    (error,) = _errors(output)
    assert "process 1 of 2 did not connect" in error


LISTENERS = """
import subprocess, jaxdec
from jax.experimental import multihost_utils
jaxdec.initialize()
multihost_utils.sync_global_devices("connected")
subprocess.run(["ss", "--listening", "--tcp", "--numeric"], check=True)
multihost_utils.sync_global_devices("listed")
"""


@pytest.mark.oldest
def test_a_job_on_one_host_listens_only_on_loopback(cluster, tmp_path):
    (script := tmp_path / "listeners.py").write_text(LISTENERS)
    output = cluster.hosts[0].run(
        "python", "-m", "jaxdec", "launch", "--processes=2", "--devices=1", script
    )
    found = set(re.findall(r"LISTEN +\d+ +\d+ +(\S+):(\d+)", output))
    others = set(re.findall(r"LISTEN +\d+ +\d+ +(\S+):(\d+)", cluster.hosts[0].run("ss", "-ltn")))
    assert len(found - others) >= 4  # JAX's service, its relay, and each process's Gloo.
    assert {host for host, _ in found - others} <= {"127.0.0.1", "[::ffff:127.0.0.1]"}


@pytest.mark.weekly("ipv6", "nat")
@pytest.mark.parametrize("kind", ["ipv4", "ipv6", "nat"])
def test_a_coordinator_listens_only_at_an_address_of_its_own(kind, cluster, tmp_path):
    (script := tmp_path / "listeners.py").write_text(LISTENERS)
    address = {"ipv4": f"{NETWORK}.2", "ipv6": "[fd77::2]", "nat": "10.78.0.1"}[kind]
    first, second, _ = cluster.hosts
    if kind == "ipv6":
        first.run("ip", "addr", "add", "fd77::2/64", "dev", "eth0", "nodad")
        second.run("ip", "addr", "add", "fd77::3/64", "dev", "eth0", "nodad")
    elif kind == "nat":
        first.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind")
        first.run("ip", "route", "add", "default", "via", f"{NETWORK}.1")
        second.run("ip", "route", "add", "default", "via", f"{NETWORK}.1")
        chain = "type nat hook output priority -100;"
        second.run(
            "nft",
            f"table ip nat {{ chain c {{ {chain} ip daddr {address} dnat to {NETWORK}.2; }}; }}",
        )
    job = {"JAX_COORDINATOR_ADDRESS": f"{address}:9999", "JAXDEC_SERVICE_PORT": "9998"}

    def start(host, index):
        env = job | {"JAXDEC_PROCESSES": "2", "JAXDEC_PROCESS": index}
        return host.start("python", script, env=env)

    pods = [start(first, "0")]
    until(lambda: ":9999" in first.run("ss", "-ltn"), *pods)
    waiting = first.run("ss", "-ltn")
    pods.append(start(second, "1"))
    connected, _ = (pod.finish() for pod in pods)
    found = re.findall(r"(\S+):999[89] ", waiting + connected)
    assert len(found) == 3  # The coordinator, the port reserved for JAX's service, and the service.
    assert set(found) <= ({"*"} if kind == "nat" else {address, f"[::ffff:{address}]"})


def test_the_pods_of_a_diverged_run_exit_with_the_code_that_the_jobset_names(cluster, tmp_path):
    cluster.environment["JAXDEC_DIVERGED_EXIT_CODE"] = "3"
    fields = "nodes=2", "model.hidden=()", "algorithm.learning_rate=1e38", "schedule.warmup_steps=0"
    flags = "--config=quickstart", f"--workdir={tmp_path}/run", *(f"--config.{x}" for x in fields)
    for pod in cluster.start_pods("jaxdec", "train", *flags, count=2):
        assert "not finite" in pod.finish(3)


@pytest.mark.weekly(reason="repeats a test above for the MPI engines")
def test_mpi_workers_on_one_host_open_no_port(cluster, tmp_path):
    script, _ = _script(
        tmp_path, "import os, jaxdec; jaxdec.initialize(engine='host'); os.system('ss -ltnp')"
    )
    launch = "python", "-m", "jaxdec", "launch", "--processes=2", "--engine=host"
    output = cluster.hosts[0].run(*launch, script)
    assert "prterun" in output
    assert '"python' not in output


def test_a_hostname_that_resolves_to_loopback_is_named(cluster):
    """The error comes through JAX's service, so the other host has reached both ports."""
    cluster.hosts[0].path("/run/hosts").write_text(f"127.0.1.1 host0\n{NETWORK}.3 host1\n")
    cluster.hosts[1].path("/run/hosts").write_text(f"{NETWORK}.2 host0\n127.0.1.1 host1\n")
    for pod in cluster.start_pods("python", "-c", "import jaxdec; jaxdec.initialize()", count=2):
        (error,) = _errors(pod.finish(2))
        assert "host0 resolves to the loopback address 127.0.1.1" in error


def test_initializing_after_jax_has_started_is_named(cluster):
    late = "import jax, jaxdec; jax.numpy.ones(2); jaxdec.initialize()"
    for pod in cluster.start_pods("python", "-c", late, count=2):
        (error,) = _errors(pod.finish(2))
        assert "call jaxdec.initialize() before creating a model" in error


@pytest.mark.parametrize(
    ("engine", "visible", "expected"),
    [("host", "$OMPI_COMM_WORLD_RANK", ["0", "0"]), ("spmd", "4,5,6,7", ["0,1", "2,3"])],
)
def test_ranks_on_one_host_select_gpus_that_they_can_see(engine, visible, expected, cluster):
    program = f"""
import jax, jaxdec
jaxdec.initialize({engine!r})
print(f"gpus={{jax.config.values['jax_cuda_visible_devices']}};")
"""
    rank = ("sh", "-c", f'CUDA_VISIBLE_DEVICES={visible} exec python -c "$0"', program)
    output = cluster.head.run("mpirun", "--oversubscribe", "-n", "2", *rank)
    assert sorted(re.findall(r"gpus=(.*?);", output)) == expected


NO_LOCKS = """
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <unistd.h>
#include <linux/fcntl.h>
int flock(int fd, int operation) { errno = ENOLCK; return -1; }
int fcntl(int fd, int command, void *argument) {
  if (command == F_SETLK || command == F_SETLKW || command == F_OFD_SETLK ||
      command == F_OFD_SETLKW) return flock(fd, 0);
  return syscall(SYS_fcntl, fd, command, argument);
}
int fcntl64(int fd, int command, void *argument) { return fcntl(fd, command, argument); }
"""


def test_a_file_system_without_locks_is_named_before_training(cluster, tmp_path):
    (tmp_path / "no_locks.c").write_text(NO_LOCKS)
    cluster.head.run("cc", "-shared", "-fPIC", "-o", "no_locks.so", "no_locks.c", cwd=tmp_path)
    command = "jaxdec", "train", "--config=quickstart", "--workdir=w"
    output = cluster.head.run(*command, env={"LD_PRELOAD": f"{tmp_path}/no_locks.so"}, code=2)
    assert re.fullmatch("error: --workdir=w is on a file system without locks, .*\n", output)


def test_a_checkpoint_that_one_host_cannot_write_ends_the_job_at_once(cluster, tmp_path):
    limit = 'if [ "$JOB_COMPLETION_INDEX" = 1 ]; then ulimit -f 16; fi; exec jaxdec train "$@"'
    flags = "--config=quickstart", "--config.nodes=2", "--config.steps=2", f"--workdir={tmp_path}"
    for pod in cluster.start_pods("bash", "-c", limit, "-", *flags, count=2):
        (error,) = _errors(pod.finish(1))
        assert error.startswith("error: process 1 on host1 could not write a checkpoint")
