"""The launchers start, name and end processes; their files say what the README does."""

import doctest
import os
import pathlib
import re
import signal
import subprocess
import sys
import time

import jax
import numpy as np
import pytest
import yaml

from configs import quickstart
from jaxdec.config import recipes
from jaxdec.run.build import build
from jaxdec.tools import check as pod_check
from jaxdec.tools.launch import job_files, local
from jaxdec.xla import compiler
from tests import ROOT
from tests.support import runs
from tests.support.cluster import Cluster

PATH = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
LAUNCH = ROOT / "experiments" / "launch"
# A stand-in for mpirun says this in place of a process that has finished.
SUCCESS = """echo 'jaxdec tells the job file {"process": 0, "exit": 0}' >&2"""


def _config(**fields):
    config = quickstart.get_config()
    short = {"model.hidden": (), "batch_size": 32, "topology.name": "ring"}
    config.update_from_flattened_dict(short | fields)
    return config


def _local(module, folder, *options, processes=2):
    """Starts a module, written to `folder`, by local.py."""
    (folder / "fake.py").write_text("import os, signal, sys, time\n" + module)
    return subprocess.Popen(
        [
            sys.executable,
            LAUNCH / "local.py",
            f"--processes={processes}",
            "--module=fake",
            *options,
        ],
        env=os.environ | {"PYTHONPATH": str(folder)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def test_local_numbers_the_processes_and_their_output(tmp_path):
    module = "print(*sys.argv[1:], os.environ['JAX_NUM_CPU_DEVICES']); print('x', file=sys.stderr)"
    launcher = _local(module, tmp_path, "--devices=3", "--", "--config=a")
    out, err = launcher.communicate(timeout=runs.HANGS)
    assert launcher.returncode == 0
    assert sorted(err.split("\n")) == ["", "[0] x", "[1] x"]
    lines = sorted(out.splitlines())
    assert len({re.search(r"--coordinator=127.0.0.1:\d+", line)[0] for line in lines}) == 1
    for i, line in enumerate(lines):
        assert line.startswith(f"[{i}] --config=a --coordinator=")
        assert line.endswith(f"--processes=2 --process={i} 3")


@pytest.mark.slow
def test_local_ends_all_with_the_code_of_the_first_that_fails(tmp_path):
    module = """
ready = __file__ + ".ready"
if "--process=1" in sys.argv:
    while not os.path.exists(ready):
        time.sleep(0.01)
    sys.exit(3)
if "--process=0" in sys.argv:
    signal.signal(signal.SIGTERM, lambda *_: print("asked", flush=True))
    open(ready, "w").close()
time.sleep(600)
"""
    start = time.monotonic()
    launcher = _local(module, tmp_path, "--grace=1", processes=3)
    out, _ = launcher.communicate(timeout=runs.HANGS)
    assert launcher.returncode == 3
    assert out == "[0] asked\n"
    assert time.monotonic() - start > local.PATIENCE + 1


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_local_hands_signals_on_and_waits_for_all(number, tmp_path):
    module = """
def save(*_):
    time.sleep("--process=1" in sys.argv)
    print("saved", flush=True)
    sys.exit(75)
signal.signal(signal.SIGTERM, save)
print("ready", flush=True)
time.sleep(60)
"""
    launcher = _local(module, tmp_path)
    assert [launcher.stdout.readline()[4:] for _ in range(2)] == ["ready\n", "ready\n"]
    launcher.send_signal(number)
    out, _ = launcher.communicate(timeout=runs.HANGS)
    assert launcher.returncode == 75
    assert sorted(out.splitlines()) == ["[0] saved", "[1] saved"]


@pytest.mark.slow
@pytest.mark.weekly(reason="gpu_hosts_test.py also runs the check on several processes")
@pytest.mark.release
def test_a_pod_is_checked():
    launch = [sys.executable, LAUNCH / "local.py", "--processes=2", "--devices=4"]
    sizes = ["--sizes=16,64", "--repeats=3", "--steps=4", "--slow=0.01"]
    config = ["--config=quickstart", "--config.model.hidden=(16,)"]
    done = subprocess.run(
        [
            *launch,
            "--module=experiments.launch.pod_check",
            "--",
            *config,
            "--config.topology.name=ring",
            *sizes,
        ],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=runs.HANGS,
    )
    assert done.returncode == 0, done.stderr
    lines = [line for line in done.stdout.splitlines() if "Gloo" not in line]
    assert lines[0].startswith("[0] ring(8): 8 nodes on 2 processes × 4 cpu")
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in lines if "│" in line]
    assert [row[0] for row in rows] == [
        "round 0, exchange 0",
        "round 0, exchange 1",
        "process 0 → 0",
        "process 0 → 1",
        "process 1 → 0",
        "process 1 → 1",
        "all-reduce",
    ]
    assert [int(row[1]) for row in rows] == [8, 8, 3, 1, 1, 3, 8]
    assert all(float(row[2]) > 0 for row in rows)
    assert lines[-1] == "[0] healthy"


@pytest.mark.slow
def test_exchanges_are_timed_in_groups_too(monkeypatch, capsys):
    monkeypatch.setattr(compiler, "IF_IN_GROUPS", {"cpu": compiler.IF_IN_GROUPS["gpu"]})
    assert pod_check.check(_config(), sizes=[1024], repeats=1, steps=1, slow=1e-6) == 0
    assert capsys.readouterr().out.count("in groups │") == 2


@pytest.mark.slow
def test_a_sick_pod_is_named(monkeypatch, capsys):
    """A link that drops its numbers, and a model that diverges."""
    exchange = pod_check.exchange

    def broken(x, source, axis_name):
        right = exchange(x, source, axis_name)
        return jax.numpy.where(jax.lax.axis_index(axis_name) == 5, x, right)

    monkeypatch.setattr(pod_check, "exchange", broken)
    fields = {"algorithm.name": "dsgd", "algorithm.learning_rate": 1e30}
    config = _config(**fields, **{"schedule.warmup_steps": 0})
    assert pod_check.check(config, sizes=[1024, 2048], repeats=1, steps=4, slow=1e-6) == 1
    said = capsys.readouterr().out
    assert "not healthy: round 0, exchange 0 gave wrong values on node 5" in said
    assert re.search(r"not healthy: after \d+ steps on ring\(8\) the gradient of node 0, 1", said)
    assert "\nhealthy" not in said


def test_all_reduce_has_no_exchanges_to_check():
    assert pod_check.sources(build(_config(**{"algorithm.name": "allreduce"})).program) == {}


def test_doctests_of_the_check():
    assert doctest.testmod(pod_check) == (0, 2)


def test_links_are_the_busiest_of_the_rounds():
    found = [(7, 0, 1, 2, 3, 4, 5, 6), (4, 5, 6, 7, 0, 1, 2, 3)]
    between = pod_check.links(found, process_of=[0, 0, 0, 0, 1, 1, 1, 1])
    assert between[0, 1] == (0, 1, 2, 3, 0, 1, 2, 3)
    assert np.sum(np.array(between[1, 1]) != np.arange(8)) == 3


@pytest.mark.parametrize("script", ["slurm.sbatch", "mpirun.sh"])
def test_scripts_pass_shellcheck(script):
    shellcheck = pathlib.Path(sys.executable).with_name("shellcheck")
    done = subprocess.run(
        [shellcheck, LAUNCH / script], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout


def _stand_ins(folder, **bodies):
    """Writes shell scripts, and returns a PATH on which they replace the real programs."""
    for name, body in bodies.items():
        (folder / name).write_text(f"#!/bin/bash\n{body}\n")
        (folder / name).chmod(0o755)
    return f"{folder}:{PATH}"


def _slurm_file(engine, folder, **variables):
    """Runs the job file of an engine, with stand-ins for Slurm and Open MPI."""
    starter = f'echo "bind=$SLURM_CPU_BIND" "$@"; {SUCCESS}; eval "$THEN"'
    path = _stand_ins(
        folder,
        srun=f'if [ "${{!#}}" = cat ]; then eval "${{NOTICE:-cat}}"; else {starter}; fi',
        mpirun=starter,
        scontrol='case $1 in show) echo "${STATE:-a}" ;; *) echo scontrol "$@" ;; esac',
        python='case $3 in launch) cat "$JOB_FILE" ;; *) echo a ;; esac',  # It starts faster.
    )
    job = folder / "job.sbatch"
    job.write_text(job_files.render_shaped("slurm", job_files.JobShape(2, 4, 4, engine), ["train"]))
    env = {"PATH": path, "SLURM_NTASKS_PER_NODE": "4", "SLURM_NTASKS": "2", "SLURM_JOB_ID": "7"}
    env |= {"SLURMD_NODENAME": "a", "JAXDEC_HUB": "hub", "JOB_FILE": LAUNCH / "mpirun.sh"}
    options = dict(cwd=folder, capture_output=True, text=True, timeout=runs.HANGS)
    return subprocess.run(["bash", job], env=env | variables, check=False, **options)


@pytest.mark.parametrize("engine", ["spmd", "host", "peers"])
def test_slurm_requeues_what_was_interrupted_and_nothing_else(engine, tmp_path):
    for code, restarts, state, is_requeued in (
        (75, 0, "JobState=RUNNING Reason=None", True),
        (143, 99, "JobState=RUNNING Reason=None", True),
        (75, 0, "JobState=COMPLETING Reason=TimeLimit", True),
        (75, 0, "JobState=COMPLETING Reason=None", False),  # It has been cancelled.
        (75, 100, "JobState=RUNNING Reason=None", False),
        *((code, 0, "JobState=RUNNING Reason=None", False) for code in (0, 1, 2)),
    ):
        variables = dict(THEN=f"exit {code}", SLURM_RESTART_COUNT=str(restarts), STATE=state)
        done = _slurm_file(engine, tmp_path, **variables)
        assert done.returncode == code
        assert ("scontrol requeue 7" in done.stdout) == is_requeued
        assert "-m jaxdec train" in done.stdout
    assert "#SBATCH --requeue\n" in (tmp_path / "job.sbatch").read_text()


def test_a_notice_to_the_steps_of_an_mpi_job_reaches_mpirun(tmp_path):
    done = _slurm_file(
        "host",
        tmp_path,
        STATE="JobState=RUNNING",
        NOTICE="until [ -e started ]; do sleep 0.1; done; exit 143",
        THEN="trap 'echo saved; exit 75' USR1; touch started; while sleep 0.1; do :; done",
    )
    assert done.returncode == 75
    assert done.stdout.endswith("saved\nscontrol requeue 7\n")


def test_the_daemons_of_an_mpi_job_outlive_sigterm(tmp_path):
    _stand_ins(tmp_path, prted='kill -TERM $$; echo "alive with $1"')
    done = _slurm_file("host", tmp_path, THEN="IFS=' '; $PRTE_MCA_prte_launch_agent --flag")
    assert done.stdout.endswith("alive with --flag\n")


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["job file", "jaxdec launch"])
@pytest.mark.parametrize(("killed", "code"), [("01", 1), ("", 0)])
@pytest.mark.hosts
def test_an_mpi_job_fails_if_its_processes_are_killed(launcher, killed, code, tmp_path):
    (tmp_path / "hosts").write_text("localhost slots=2\n")
    (tmp_path / "job.py").write_text(
        "import os, sys\nprint(end='last words', file=sys.stderr, flush=True)\n"
        f"if os.environ['OMPI_COMM_WORLD_RANK'] in {killed!r}: os.kill(os.getpid(), 9)"
    )
    run = "from jaxdec.tools.launch import local as x; exit(x.run_under_mpirun(%r, 2, None))"
    command = {
        "job file": (LAUNCH / "mpirun.sh", "hosts", "job.py"),
        "jaxdec launch": ("python", "-c", run % ["python", "job.py"]),
    }[launcher]
    with Cluster(0, shared=[tmp_path]) as cluster:
        output = cluster.head.run(*command, cwd=tmp_path, env={"PER_HOST": "2"}, code=code)
    assert ("error: all processes were killed" in output) == bool(killed)
    assert output.count("last words") == 2
    assert "job file" not in output


def test_mpirun_passes_on_settings_but_no_keys(tmp_path):
    settings = "WANDB_MODE", "WANDB_BASE_URL", "FI_PROVIDER", "RCCL_DEBUG", "HSA_XNACK"
    variables = dict.fromkeys((*settings, "WANDB_API_KEY", "HF_TOKEN"), "x")
    passed = re.findall(r"-x (\S+)", _slurm_file("host", tmp_path, **variables).stdout)
    assert variables.keys() & passed == set(settings)


def test_a_jobset_keeps_wandb_offline_and_shows_no_key(monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_API_KEY", "made-up")
    text = _job_file("jobset", "train")
    job = yaml.safe_load(text)["spec"]["replicatedJobs"][0]["template"]["spec"]
    (container,) = job["template"]["spec"]["containers"]
    assert {"name": "WANDB_MODE", "value": "offline"} in container["env"]
    assert "made-up" not in text
    monkeypatch.setenv("WANDB_BASE_URL", "https://me:made-up@wandb.example")
    done = runs.call("launch", "--print=jobset")
    assert (done.returncode, "made-up" in done.stdout + done.stderr) == (2, False)


def test_mpirun_says_where_process_0_is(tmp_path):
    (tmp_path / "mpirun").write_text('#!/bin/sh\necho "$JAX_COORDINATOR_ADDRESS" "$@"\n')
    (tmp_path / "mpirun").chmod(0o755)
    (tmp_path / "hosts").write_text("# my hosts\n\nbig-1 slots=8\nbig-2 slots=8\n")
    environment = {"PATH": f"{tmp_path}:{PATH}"}
    done = subprocess.run(
        [LAUNCH / "mpirun.sh", tmp_path / "hosts", "--config=a"],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert re.match(r"big-1:9999 --with-ft ulfm --hostfile \S+ --map-by ppr:1:node ", done.stdout)
    assert done.stdout.endswith(" python -m jaxdec --config=a\n")
    assert " -x JAX_COORDINATOR_ADDRESS " in done.stdout
    empty = subprocess.run(
        [LAUNCH / "mpirun.sh"], env=environment, capture_output=True, text=True, check=False
    )
    assert (empty.returncode, empty.stderr.split()[0]) == (2, "usage:")


@pytest.mark.parametrize(
    "start",
    ["a\r\n", "\r\nme@a slots=2\r\n", "  # me@c\n\ta\n", "a# first\n", "// c\na\n", "\ufeffa\n"],
)
def test_the_coordinator_is_the_first_host_of_any_host_file(start, tmp_path):
    _stand_ins(tmp_path, mpirun=f'echo "$JAX_COORDINATOR_ADDRESS"; cat "$4"; {SUCCESS}')
    (tmp_path / "hosts").write_bytes(f"{start}b\n".encode())
    command = [LAUNCH / "mpirun.sh", tmp_path / "hosts", "train"]
    printed = subprocess.check_output(command, env={"PATH": f"{tmp_path}:{PATH}"})
    assert printed.decode() == "a:9999\n" + (tmp_path / "hosts").read_text("utf-8-sig")


def test_the_jobset_starts_as_many_pods_as_processes_where_they_look_for_the_first():
    jobset = yaml.safe_load((LAUNCH / "jobset.yaml").read_text())
    assert (jobset["apiVersion"], jobset["kind"]) == ("jobset.x-k8s.io/v1alpha2", "JobSet")
    assert jobset["spec"]["failurePolicy"]["maxRestarts"] > 0
    assert jobset["spec"]["network"]["enableDNSHostnames"]
    (workers,) = jobset["spec"]["replicatedJobs"]
    job = workers["template"]["spec"]
    assert job["completionMode"] == "Indexed"
    assert job["backoffLimit"] == 0
    pod = job["template"]["spec"]
    assert pod["restartPolicy"] == "Never"
    (container,) = pod["containers"]
    (rule,) = job["podFailurePolicy"]["rules"]
    codes = {"containerName": container["name"], "operator": "In", "values": [2, 3]}
    assert rule == {"action": "FailJob", "onExitCodes": codes}
    (then,) = jobset["spec"]["failurePolicy"]["rules"]
    assert re.fullmatch(r"[A-Za-z]\w*", then.pop("name"))  # JobSet's schema requires one.
    assert then == {"action": "FailJobSet", "onJobFailureReasons": ["PodFailurePolicy"]}
    variables = {each["name"]: each.get("value") for each in container["env"]}
    assert job["parallelism"] == job["completions"] == int(variables["JAXDEC_PROCESSES"])
    assert variables["JAXDEC_DIVERGED_EXIT_CODE"] == "3"
    assert "--config.elastic=True" in container["args"]
    (address,) = [e["value"] for e in container["env"] if e["name"] == "JAX_COORDINATOR_ADDRESS"]
    name = jobset["metadata"]["name"]
    assert address.split(":")[0] == f"{name}-{workers['name']}-0-0.{name}"
    mounted = {mount["name"] for mount in container["volumeMounts"]}
    assert mounted == {volume["name"] for volume in pod["volumes"]}


@pytest.mark.parametrize("kind", job_files.FILES)
def test_printed_job_files_are_those_of_the_repository(kind, monkeypatch):
    for name in [name for name in os.environ if name.startswith("WANDB_")]:
        monkeypatch.delenv(name)
    # mpirun.sh is a link to its template, whose fields are comments to the shell.
    expected = re.sub(r"(?m)^#\{\w+\}$", "", (LAUNCH / job_files.FILES[kind]).read_text())
    assert runs.call("launch", f"--print={kind}") == (0, expected, "")


PROGRAM = ["my script.py", "--name=it's $HOME: \\1 é", "--processes=9"]


def test_a_printed_jobset_has_the_size_and_the_program():
    text = runs.call("launch", "--print=jobset", "--processes=3", "--devices=4", *PROGRAM).stdout
    job = yaml.safe_load(text)["spec"]["replicatedJobs"][0]["template"]["spec"]
    (container,) = job["template"]["spec"]["containers"]
    assert job["parallelism"] == job["completions"] == 3
    assert {"name": "JAXDEC_PROCESSES", "value": "3"} in container["env"]
    assert container["resources"]["limits"] == {"nvidia.com/gpu": 4}
    assert container["command"] + container["args"] == ["python", *PROGRAM]


@pytest.mark.parametrize(("kind", "starter"), [("slurm", "srun"), ("mpirun", "mpirun")])
def test_a_printed_script_passes_on_the_program_as_typed(kind, starter, tmp_path):
    _stand_ins(tmp_path, **{starter: f"printf '%s\\n' \"$@\"; {SUCCESS}"})
    text = runs.call("launch", f"--print={kind}", "--processes=3", *PROGRAM).stdout
    assert ("#SBATCH --nodes=3\n" in text) == (kind == "slurm")
    command = ["bash", "-c", text, "job", *[os.devnull] * (kind == "mpirun")]
    printed = subprocess.check_output(command, env={"PATH": f"{tmp_path}:{PATH}"})
    assert printed.decode().splitlines()[-4:] == ["python", *PROGRAM]


def _job_file(kind, words):
    done = runs.call("launch", f"--print={kind}", *words.split())
    assert done.returncode == 0, done.stderr
    return done.stdout


def _slurm_shape(words):
    text = _job_file("slurm", words)
    options = ("nodes", "gpus-per-node", "ntasks-per-node")
    return tuple(int(re.search(rf"#SBATCH --{name}=(\d+)", text)[1]) for name in options)


@pytest.mark.parametrize("name", recipes.files())
def test_the_job_of_a_recipe_has_the_hardware_of_its_header(name):
    hardware = recipes.files()[name].read_text().partition("Hardware:")[2].partition("\n")[0]
    hosts, gpus, _ = _slurm_shape(f"--config={name}")
    if found := re.search(r"(\d+) hosts with (four|eight)", hardware):
        assert (hosts, gpus) == (int(found[1]), {"four": 4, "eight": 8}[found[2]])
    else:
        assert "hosts" not in hardware
        assert hosts == 1


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--config=gpt2_small --config.nodes=32 --config.topology.local 8", (4, 8, 1)),
        ("--config=gpt2_small --config.mesh.data=2", (4, 8, 1)),
        ("--config=gpt2_small --devices=8", (2, 8, 1)),
        ("--config=gpt2_small --processes=16", (16, 1, 1)),
        ("--config=gpt2_small --config.lift=simulate", (1, 1, 1)),
        ("--config=gpt2_small --config.engine=host", (4, 4, 4)),
        ("--config=llama:7b --config.mesh.model=16", (8, 8, 1)),
        ("--config=llama:7b --engine=host", (4, 8, 1)),
        ("--config=quickstart --config.nodes=18", (6, 3, 1)),
        ("--config=quickstart --config.elastic=True --processes=3 --devices=2", (3, 2, 1)),
        ("--config=adpsgd_imagenet --config.mesh.data=2", (64, 4, 2)),
        ("--config=pretrain --config.engine=peers", (4, 1, 1)),
        ("train --config=gpt2_small --workdir=run", (4, 4, 1)),
        ("--processes=3 train --config=gpt2_small", (3, 8, 1)),
        ("train --config=/only/on/the/cluster.py", (2, 8, 1)),
    ],
)
@pytest.mark.filterwarnings("ignore:a node of .* spans hosts")
def test_a_job_has_the_hosts_gpus_and_tasks_of_its_config(words, expected):
    assert _slurm_shape(words) == expected


def test_a_jobset_trains_the_config_that_sized_it():
    text = _job_file("jobset", "--config=gpt2_small --config.nodes=32")
    job = yaml.safe_load(text)["spec"]["replicatedJobs"][0]["template"]["spec"]
    (container,) = job["template"]["spec"]["containers"]
    assert (job["completions"], container["resources"]["limits"]) == (8, {"nvidia.com/gpu": 4})
    assert container["args"][:3] == ["train", "--config=gpt2_small", "--config.nodes=32"]


def test_mpirun_starts_a_process_for_each_worker(tmp_path):
    _stand_ins(tmp_path, mpirun=f'echo "$@"; {SUCCESS}')
    text = _job_file("mpirun", "--config=adpsgd_imagenet train")
    printed = subprocess.check_output(
        ["bash", "-c", text, "job", os.devnull], env={"PATH": f"{tmp_path}:{PATH}"}, text=True
    )
    assert re.search(r"(?s)ppr:4:node .* -n 128 .* train --config=adpsgd_imagenet$", printed)


def test_ucx_takes_the_place_of_fault_tolerance(tmp_path):
    assert " --with-ft ulfm --hostfile " in _slurm_file("async", tmp_path, UCX="0").stdout
    command = _slurm_file("async", tmp_path, UCX="1", UCX_TLS="rc").stdout
    assert command.startswith("bind=none --mca pml ucx --hostfile ")
    assert "ulfm" not in command
    assert " -x UCX_TLS " in command


@pytest.mark.parametrize("engine", ["spmd", "peers"])
def test_slurm_leaves_neither_binding_nor_variables_to_the_site(engine, tmp_path):
    assert " --cpu-bind=none --export=ALL " in _slurm_file(engine, tmp_path).stdout


def test_open_mpi_gets_a_plain_host_file(tmp_path):
    _stand_ins(tmp_path, mpirun=f'echo "$JAX_COORDINATOR_ADDRESS"; cat "$4"; {SUCCESS}')
    env = {"PATH": f"{tmp_path}:{PATH}"}
    command = [LAUNCH / "mpirun.sh", hosts := tmp_path / "hosts", "train"]
    hosts.write_bytes("a slots=2\rb".encode("utf-16"))
    assert subprocess.check_output(command, env=env) == b"a:9999\na slots=2\nb\n"
    hosts.write_text("a:4\n")
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1)
    assert "'a:4', which Open MPI cannot read" in done.stderr


def test_python_need_not_see_the_host_file(tmp_path):
    hosts = tmp_path / "hosts"
    hosts.write_text("a\nb\n")
    as_in_0_9 = [sys.executable, "-m", "jaxdec.tools.launch.hostfile", hosts]
    assert subprocess.check_output(as_in_0_9) == b"a\n"
    mpirun = f'echo "$JAX_COORDINATOR_ADDRESS"; {SUCCESS}'
    _stand_ins(tmp_path, mpirun=mpirun, blind=f'rm {hosts}; python "$@"')
    env = {"PATH": f"{tmp_path}:{PATH}", "PYTHON": "blind"}
    assert subprocess.check_output([LAUNCH / "mpirun.sh", hosts, "train"], env=env) == b"a:9999\n"


@pytest.mark.parametrize("engine", ["host", "peers"])
def test_the_slurm_files_of_other_engines_pass_shellcheck(engine):
    shellcheck = pathlib.Path(sys.executable).with_name("shellcheck")
    text = _job_file("slurm", f"--config=pretrain --config.engine={engine} train")
    assert "train --config=pretrain" in text
    subprocess.run([shellcheck, "-"], input=text, text=True, check=True)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["train"], "--processes is missing"),
        (["--processes=2"], "the script or command is missing"),
        (["--processes=0", "train"], "--processes=0 must be at least 1"),
        (["--processes=2", "absent.py"], "the script absent.py does not exist"),
        (["--processes=2", "sweep"], "'sweep' cannot be launched"),
        (["--config=quickstart", "train"], "--config=quickstart sizes a job file"),
        (["--print=slurm", "--config.nodes=4"], "--config.nodes=4 needs a config"),
        (["--print=slurm", "--config=gpt2"], "--config=gpt2 is no file, recipe or workdir"),
        (["--print=slurm", "--config=gpt2_small", "--devices=3"], "5 hosts with 3 GPUs each do"),
        (["--print=slurm", "--config=gpt2_small", "--config.nodes=6"], "config: topology"),
        (["--print=jobset", "--config=adpsgd_imagenet"], "--print=jobset cannot start"),
    ],
)
def test_a_wrong_launch_is_one_line(words, message):
    done = runs.call("launch", *words)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert done.stderr.startswith(f"error: {message}")


@pytest.mark.slow
@pytest.mark.parametrize(("engine", "fraction"), [("spmd", None), ("host", "0.375")])
def test_devices_are_cpus_on_a_gpu_host_whose_memory_mpi_ranks_share(engine, fraction, tmp_path):
    script = tmp_path / "devices.py"
    script.write_text(
        "import os, jax\n"
        "fraction = os.environ.get('XLA_PYTHON_CLIENT_MEM_FRACTION')\n"
        "print(f'found {jax.default_backend()} {jax.local_device_count()} {fraction}')"
    )
    gpu = {"JAX_PLATFORMS": "cuda", "JAX_PLATFORM_NAME": "gpu", "CUDA_VISIBLE_DEVICES": "0"}
    launch = [sys.executable, "-m", "jaxdec", "launch", "--processes=2", "--devices=3"]
    printed = subprocess.check_output(
        [*launch, f"--engine={engine}", script], env=os.environ | gpu, text=True, timeout=runs.HANGS
    )
    assert printed.count(f"found cpu 3 {fraction}") == 2
