"""Starts programs for the host engine under mpirun, and checks their exchanges."""

import os
import subprocess
import sys

import numpy as np
import pytest

from jaxdec.contrib.host_engine.rounds import NeighbourTable
from tests.programs import host_exchanges
from tests.support import runs
from tests.support.mpi_jobs import MPIRUN, OPTIONS, TOLERANT

pytest.importorskip("mpi4py")


@pytest.fixture
def start():
    """Returns a function that starts mpirun, and stops its processes after the test."""
    started = []

    def starting(processes, *command, devices=1):
        mpirun = [MPIRUN, *OPTIONS, *TOLERANT, "-n", str(processes)]
        started.append(
            subprocess.Popen(
                [*mpirun, sys.executable, "-m", *command],
                env=os.environ | {"JAX_NUM_CPU_DEVICES": str(devices)},
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
        )
        return started[-1]

    yield starting
    for each in started:
        if each.poll() is None:
            each.terminate()  # mpirun ends its processes then
            each.communicate()


def trainer(folder, *flags):
    return (
        *("jaxdec", "--config=configs/quickstart.py", f"--workdir={folder}"),
        *("--config.engine=host", "--config.model.hidden=(16,)", "--config.nodes=2", *flags),
    )


def check_buckets(tmp_path, start):
    """On three nodes, so that shards differ in size; one bucket has less than one entry each."""
    n = 3
    running = start(n, "tests.programs.host_exchanges", str(tmp_path))
    out, err = running.communicate(timeout=runs.HANGS)
    assert running.returncode == 0, out + err
    heard = [np.load(tmp_path / f"{node}.npz") for node in range(n)]
    graph = host_exchanges.graph(n)
    for step in range(host_exchanges.STEPS):
        sent = [host_exchanges.sent(node, step) for node in range(n)]
        for number in range(len(host_exchanges.SIZES)):
            found = [each[f"{step} {number}"] for each in heard]
            messages = np.stack([each[number] for each in sent])
            for node in range(n):
                if graph.is_mean(step):
                    np.testing.assert_array_equal(found[node], found[0])
                    np.testing.assert_allclose(found[node][0], messages.sum(axis=0), atol=1e-6)
                else:
                    sources = [route.source for route in NeighbourTable(graph, node).routes(step)]
                    np.testing.assert_array_equal(found[node], messages[sources])
