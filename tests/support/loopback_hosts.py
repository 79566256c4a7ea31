"""The processes of a job and their control connections, on loopback."""

import contextlib
import itertools
import secrets
import socket
import subprocess
import sys
import threading
import time

from jaxdec.distributed.control_sockets import rendezvous
from jaxdec.errors import HostsError
from tests import ROOT
from tests.support import runs
from tests.support.cluster import Cluster

FIELDS = {
    "steps": 80,
    "log_every": 5,
    "eval_every": 40,
    "checkpoint_every": 30,
    "batch_size": 32,
    "model.hidden": (16,),
    "topology.name": "ring",
    "algorithm.learning_rate": 3e-3,
    "watchdog_seconds": 20.0,
}


def free_port():
    """Returns a port below the ephemeral ones, which the kernel may give to any new socket."""
    while True:
        port = 20_000 + secrets.randbelow(12_000)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


class HostPair:
    """Runs training, or another command with a config, on two hosts with four devices each."""

    def __init__(self, folder, command="train", output="workdir", module="jaxdec", **fields):
        address = "--coordinator=host0:9999"
        flags = [f"--config.{key}={value}" for key, value in (FIELDS | fields).items()]
        run = ["--config=configs/quickstart.py", f"--{output}={folder}", *flags]
        self.folder = folder
        self._cluster = Cluster(shared=[folder.parent])
        self.processes = [
            host.start(
                *[sys.executable, "-m", module, command, *run, address],
                *["--processes=2", f"--process={i}"],
                cwd=ROOT,
                env={"JAX_NUM_CPU_DEVICES": "4"},
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
            )
            for i, host in enumerate(self._cluster.hosts)
        ]

    def wait_for_records(self, count=1):
        """Waits until metrics.jsonl has `count` records."""
        path = self.folder / "metrics.jsonl"
        deadline = time.monotonic() + runs.HANGS
        while not path.exists() or path.read_text().count("\n") < count:
            assert time.monotonic() < deadline
            assert all(process.poll() is None for process in self.processes), self.end()
            time.sleep(0.01)

    def end(self, timeout=runs.HANGS):
        """Waits for both processes, and returns their exit codes and error output."""
        ends = []
        for process in self.processes:
            try:
                _, errors = process.communicate(timeout=timeout)
            except subprocess.TimeoutExpired:
                process.kill()
                _, errors = process.communicate()
                errors += "timed out"
            ends.append((process.returncode, errors))
        self._cluster.close()
        return ends


def rendezvous_of(*calls):
    """Calls `rendezvous` concurrently with each argument tuple. Returns the results or errors."""
    outcomes = [None] * len(calls)

    def call(i):
        try:
            outcomes[i] = rendezvous(*calls[i])
        except HostsError as error:
            outcomes[i] = str(error)

    threads = [threading.Thread(target=call, args=(i,)) for i in range(len(calls))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(runs.HANGS)
    return outcomes


@contextlib.contextmanager
def control_wires(n):
    """Yields the control connections of n processes, all emulated in this one."""
    address = f"127.0.0.1:{free_port()}"
    outcomes = rendezvous_of(*[(address, n, i, runs.HANGS) for i in range(n)])
    peers = [found for found, _ in outcomes]
    yield peers
    for peer in itertools.chain(*peers):
        peer.wire.close()
