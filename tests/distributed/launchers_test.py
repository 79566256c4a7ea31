"""The variables of launchers are parsed correctly, or rejected with a one-line error."""

import itertools
import os
import re
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from configs import quickstart
from jaxdec.distributed import launchers, startup
from jaxdec.distributed.launchers import Job, find, first_host
from jaxdec.errors import ConfigError, HostsError
from jaxdec.trainer.trainer import train_and_evaluate
from tests import ROOT
from tests.support.launcher_variables import OPEN_MPI, SLURM

TEXT = st.text("abc-.", min_size=1, max_size=4)


@st.composite
def numbers(draw):
    """Draws a bracketed range in Slurm's notation, and the numbers that it expands to."""
    width = draw(st.integers(1, 3))
    bounds = draw(st.lists(st.integers(0, 9), min_size=1, max_size=4, unique=True).map(sorted))
    written, meant = [], []
    for low, high in itertools.pairwise([*bounds, 12]):
        last = draw(st.integers(low, high - 1))
        ends = [f"{low:0{width}}"] if low == last else [f"{low:0{width}}", f"{last:0{width}}"]
        written.append("-".join(ends))
        meant += [f"{number:0{width}}" for number in range(low, last + 1)]
    return f"[{','.join(written)}]", meant


@st.composite
def hosts(draw):
    """Draws a Slurm host pattern, and the names that it expands to."""
    parts = [(text, [text]) for text in draw(st.lists(TEXT, min_size=1, max_size=3))]
    for at in range(len(parts), 0, -1):
        if draw(st.booleans()):
            parts.insert(at, draw(numbers()))
    written, meant = zip(*parts, strict=True)
    return "".join(written), ["".join(each) for each in itertools.product(*meant)]


@pytest.mark.slow
@settings(derandomize=True, max_examples=200, deadline=None, database=None)
@given(st.lists(hosts(), min_size=1, max_size=3))
def test_the_first_host_is_the_first_of_all_that_a_list_names(found):
    assert first_host(",".join(written for written, _ in found)) == found[0][1][0]


@pytest.mark.parametrize(
    ("hosts", "first"),
    [
        ("gpu[07-09]-ib", "gpu07-ib"),
        ("rack[1-2]node[01-04]", "rack1node01"),
        ("n[1-2].cluster.local", "n1.cluster.local"),
        ("a,b[001,003],c", "a"),
    ],
)
def test_the_first_host_of_a_list(hosts, first):
    assert find(Job(), SLURM | {"SLURM_STEP_NODELIST": hosts}).coordinator == f"{first}:61444"


@pytest.mark.parametrize("environment", [SLURM, OPEN_MPI], ids=["Slurm", "Open MPI"])
def test_an_invalid_variable_is_named(environment):
    for name in environment:
        for broken in ("", "x"):
            if name == "SLURM_STEP_NODELIST" and broken:
                continue
            with pytest.raises(
                HostsError, match=f"{name}={broken} (is not a number|names no host)"
            ):
                find(Job(), environment | {name: broken})
    rest = {name: value for name, value in OPEN_MPI.items() if not name.endswith("SIZE")}
    with pytest.raises(HostsError, match="OMPI_COMM_WORLD_SIZE= is not a number"):
        find(Job(), rest)


def test_processes_1_ignores_the_launcher():
    assert find(Job(processes=1), SLURM | {"SLURM_PROCID": ""}) is None


def test_mpirun_takes_precedence_over_slurm():
    assert find(Job(), SLURM | {"OMPI_COMM_WORLD_SIZE": "1", "OMPI_COMM_WORLD_RANK": "0"}) is None


def test_the_host_engine_rejects_a_single_node(tmp_path):
    """The error must not suggest mpirun -n 1, which would fail in the same way."""
    config = quickstart.get_config()
    config.update_from_flattened_dict({"nodes": 1, "engine": "host"})
    with pytest.raises(ConfigError, match=re.escape("set config.engine='spmd'")):
        train_and_evaluate(config, tmp_path / "run")


@pytest.mark.slow
def test_tasks_of_srun_do_not_train_alone_side_by_side(tmp_path):
    run = ["--config=quickstart", f"--workdir={tmp_path}/run", "--config.engine=async"]
    done = subprocess.run(
        [sys.executable, "-m", "jaxdec", *run],
        cwd=ROOT,
        env=os.environ | SLURM,
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    )
    assert done.returncode == 2
    assert "config.engine='async' needs mpirun, but another launcher started these 4" in done.stderr
    assert "mpirun --with-ft ulfm --bind-to none -n 4 jaxdec train ..." in done.stderr
    advised = re.search(r"from jaxdec (launch [^,]*),", done.stderr)[1].split()
    job_file = subprocess.check_output([sys.executable, "-m", "jaxdec", *advised], text=True)
    assert "--ntasks-per-node=4" in job_file
    assert "--print=mpirun" in job_file
    assert done.stderr.count("\n") == 1
    assert not (tmp_path / "run").exists()


HYDRA, PALS = {"PMI_SIZE": "8", "PMI_RANK": "5"}, {"PALS_RANKID": "5"}
ADDRESS = {"JAX_COORDINATOR_ADDRESS": "a:1"}


@pytest.mark.parametrize(
    "variables", [HYDRA, HYDRA | PALS, HYDRA | SLURM, PALS | {"JAXDEC_PROCESSES": "8"}]
)
def test_other_mpi_launchers_connect_with_a_coordinator(variables):
    for stated, environment in ((Job(), variables | ADDRESS), (Job("a:1"), variables)):
        stated = launchers.with_variables(stated, environment)
        assert find(stated, environment) == Job("a:1", 8, 5)


@pytest.mark.parametrize(
    ("variables", "engine", "words"),
    [
        (
            HYDRA,
            "spmd",
            "PMI_SIZE=8.* set JAX_COORDINATOR_ADDRESS=HOST:PORT of the first host, or ",
        ),
        (HYDRA | SLURM, "spmd", "PMI_SIZE=8"),
        (PALS, "spmd", "PALS_RANKID=5.* JAXDEC_PROCESSES to the number"),
        (PALS | ADDRESS, "spmd", "JAXDEC_PROCESSES to the number"),
        ({"JOB_COMPLETION_INDEX": "1"}, "spmd", "INDEX=1.* JAXDEC_PROCESSES to the number"),
        (HYDRA, "async", "mpirun of Open MPI"),
    ],
)
def test_otherwise_they_stop_and_say_what_to_set(variables, engine, words, monkeypatch):
    monkeypatch.setattr(os, "environ", variables)
    assert launchers.is_launched(variables)
    with pytest.raises(HostsError, match=words), startup.connect(engine, Job(), 1, 1):
        pass
    with startup.connect(engine, Job(processes=1), 1, 1) as world:
        assert world is None


def test_the_pmi_variables_of_srun_or_of_one_process_change_nothing():
    assert find(Job(), SLURM | {"PMI_SIZE": "4", "PMI_RANK": "0"}) == find(Job(), SLURM)
    alone = {"PMI_SIZE": "1", "PMI_RANK": "0", "PALS_RANKID": "0"}
    assert launchers.several_processes(alone) is None


TORCHRUN = {"WORLD_SIZE": "8", "RANK": "5", "MASTER_ADDR": "first", "MASTER_PORT": "29500"}


@pytest.mark.parametrize("outer", [{}, SLURM], ids=["alone", "once on each host of a Slurm job"])
def test_the_ranks_of_torchrun_join_one_job_on_a_port_of_their_own(outer):
    job = find(Job(), outer | TORCHRUN)
    host, port = job.coordinator.split(":")
    assert (host, job.processes, job.process) == ("first", 8, 5)
    assert port != "29500"
    assert launchers.several_processes(outer | TORCHRUN) == "WORLD_SIZE=8"


def test_a_program_in_the_shell_of_srun_runs_alone_and_the_tasks_of_srun_do_not():
    shell = SLURM | {"SLURM_PTY_PORT": "1", "SLURM_PROCID": "0", "SLURM_TASK_PID": "1"}
    assert (find(Job(), shell), launchers.several_processes(shell)) == (None, None)
    for task in ({"SLURM_TASK_PID": str(os.getpid())}, {"SLURM_PROCID": "1"}):
        assert find(Job(), shell | task).processes == 4
