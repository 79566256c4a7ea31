"""A job that has lost a host ends, and says which host it was."""

import json
import os
import socket
import subprocess
import sys
import types
from concurrent.futures import ThreadPoolExecutor

import pytest
from rich.console import Console

from jaxdec.distributed import control_sockets, job_file, launchers
from jaxdec.errors import ConfigError
from jaxdec.identity import processes as job_processes
from jaxdec.loop.reporting import metrics
from tests.support import runs
from tests.support.loopback_hosts import control_wires, free_port
from tests.support.waiting import wait_until

ORPHAN = """
import os, jax
from jaxdec.distributed import control_sockets, script
from jaxdec.errors import ConfigError
from jaxdec.tools import command
from jaxdec.console import screen
jax.distributed.is_initialized = lambda: True
reader, writer = os.pipe()
os.close(reader)

def fail():
    with command.failures():
        raise ConfigError

def crash():
    with command.failures():
        raise KeyError

def show():
    with command.failures():
        screen().print("a line")

def in_script():
    connection = script._DisconnectAtExit("spmd")
    print("a buffered line")
    connection._on_exception(ConfigError, ConfigError(), None)
    connection._on_exit()

codes = []
for end in (lambda: control_sockets.end_process("lost"), fail, crash, show, in_script):
    if (child := os.fork()) == 0:
        os.dup2(writer, 1), os.dup2(writer, 2)
        try:
            end()
        finally:
            os._exit(99)  # A normal exit would wait for the lost process in JAX's exit handler.
    codes.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
print(*codes)
"""


@pytest.fixture
def blamed(monkeypatch, capsys):
    """Returns a function that lists the processes that process 0 has blamed."""
    monkeypatch.setenv(launchers.RANK, "0")
    monkeypatch.setenv(job_file.VARIABLE, job_file.ALL_HOSTS)

    def read():
        told = capsys.readouterr().err.replace(job_file.PREFIX, "").splitlines()
        return [process for line in told for process in json.loads(line)["blamed"]]

    return read


@pytest.mark.slow
def test_a_process_exits_at_once_although_nobody_reads_its_output():
    variables = {k: v for k, v in os.environ.items() if k != "PYTHONUNBUFFERED"}
    output = subprocess.check_output([sys.executable, "-c", ORPHAN], env=variables, text=True)
    assert output.split() == ["1", "2", "1", "1", "2"]


def test_idle_connections_have_keepalive():
    def is_kept(wire):
        idle = wire.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
        return wire.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) and idle <= 60

    address = f"127.0.0.1:{free_port()}"
    jobs = [launchers.Job(address, 2, process) for process in range(2)]
    with ThreadPoolExecutor() as pool:
        for wires in pool.map(control_sockets.rendezvous_again, jobs, [runs.HANGS] * 2):
            with next(iter(wires.values())) as wire:
                assert is_kept(wire)
    with socket.create_server(("127.0.0.1", 0)) as server:
        kind = type("Relay", (), {"upstream": server.getsockname()})
        with control_sockets._Relay._reach(kind()) as wire:
            assert is_kept(wire)


@pytest.mark.parametrize(
    ("own", "expected"), [("", [2]), ("connection closed", [2]), ("no memory on device 0", [])]
)
def test_a_process_is_blamed_for_an_error_that_the_first_does_not_share(
    own, expected, blamed, monkeypatch
):
    monkeypatch.setattr(control_sockets, "GRACE", 0)
    with control_wires(3) as peers:
        reasons = []
        watch = control_sockets.HeartbeatThread(peers[0], runs.HANGS, reasons.append, leads=True)
        watch.own_failure = own
        peers[2][0].send({"ended": "no memory on device 2"})
        wait_until(lambda: reasons)
        watch.stop()
    assert blamed() == expected


@pytest.mark.parametrize(
    ("part", "values", "message", "expected"),
    [
        ("error", [None, "no data", "no data"], "^process 1 on b: no data$", [1, 2]),
        ("error", ["no data", None, None], "^process 0 on a: no data$", []),
        ("error", ["no data"] * 3, "^no data$", []),
        ("given", [{"jax": 1}, {"jax": 1}, {"jax": 2}], "1 vs. 2; start process 2 on c with", [2]),
    ],
)
def test_an_error_names_its_host_unless_all_have_it(part, values, message, expected, blamed):
    everyone = [{"host": host, part: x} for host, x in zip("abc", values, strict=True)]
    with pytest.raises(ConfigError, match=message):
        job_processes.compare(everyone)
    assert blamed() == expected


def test_without_a_progress_bar_the_loss_is_printed_once_a_minute(monkeypatch, capsys):
    clock = types.SimpleNamespace(seconds=0)
    monkeypatch.setattr(metrics, "time", types.SimpleNamespace(monotonic=lambda: clock.seconds))
    with metrics.RunLog(None, 9, Console(force_terminal=False)) as log:
        for step in range(1, 8):
            clock.seconds += 25
            log.record(step, {"train/loss": step / 2})
    assert capsys.readouterr().out == "step 3  loss 1.5\nstep 6  loss 3\n"
