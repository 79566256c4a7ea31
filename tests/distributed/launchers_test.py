"""What launchers set is read whole, or refused in a line."""

import itertools
import os
import re
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from configs import quickstart
from jaxdec.distributed.hosts import Job, find
from jaxdec.distributed.launchers import first_host
from jaxdec.errors import ConfigError, HostsError
from jaxdec.trainer import train_and_evaluate
from tests import ROOT
from tests.distributed.hosts_test import OPEN_MPI, SLURM

TEXT = st.text("abc-.", min_size=1, max_size=4)


@st.composite
def numbers(draw):
    """The numbers of a bracket, as Slurm writes them, and all that they stand for."""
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
    """A host or several of one pattern, and all of their names."""
    parts = [(text, [text]) for text in draw(st.lists(TEXT, min_size=1, max_size=3))]
    for at in range(len(parts), 0, -1):
        if draw(st.booleans()):
            parts.insert(at, draw(numbers()))
    written, meant = zip(*parts, strict=True)
    return "".join(written), ["".join(each) for each in itertools.product(*meant)]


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
def test_what_is_missing_or_no_number_is_named(environment):
    for name in environment:
        for broken in ("", "x"):
            if name == "SLURM_STEP_NODELIST" and broken:
                continue
            with pytest.raises(HostsError, match=f"{name}={broken} (is no number|names no host)"):
                find(Job(), environment | {name: broken})
    rest = {name: value for name, value in OPEN_MPI.items() if not name.endswith("SIZE")}
    with pytest.raises(HostsError, match="OMPI_COMM_WORLD_SIZE= is no number"):
        find(Job(), rest)


def test_who_says_that_it_is_alone_is():
    assert find(Job(processes=1), SLURM | {"SLURM_PROCID": ""}) is None


def test_a_process_of_mpirun_alone_is_no_task_of_the_step_that_started_mpirun():
    assert find(Job(), SLURM | {"OMPI_COMM_WORLD_SIZE": "1", "OMPI_COMM_WORLD_RANK": "0"}) is None


def test_one_node_is_told_what_to_write(tmp_path):
    """Not mpirun -n 1, which would say the same again."""
    config = quickstart.get_config()
    config.update_from_flattened_dict({"nodes": 1, "engine": "host"})
    with pytest.raises(ConfigError, match=re.escape("write config.engine='spmd'")):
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
    assert "config.engine='async' takes its processes from mpirun, and 4 were" in done.stderr
    assert "write mpirun -n 4 jaxdec train ..., or --processes=1" in done.stderr
    assert done.stderr.count("\n") == 1
    assert not (tmp_path / "run").exists()
