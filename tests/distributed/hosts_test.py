"""Two processes connect, train, save and exit as one run, and report which of them failed."""

import contextlib
import itertools
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import jax
import numpy as np
import pytest

from configs import quickstart
from jaxdec.config.settings import resolve
from jaxdec.config.validate import validate
from jaxdec.distributed import control_sockets, handshake, heartbeat
from jaxdec.distributed.control_sockets import HeartbeatThread, rendezvous
from jaxdec.distributed.launchers import Job, find
from jaxdec.errors import ConfigError, HostsError, TrainingInterruptedError
from jaxdec.loop.reporting.metrics import RunLog
from jaxdec.planning.runtime.profile import load
from jaxdec.run.build import build
from jaxdec.trainer.trainer import train_and_evaluate
from jaxdec.workdir import stored
from tests.support import runs
from tests.support.launcher_variables import OPEN_MPI, SLURM
from tests.support.loopback_hosts import FIELDS, HostPair, control_wires, free_port, rendezvous_of
from tests.support.waiting import Clock, wait_until


def _inject_clock(monkeypatch):
    """Replaces the time of the control sockets. Connect them first, or their retries advance it."""
    monkeypatch.setattr(control_sockets, "time", made := Clock())
    monkeypatch.setattr(heartbeat, "time", made)
    return made


def _config(**fields):
    config = quickstart.get_config()
    config.update_from_flattened_dict(FIELDS | fields)
    return config


def _params(folder):
    saved = stored.latest(folder)
    assert saved.step == FIELDS["steps"]
    saved.verify()
    here = jax.device_put(0, jax.devices()[0]).sharding
    like = build(_config()).program.initial_state()
    like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=here), like)
    return jax.tree.leaves(saved.restore(like, range(saved.nodes)))


def _assert_same_end(folder, other):
    ours, theirs = runs.records(folder), runs.records(other)
    assert [sorted(record) for record in ours] == [sorted(record) for record in theirs]
    for left, right in zip(ours, theirs, strict=True):
        for key, value in left.items():
            np.testing.assert_allclose(value, right[key], rtol=1e-6, atol=1e-6, err_msg=key)
    for left, right in zip(_params(folder), _params(other), strict=True):
        np.testing.assert_allclose(left, right, rtol=1e-6, atol=1e-6)


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    """The run, uninterrupted, in one process with eight devices."""
    folder = tmp_path_factory.mktemp("alone")
    train_and_evaluate(_config(), folder)
    return folder


@pytest.fixture(scope="module")
def killed(tmp_path_factory):
    """Kills the first of two processes, and returns how the second one exits."""
    pair = HostPair(tmp_path_factory.mktemp("together") / "run")
    pair.wait_for_records()
    pair.processes[0].kill()
    _, (code, error) = pair.end()
    return pair, code, error


@pytest.fixture(scope="module")
def together(killed):
    """Resumes the killed run to its end, and returns its workdir."""
    with runs.drawing():
        pair = HostPair(killed[0].folder)
    assert pair.end() == [(0, ""), (0, "")]
    return pair.folder


@pytest.mark.hosts
def test_a_death_brings_the_others_down_and_is_named(killed):
    pair, code, error = killed
    victim = f"process 0 (pid {pair.processes[0].pid} on host0, step "
    assert error.startswith(f"error: {victim}")
    assert error.endswith(") died; run the same command to resume from the latest checkpoint\n")
    assert error.count("\n") == code == 1


@pytest.mark.hosts
def test_two_processes_are_the_same_run_as_one(alone, together):
    _assert_same_end(together, alone)
    ours, theirs = runs.summary(together), runs.summary(alone)
    assert (ours.pop("processes"), theirs.pop("processes")) == (2, 1)
    assert ours.keys() == theirs.keys()
    assert ours["eval/loss"] == pytest.approx(theirs["eval/loss"], rel=1e-6)
    for name in ("loss", "consensus_distance", "topology"):
        assert (together / "plots" / f"{name}.png").exists()
    assert len(list(together.glob("events.out.tfevents.*"))) == 2  # it was started twice
    assert not list(together.rglob("*.partial"))


@pytest.mark.weekly(reason="workdir/workdir_test.py does this on one process")
@pytest.mark.release
@pytest.mark.hosts
def test_two_processes_fall_back_from_a_damaged_checkpoint(alone, together, tmp_path):
    folder = shutil.copytree(together, tmp_path / "run")
    (folder / "summary.json").unlink()
    # Only process 1 verifies these files.
    runs.damage(folder / f"checkpoints/{FIELDS['steps']}/state/ocdbt.process_1")
    assert HostPair(folder).end() == [(0, ""), (0, "")]
    assert (folder / f"damaged/{FIELDS['steps']}").is_dir()
    _assert_same_end(folder, alone)


@pytest.mark.weekly(reason="script_test.py resumes a job on more and on fewer hosts")
@pytest.mark.hosts
@pytest.mark.usefixtures("single_steps")
def test_a_run_goes_from_one_process_to_two_and_back(alone, tmp_path, monkeypatch):
    """Each segment ends with SIGTERM. If one of two processes receives it, both save and exit."""
    count = itertools.count(1)
    advance = RunLog.advance

    def advance_or_terminate(log, steps):
        if next(count) == 8:
            os.kill(os.getpid(), signal.SIGTERM)
        advance(log, steps)

    monkeypatch.setattr(RunLog, "advance", advance_or_terminate)
    with pytest.raises(TrainingInterruptedError):
        train_and_evaluate(_config(), tmp_path)
    monkeypatch.undo()
    assert stored.latest(tmp_path).step == 8

    pair = HostPair(tmp_path)
    pair.wait_for_records(2)  # of steps 5 and 10
    pair.processes[1].send_signal(signal.SIGTERM)
    (first, first_error), (second, second_error) = pair.end()
    assert (first, second) == (75, 75), (first_error, second_error)
    assert first_error == second_error
    step = stored.latest(tmp_path).step
    assert 8 < step < FIELDS["steps"]
    assert f"SIGTERM at step {step}; the state is saved" in first_error

    train_and_evaluate(_config(), tmp_path)
    _assert_same_end(tmp_path, alone)


@pytest.mark.hosts
def test_a_stopped_process_brings_the_others_down(tmp_path):
    pair = HostPair(tmp_path / "run", steps=100_000, watchdog_seconds=4.0)
    pair.wait_for_records()
    victim = pair.processes[1]
    victim.send_signal(signal.SIGSTOP)
    code = pair.processes[0].wait(timeout=runs.HANGS)
    victim.kill()
    (_, error), _ = pair.end()
    assert code == 1
    assert error.count("\n") == 1, error
    assert f"process 1 (pid {victim.pid} on host1, step " in error
    assert "sent no heartbeat for 4 s: it hangs, or its host is unreachable" in error


@pytest.mark.hosts
def test_a_process_that_raises_gives_the_others_its_reason(tmp_path):
    (tmp_path / "metrics.partial").mkdir()  # process 0 cannot write its log; process 1 has none
    (first, own), (second, theirs) = HostPair(tmp_path).end()
    assert (first, second) == (1, 1)
    assert "metrics.partial" in own
    assert "error: process 0 (pid" in theirs
    assert "failed: [Errno 21] Is a directory" in theirs
    assert (own.count("\n"), theirs.count("\n")) == (1, 1)


FAILS_LATER = """
import sys, time
from jaxdec.distributed import control_sockets, hosts
from jaxdec.errors import ConfigError
from jaxdec.tools import command

process, control_sockets.GRACE = int(sys.argv[2]), 60
with command.failures(), hosts.connect(hosts.Job(sys.argv[1], 2, process), 60, 60):
    while process == 1 and not hosts._watch.is_ending:
        time.sleep(0.01)
    raise ConfigError("config.seed differs")
"""


@pytest.mark.slow
def test_a_process_prefers_its_own_error(tmp_path):
    """A peer has reported the same error before."""
    (tmp_path / "fails.py").write_text(FAILS_LATER)
    address = f"127.0.0.1:{free_port()}"
    processes = [
        subprocess.Popen(
            [sys.executable, tmp_path / "fails.py", address, str(i)],
            stderr=subprocess.PIPE,
            text=True,
        )
        for i in range(2)
    ]
    ends = [process.communicate(timeout=runs.HANGS)[1] for process in processes]
    assert ends == ["error: config.seed differs\n"] * 2
    assert [process.returncode for process in processes] == [2, 2]


@pytest.mark.weekly(reason="planning/runtime_test.py calibrates processes too")
@pytest.mark.hosts
def test_links_between_processes_are_calibrated(tmp_path):
    ends = HostPair(tmp_path / "profile.json", "calibrate", "out").end()
    assert [code for code, _ in ends] == [0, 0], ends
    profile = load(tmp_path / "profile.json")
    assert (profile.engine, profile.devices, profile.calibration.nodes) == ("serial", 4, (2, 8))
    assert min(profile.between.bandwidth, profile.inside.bandwidth) > 1e6


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_coordinator_on_loopback_listens_only_there(host, monkeypatch):
    create = socket.create_server

    def checked(address, **options):
        assert address[0] == "127.0.0.1"
        return create(address, **options)

    monkeypatch.setattr(socket, "create_server", checked)
    assert rendezvous(f"{host}:{free_port()}", 1, 0, runs.HANGS)[0] == []


@pytest.mark.parametrize(
    ("intruder", "message"),
    [
        ((2, 1, 60, "theirs"), "belongs to another job"),
        ((3, 1, 60, "ours"), "was started with --processes=3, but process 0 has --processes=2"),
    ],
)
def test_a_process_of_another_job_neither_joins_nor_stops_the_run(intruder, message):
    address = f"127.0.0.1:{free_port()}"
    with ThreadPoolExecutor() as pool:
        first = pool.submit(rendezvous, address, 2, 0, 60, "ours")
        with pytest.raises(HostsError, match=message):
            rendezvous(address, *intruder)
        (coordinator,), _ = rendezvous(address, 2, 1, 60, "ours")
        (peer,), _ = first.result()
    with coordinator.wire, peer.wire:
        assert peer.wire.getpeername()[1] == coordinator.wire.getsockname()[1]


def _rendezvous_as(*indices):
    """Starts these processes of a job of three. The time is up once all of them have arrived."""

    def accept(*arguments, accept=handshake.accept):
        with contextlib.closing(accept(*arguments)) as arrivals:
            yield from itertools.islice(arrivals, len(indices) - 1)

    address = f"127.0.0.1:{free_port()}"
    with mock.patch.object(handshake, "accept", accept):
        return rendezvous_of(*[(address, 3, i, runs.HANGS) for i in indices])


def test_a_duplicate_index_is_named_by_all():
    outcomes = _rendezvous_as(0, 1, 1)
    assert all("--process=1 is used twice" in outcome for outcome in outcomes)


def test_a_process_that_does_not_come_is_named():
    outcomes = _rendezvous_as(0, 2)
    assert all("process 1 of 3 did not connect" in outcome for outcome in outcomes)


def test_stray_connections_neither_join_nor_delay_the_run():
    port = free_port()
    unsigned = b'{"processes": 2, "process": 1, "name": "x"}\n'
    greetings = [b"GET / HTTP/1.1\n", b"[]\n", b"\xff\n", b"[" * 3000 + b"\n", b"x" * 9000]
    greetings += [unsigned, b'{"lost": "stop"}\n', b'{"proof": "\\ud800"}\n', b"{", b"", b"", b""]
    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as strays:
        first = pool.submit(rendezvous, f"127.0.0.1:{port}", 2, 0, 60)
        for greeting in greetings:
            strays.enter_context(_connected(port)).sendall(greeting)
        (coordinator,), _ = rendezvous(f"127.0.0.1:{port}", 2, 1, 60)
        (peer,), _ = first.result()
    with coordinator.wire, peer.wire:
        assert peer.name.startswith(f"process 1 (pid {os.getpid()}")


def _connected(port):
    for _ in range(20 * runs.HANGS):
        try:
            return socket.create_connection(("127.0.0.1", port))
        except OSError:
            time.sleep(0.05)
    raise AssertionError("nobody listens")


@pytest.mark.parametrize(
    ("coordinator", "process", "message"),
    [
        ("127.0.0.1", 0, "must be HOST:PORT"),
        ("127.0.0.1:port", 1, "must be HOST:PORT"),
        ("127.0.0.1:{port}", 1, "cannot connect to --coordinator=127.0.0.1:"),
        ("no.such.host.invalid:9999", 1, "cannot connect to --coordinator=no.such.host"),
    ],
)
def test_a_wrong_coordinator_is_named_in_time(coordinator, process, message, monkeypatch):
    if ".invalid" in coordinator:
        monkeypatch.setattr(socket, "getaddrinfo", mock.Mock(side_effect=socket.gaierror))
    clock = _inject_clock(monkeypatch)
    start = clock.now
    with pytest.raises(HostsError, match=message):
        rendezvous(coordinator.format(port=free_port()), 2, process, 1)
    assert clock.now - start < 1.1


def test_a_port_in_use_is_named(monkeypatch):
    monkeypatch.setattr(control_sockets, "ANSWER", 0.5)
    with socket.create_server(("", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with pytest.raises(HostsError, match=r"cannot listen at .*in use.*use another port"):
            rendezvous(address, 2, 0, 5)
        with pytest.raises(HostsError, match=r"cannot listen at --service_port=.*in use"):
            rendezvous(f"127.0.0.1:{free_port()}", 2, 0, 5, service_port=other.getsockname()[1])
        with pytest.raises(HostsError, match="is another program"):
            rendezvous(address, 2, 1, 0.5)


def test_all_are_told_of_a_death_that_one_sees():
    """Process 2 is connected to process 0 only."""
    with control_wires(3) as peers:
        reasons = {0: [], 2: []}
        watches = [HeartbeatThread(peers[i], 30, reasons[i].append) for i in (0, 2)]
        peers[1][0].send({"step": 7})
        wait_until(lambda: peers[0][0].step == 7)
        peers[1][0].wire.close()
        wait_until(lambda: all(reasons.values()))
        for watch in watches:
            watch.stop()
        assert reasons[0] == reasons[2]
        assert "process 1 (pid" in reasons[0][0]
        assert reasons[0][0].endswith("step 7) died")


def test_a_death_that_causes_an_error_is_named_even_if_the_watch_is_late():
    with control_wires(2) as peers:
        reasons = []
        watch = HeartbeatThread(peers[0], runs.HANGS, reasons.append)
        watch._stopped.set()
        watch._thread.join()
        peers[1][0].send({"step": 7})
        peers[1][0].wire.shutdown(socket.SHUT_WR)
        closed = select.poll()
        closed.register(peers[0][0].wire, select.POLLRDHUP)
        assert closed.poll(1000 * runs.HANGS)
        watch.stop("connection reset by peer")
    assert [reason.split(", ")[-1] for reason in reasons] == ["step 7) died"]


def _pass(clock, seconds, beating):
    """Advances the clock in quarters of a second, and waits for the heartbeats of `beating`."""
    for step in [0] + [0.25] * round(4 * seconds):
        clock.sleep(step)
        wait_until(lambda: all(peer.heard == clock.now for peer in beating))


def test_silence_is_noticed_on_both_sides(monkeypatch):
    with control_wires(3) as peers:
        clock = _inject_clock(monkeypatch)
        reasons = {0: [], 1: []}
        watches = [HeartbeatThread(peers[i], 1, reasons[i].append) for i in (0, 1)]
        _pass(clock, 1, beating=[peers[0][0], peers[1][0]])
        assert reasons == {0: [], 1: []}
        clock.sleep(0.25)
        wait_until(lambda: all(reasons.values()))
        for watch in watches:
            watch.stop()
        assert "process 2" in reasons[0][0]
        assert reasons[1][0] == reasons[0][0]


def test_heartbeats_prevent_a_timeout(monkeypatch):
    with control_wires(2) as peers:
        clock = _inject_clock(monkeypatch)
        reasons = []
        watches = [HeartbeatThread(each, 1, reasons.append) for each in peers]
        _pass(clock, 3, beating=[peers[0][0], peers[1][0]])
        assert reasons == []
        for watch in watches:
            watch.stop()


@pytest.mark.parametrize(("failure", "expected"), [(None, []), ("no space", ["failed: no space"])])
def test_a_clean_exit_is_ignored_and_a_failure_is_reported(failure, expected, monkeypatch):
    with control_wires(2) as peers:
        clock = _inject_clock(monkeypatch)
        reasons = []
        first, second = (
            HeartbeatThread(peers[0], 1, reasons.append),
            HeartbeatThread(peers[1], 1, print),
        )
        _pass(clock, 0, beating=[peers[0][0], peers[1][0]])
        second.stop(failure)
        wait_until(lambda: not first._peers and first.is_ending == bool(failure))
        clock.sleep(control_sockets.GRACE + 1)
        read = clock.readings
        wait_until(lambda: reasons or clock.readings > read + 6)  # The watch has looked again.
        first.stop()
        assert [reason.split(") ")[-1] for reason in reasons] == expected


ADDRESS = {"JAX_COORDINATOR_ADDRESS": "pod-0:9999"}
INDEX = {"KUBERNETES_SERVICE_HOST": "10.0.0.1", "JOB_COMPLETION_INDEX": "3"}


@pytest.mark.parametrize(
    ("given", "environment", "job"),
    [
        (Job(), {}, None),
        (Job(), ADDRESS, None),
        (Job("a:1", 1, 0), {}, None),
        (Job("a:1", 2, 1), {}, Job("a:1", 2, 1)),
        (Job(), SLURM, Job("gpu-007:61444", 4, 2)),
        (Job(), SLURM | {"SLURM_STEP_NODELIST": "big,gpu[1-2]"}, Job("big:61444", 4, 2)),
        (Job(), SLURM | {"SLURM_STEP_NUM_TASKS": "1"}, None),
        (Job(), SLURM | ADDRESS, Job("pod-0:9999", 4, 2)),
        (Job("a:1"), SLURM | ADDRESS, Job("a:1", 4, 2)),
        (Job("a:1"), OPEN_MPI, Job("a:1", 2, 1)),
        (Job(), OPEN_MPI | ADDRESS, Job("pod-0:9999", 2, 1)),
        (Job(), {"OMPI_COMM_WORLD_SIZE": "1", "OMPI_COMM_WORLD_RANK": "0"}, None),
        (Job(processes=4), INDEX | ADDRESS, Job("pod-0:9999", 4, 3)),
        (Job(), INDEX, None),
        (Job(), INDEX | ADDRESS | {"JAXDEC_PROCESSES": "4"}, Job("pod-0:9999", 4, 3)),
        (Job(), SLURM | {"JAXDEC_PROCESSES": "1"}, None),
        (Job(), SLURM | {"SLURM_STEP_ID": "1"}, Job("gpu-007:61701", 4, 2)),
        (Job(), OPEN_MPI | {"OMPI_COMM_WORLD_LOCAL_SIZE": "2"}, Job("127.0.0.1:61440", 2, 1)),
        (Job(), SLURM | {"SLURM_STEP_NUM_NODES": "1"}, Job("127.0.0.1:61444", 4, 2)),
        (Job(), SLURM | ADDRESS | {"SLURM_STEP_NUM_NODES": "1"}, Job("127.0.0.1:9999", 4, 2)),
        (Job(None, 8, 5), SLURM | ADDRESS | {"SLURM_STEP_NUM_NODES": "1"}, Job("pod-0:9999", 8, 5)),
    ],
)
def test_flags_and_clusters_make_a_job(given, environment, job):
    assert find(given, environment) == job


@pytest.mark.parametrize(
    ("given", "environment", "message"),
    [
        (Job(processes=2), {}, "--coordinator=HOST:PORT, --process=I missing"),
        (Job(process=0), {}, "--coordinator=HOST:PORT, --processes=N missing"),
        (Job("a:1"), {}, "--processes=N, --process=I missing"),
        (Job("a:1", 2, 2), {}, r"--process=2 must be in \[0, --processes\) = \[0, 2\)"),
        (Job("a:1", 0, 0), {}, r"--process=0 must be in"),
        (Job(), OPEN_MPI, "--coordinator=HOST:PORT missing"),
        (Job(processes=4), INDEX, "--coordinator=HOST:PORT missing"),
    ],
)
def test_an_incomplete_job_is_rejected(given, environment, message):
    with pytest.raises(HostsError, match=message):
        find(given, environment)


def test_a_command_that_meets_nobody_exits_for_a_retry_with_one_line(tmp_path):
    run = ["--config=configs/quickstart.py", f"--workdir={tmp_path}/run"]
    job = [f"--coordinator=127.0.0.1:{free_port()}", "--processes=2", "--process=1"]
    done = runs.call("train", *run, *job, "--connect_timeout=1")
    assert done.returncode == 75
    assert "error: cannot connect to --coordinator=127.0.0.1" in done.stderr
    assert done.stderr.count("\n") == 1
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("fields", "devices", "message"),
    [
        ({"lift": "simulate"}, [4, 4], "lift='simulate' needs a single process, .* has 2"),
        ({"mesh.data": 2}, [4, 4], "config.nodes=8 with 2 devices per node.*set config.nodes=4"),
        ({"nodes": 4}, [4, 4], "config.nodes=4 with 1 .* 2 processes with 4 .*nodes=8"),
        ({"nodes": 16}, [3, 3], "config.nodes=16 .*set config.nodes=6 or a multiple"),
        (
            {"nodes": 3, "batch_size": 12},
            [1, 1],
            "config.nodes=2 or a multiple for a new run, or config.elastic=True",
        ),
        ({"nodes": 4, "mesh.data": 2}, [1] * 4, "does not match .*; set config.mesh.data=1$"),
        ({}, [6, 2], "the 2 processes have 6, 2 devices; give each the same"),
    ],
)
def test_nodes_that_do_not_spread_over_processes_are_refused(fields, devices, message, monkeypatch):
    class Device:
        platform = "cpu"

        def __init__(self, process_index):
            self.process_index = process_index

    found = [Device(i) for i, count in enumerate(devices) for _ in range(count)]
    monkeypatch.setattr("jaxdec.distributed.hosts._hostnames", ["one"] * len(devices))
    monkeypatch.setattr(jax, "process_count", lambda: len(devices))
    monkeypatch.setattr(jax, "devices", lambda: found)
    monkeypatch.setattr(jax, "device_count", lambda: len(found))
    with pytest.raises(ConfigError, match=message):
        validate(_config(**fields))
    assert resolve(_config(nodes=16)).lift == "mesh"
