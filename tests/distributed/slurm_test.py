"""The installed wheel trains under real Slurm, on four hosts with four devices each."""

import os
import pydoc_data.topics
import re
import shlex
import subprocess
import time

import pyarrow.parquet
import pytest

from jaxdec.data import huggingface
from jaxdec.errors import ConfigError
from jaxdec.loop.reporting.metrics import read_records
from jaxdec.studies import rows
from jaxdec.tools.launch import job_files
from tests import STARTUP
from tests.support import offline_wandb, runs, slurm
from tests.support.cluster import Cluster, require, until
from tests.support.cluster_commands import FLAGS, README, STEPS
from tests.support.wheels import install, python, wheel

__all__ = ["python", "wheel"]  # fixtures

pytestmark = pytest.mark.hosts


@pytest.fixture
def cluster(wheel, python, tmp_path):
    with Cluster(size=4, shared=[tmp_path]) as cluster:
        slurm.start(cluster)
        install(wheel, python)
        cluster.environment["PYTHONPATH"] = str(STARTUP)  # The clone would hide the wheel.
        cluster.environment["PATH"] = f"{python.parent}:{cluster.environment['PATH']}"
        cluster.environment["PYTHON"] = str(python)  # MPI's remote ranks get another PATH.
        cluster.environment["JAX_NUM_CPU_DEVICES"] = "4"
        cluster.environment["TFDS_DATA_DIR"] = str(tmp_path / "data")
        yield cluster


def _submit(cluster, folder, command):
    return cluster.head.run("bash", "-c", command, cwd=folder).split()[-1]


def _has_ended(cluster, number):
    time.sleep(0.5)  # Asking Slurm more often would slow the job down.
    return slurm.job(cluster, number)["JobState"] in ("COMPLETED", "FAILED")


def _finish(cluster, folder, number):
    """Waits for a job as long as it keeps printing, and returns its output."""
    path = folder / f"{slurm.job(cluster, number)['JobName']}-{number}.out"
    until(path.exists)
    while not _has_ended(cluster, number):
        size = path.stat().st_size
        until(lambda size=size: path.stat().st_size > size or _has_ended(cluster, number))
    output = path.read_text()
    assert slurm.job(cluster, number)["JobState"] == "COMPLETED", output
    return output


def _requeue_and_finish(cluster, folder, number, *cancel):
    """Signals a job as its time limit would, and returns the step at which it resumed."""
    log = folder / f"jaxdec-{number}.out"
    until(lambda: read_records(folder / "run") or (log.exists() and "error" in log.read_text()))
    cluster.head.run("scancel", "--signal=TERM", *cancel)
    output = _finish(cluster, folder, number)
    assert slurm.job(cluster, number)["Restarts"] == "1", output
    step = int(re.search(r"SIGTERM at step (\d+)", output)[1])
    assert f"from the checkpoint of step {step}\n" in output
    return step, output


def _losses(workdir):
    return {x["step"]: x["train/loss"] for x in runs.records(workdir) if "train/loss" in x}


@pytest.mark.weekly(reason="a long job; the other tests here train and requeue under Slurm")
@pytest.mark.release
def test_the_readme_commands_survive_a_requeue_and_reach_the_simulated_loss(cluster, tmp_path):
    block = re.search(r"## Train on a cluster.*?```sh\n(.*?)```", README, re.DOTALL)[1]
    prepare, launch, check, train = re.sub(r"#.*|\\\n", "", block).strip().splitlines()
    (tmp_path / "corpus").mkdir()
    manual = list(pydoc_data.topics.topics.values())
    for i in range(2):
        table = pyarrow.table({"text": manual[i::2]})
        pyarrow.parquet.write_table(table, tmp_path / "corpus" / f"{i}.parquet")
    try:
        huggingface.resolve(re.search(r"--tokenizer=(\S+)", prepare)[1])
    except ConfigError as error:
        require(False, str(error))
    # The emulated hosts have no route to the Hub, so this machine is the login node.
    login = os.environ | {
        x: cluster.environment[x] for x in ("PATH", "PYTHONPATH", "TFDS_DATA_DIR")
    }
    subprocess.run(["bash", "-ec", f"{prepare}\n{launch}"], cwd=tmp_path, env=login, check=True)

    # Every host compiles three programs for each round, so the check gets a graph with one.
    quickly = "--sizes=1 --repeats=1 --steps=1 --slow=0 --config.topology.name=ring"
    output = _finish(cluster, tmp_path, _submit(cluster, tmp_path, f"{check} {FLAGS} {quickly}"))
    assert "4 nodes on 4 processes × 4 cpu" in output
    assert "0: healthy" in output

    number = _submit(cluster, tmp_path, f"{train} {FLAGS}")
    step, _ = _requeue_and_finish(cluster, tmp_path, number, f"{number}.0")
    assert 0 < step < STEPS
    assert runs.summary(tmp_path / "run")["processes"] == 4

    words = shlex.split(f"{train} {FLAGS} --config.lift=simulate --workdir=simulated")[2:]
    cluster.head.run("jaxdec", *words, cwd=tmp_path)
    losses = _losses(tmp_path / "run")
    final, simulated = (runs.summary(tmp_path / x)["eval/loss"] for x in ("run", "simulated"))
    print(f"requeued at step {step}, test loss {final:.6f}, simulated {simulated:.6f}")
    assert list(losses) == list(range(2, STEPS + 1, 2))
    # The devices sum in another order, which can move an entry to another of int2's four levels.
    assert losses == pytest.approx(_losses(tmp_path / "simulated"), rel=2e-3)
    assert final == pytest.approx(simulated, rel=1e-3)
    assert final < losses[2] - 1


def test_the_readme_program_matches_its_single_process_loss(cluster, tmp_path):
    program = re.search(r"## Train your own.*?```python\n(.*?)```", README, re.DOTALL)[1]
    report = "print('result {processes} {eval/loss}'.format_map(result.summary))\n"
    (tmp_path / "readme.py").write_text(program + report)
    cluster.environment["JAX_NUM_CPU_DEVICES"] = "2"
    command = "jaxdec launch --print=slurm --processes=2 --devices=2 readme.py | sbatch"
    output = _finish(cluster, tmp_path, _submit(cluster, tmp_path, command))
    together = [float(loss) for loss in re.findall(r"result 2 (\S+)", output)]
    alone = re.search(r"result 1 (\S+)", cluster.head.run("python", tmp_path / "readme.py"))[1]
    print(f"loss on two hosts {together}, in one process {alone}")
    assert together == pytest.approx([float(alone)] * 2, abs=1e-5)


def test_mpi_workers_are_signalled_requeued_and_resumed(cluster, tmp_path):
    config = "--config=quickstart --config.engine=host --config.nodes=2"
    cluster.environment["JAX_NUM_CPU_DEVICES"] = "1"
    command = f"jaxdec launch --print=slurm {config} --processes=2 train --workdir=run | sbatch"
    number = _submit(cluster, tmp_path, command)
    step, _ = _requeue_and_finish(cluster, tmp_path, number, "--batch", number)
    assert 0 < step < 600
    assert list(_losses(tmp_path / "run")) == list(range(10, 601, 10))
    assert runs.summary(tmp_path / "run")["processes"] == 2


HELD = """
import os, time, jaxdec
jaxdec.initialize(engine={engine!r})
import jax, numpy as np, optax

def loss(model, batch):  # Only a requeued job is fast enough to finish.
    jax.debug.callback(lambda: time.sleep("SLURM_RESTART_COUNT" not in os.environ))
    return (model["w"] ** 2).mean() * batch.mean()

jaxdec.fit(
    {{"w": np.ones(3, "float32")}},
    loss,
    train=np.ones((8, 1), "float32"),
    optimizer=optax.sgd(0.001),
    engine={engine!r},
    topology="odd_hops",
    nodes=2,
    steps=1000,
    log_every=2,
    batch_size=8,
    workdir="run",
    wandb=os.environ.get("WANDB_PROJECT"),
)
"""


def _start_training(cluster, folder, engine, hosts=2):
    (folder / "held.py").write_text(HELD.format(engine=engine))
    cluster.environment["JAX_NUM_CPU_DEVICES"] = "1"
    shape = job_files.JobShape(hosts, 2 // hosts, 2 // hosts, engine)
    (folder / "job.sbatch").write_text(job_files.render_shaped("slurm", shape, ["held.py"]))
    number = _submit(cluster, folder, "sbatch job.sbatch")
    until(lambda: read_records(folder / "run") or _has_ended(cluster, number))
    return number, folder / f"jaxdec-{number}.out"


@pytest.mark.weekly(reason="launch_test.py gives the job file this notice with a stand-in for srun")
@pytest.mark.release
@pytest.mark.parametrize(
    ("engine", "hosts", "partition"),
    [("host", 1, "all"), *((x, 2, y) for x in ("host", "async") for y in ("all", "sudden"))],
)
def test_preempted_mpi_workers_save_and_are_requeued(engine, hosts, partition, cluster, tmp_path):
    cluster.environment["SBATCH_PARTITION"] = partition
    number, _ = _start_training(cluster, tmp_path, engine, hosts)
    _submit(cluster, tmp_path, "sbatch --partition=urgent --nodes=4 --exclusive --wrap=true")
    output = _finish(cluster, tmp_path, number)
    print(output)
    assert slurm.job(cluster, number)["Restarts"] == "1"
    step = int(re.search(r"SIGTERM at step (\d+); the state is saved", output)[1])
    assert 0 < step < 1000
    assert f"from the checkpoint of step {step}" in output
    assert runs.summary(tmp_path / "run")["processes"] == 2


@pytest.mark.weekly(reason="wandb_test.py ends the service of W&B in one process")
@pytest.mark.release
def test_a_job_whose_notice_also_reaches_wandb_saves_and_is_requeued(cluster, tmp_path):
    """With proctrack/linuxproc, Slurm signals all the descendants of a task."""
    cluster.environment |= offline_wandb.variables(tmp_path) | {"WANDB_PROJECT": "project"}
    number, _ = _start_training(cluster, tmp_path, "spmd")
    _submit(cluster, tmp_path, "sbatch --partition=urgent --nodes=4 --exclusive --wrap=true")
    output = _finish(cluster, tmp_path, number)
    print(output)
    assert slurm.job(cluster, number)["Restarts"] == "1"
    assert output.count("W&B failed") == 1
    step = int(re.search(r"SIGTERM at step (\d+); the state is saved", output)[1])
    assert f"from the checkpoint of step {step}" in output
    assert list(_losses(tmp_path / "run")) == list(range(2, 1001, 2))
    assert runs.summary(tmp_path / "run")["processes"] == 2


@pytest.mark.weekly(reason="launch_test.py cancels each job file with a stand-in for scontrol")
@pytest.mark.release
@pytest.mark.parametrize("engine", ["spmd", "host"])
def test_a_cancelled_job_is_not_requeued(engine, cluster, tmp_path):
    number, log = _start_training(cluster, tmp_path, engine)
    cluster.head.run("scancel", number)
    until(lambda: slurm.job(cluster, number)["JobState"] != "COMPLETING")
    job = slurm.job(cluster, number)
    assert (job["JobState"], job["Restarts"]) == ("CANCELLED", "0"), log.read_text()


SWEEP = """
import jaxdec

def get_config():
    config = jaxdec.default_config()
    config.update(nodes=4, steps=6, model={"hidden": ()}, topology={"name": "ring"})
    config.algorithm.name = "decentlam"
    return config

def sweep(add):
    for name in ("decentlam", "allreduce"):
        add(**{"algorithm.name": name, "algorithm.learning_rate": 0.1})
"""


@pytest.mark.weekly(reason="studies/sweep_test.py runs sweeps as jobs, and prints them for Slurm")
@pytest.mark.release
@pytest.mark.parametrize("engine", ["spmd", "host"])
def test_a_sweep_gives_the_simulated_table_and_repeats_no_run(
    engine, cluster, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(SWEEP)
    cluster.environment["JAX_NUM_CPU_DEVICES"] = "2" if engine == "spmd" else "1"
    sweep = "sweep", "--config=mine.py", f"--config.engine={engine}"
    submit = *sweep, "--workdir=w", "--print=slurm", "--processes=2"
    jobs = cluster.head.run("sh", "-c", runs.call(*submit).stdout, cwd=tmp_path)
    numbers = re.findall(r"Submitted batch job (\d+)", jobs)
    assert len(numbers) == 2
    for number in numbers:
        _finish(cluster, tmp_path, number)
    processes = [runs.summary(x)["processes"] for x in tmp_path.glob("w/runs/*")]
    assert processes == [2 if engine == "spmd" else 4] * 2

    again = runs.call(*submit)
    simulated = runs.call(*sweep, "--config.engine=spmd", "--workdir=simulated")
    print(again.stderr, simulated.stdout, sep="")
    assert (again.returncode, again.stdout) == (0, "")
    tables = (rows.read(tmp_path / name).values() for name in ("w", "simulated"))
    for ours, theirs in zip(*tables, strict=True):
        for name in ("train/loss", "eval/loss", "eval/accuracy", "consensus_distance"):
            assert ours[name] == pytest.approx(theirs[name], rel=1e-4)
        assert f"{ours['eval/loss']:.4g}" in again.stderr


# Stands in for Python, and for the job script of mpirun. Its save outlasts the test.
SLOW_SAVE = """#!/bin/bash
if [[ $* == *--print=mpirun ]]; then exec cat "$0"; fi
trap '' TERM USR1
touch "saving-$SLURM_JOB_ID"
sleep 300
"""


@pytest.mark.weekly(reason="it waits for Slurm to notice the time limit")
@pytest.mark.release
def test_a_job_whose_save_overruns_the_time_limit_is_requeued(tmp_path):
    (python := tmp_path / "python").write_text(SLOW_SAVE)
    python.chmod(0o755)
    with Cluster(size=3, shared=[tmp_path]) as cluster:
        slurm.start(cluster)
        cluster.environment |= {"PYTHON": str(python), "JAXDEC_HUB": "unused"}
        jobs = {}
        for engine in ("spmd", "host", "peers"):
            file = job_files.render_shaped("slurm", job_files.JobShape(1, 1, 1, engine), ["x.py"])
            (tmp_path / engine).write_text(file)
            jobs[engine] = number = _submit(cluster, tmp_path, f"sbatch {engine}")
            until((tmp_path / f"saving-{number}").exists)
            cluster.head.run("scontrol", "update", f"JobId={number}", "EndTime=now+2")

        def restarts():
            time.sleep(1)
            return {engine: slurm.job(cluster, x)["Restarts"] for engine, x in jobs.items()}

        until(lambda: set(restarts().values()) == {"1"})
