"""A real hub with a small budget, a full disk, a proxy, limits of its own, and the commands."""

import asyncio
import contextlib
import dataclasses
import json
import os
import signal
import socket
import sys
import threading

import numpy as np
import pytest

from jaxdec.contrib.peers.protocol import disk, invitation, server, tasks
from jaxdec.contrib.peers.protocol import hub as hubs
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.errors import ConfigError, HostsError
from tests.contrib.peers.conftest import RunningHub
from tests.support import runs
from tests.support.cluster import Process, has_namespaces, require, until
from tests.support.toy_peer import PLAN, Toy

pytestmark = pytest.mark.slow

ENDLESS = dataclasses.replace(PLAN, steps=10**6)


def test_runs_are_listed_and_deleted_within_a_budget_that_a_restart_keeps(hub):
    hub.kill()
    hub.start(budget=3 * 10**6)
    line, large = hub.options().hub, np.zeros(250_000)
    assert Toy(hub.options(run="first"), initial=large).finish()[0] == PLAN.steps
    refused = Toy(hub.options(run="second"), initial=large)
    assert isinstance(refused.finish(), ConfigError)
    assert not refused.of("step")
    words = runs.call("runs", line).stdout.split()
    assert " ".join(words[6:13]) == "first finished 100 of 100 0 2.0"
    assert "second" not in words
    mistaken = runs.call("runs", line, "--delete=frist")
    assert (mistaken.returncode, "did you mean first?" in mistaken.stderr) == (2, True)
    assert "2.0 MB" in runs.call("runs", line, "--delete=first").stdout
    again = Toy(hub.options(run="first"), 1.0, initial=large)
    assert again.finish()[1][0].min() > 0.9
    hub.kill()
    hub.start(budget=2**50)
    hub.kill()
    hub.start()
    assert hub.budget() == 2**50


def test_a_hub_whose_server_hangs_can_be_stopped(hub, monkeypatch):
    monkeypatch.setattr(server, "STOP_SECONDS", 0.5)
    hub.server.process.send_signal(signal.SIGSTOP)
    hub.stack.close()
    assert hub.server.process.returncode == -signal.SIGKILL


@pytest.mark.parametrize(
    ("address", "version", "warns"),
    [("example.org", (2, 9), True), ("localhost", (2, 9), False), ("example.org", (9, 0), False)],
)
def test_a_reachable_hub_warns_of_an_outdated_server(hub, monkeypatch, address, version, warns):
    hub.kill()
    monkeypatch.setattr(server, "version_of", lambda _: version)
    monkeypatch.setattr(server, "Server", lambda *_: contextlib.nullcontext())
    with hub.running(hubs.Addresses("127.0.0.1:0", address), warn=(said := []).append):
        assert ["nats-io/nats-server/releases" in text for text in said] == [True] * warns


def outlast_a_full_disk(folder):
    """Runs in a mount namespace of its own, in which `folder` is a small file system."""
    hub, other = RunningHub(f"{folder}/hub"), f"{folder}/other"
    with hub.stack:
        hub.start()
        toy = Toy(hub.options(), 1.0, ENDLESS, initial=np.zeros(50_000))
        until(lambda: toy.of("saved") and toy.peer.record.checkpoints)
        with contextlib.suppress(OSError), open(other, "wb", 0) as file:
            while True:
                file.write(bytes(2**14))
        until(lambda: disk.FULL in toy.notes)
        assert disk.FULL in runs.call("status", hub.options().hub).stderr
        os.remove(other)
        step = toy.of("step")[-1]["step"]
        until(lambda: any(x.step > step + 20 for x in toy.peer.record.checkpoints))
        toy.leaves = True
        toy.finish()
        assert all(x["checkpoint"] is None for x in toy.of("revived"))
        second = Toy(hub.options(), 1.0, ENDLESS, initial=np.zeros(50_000))
        until(lambda: second.of("revived"))
        second.leaves = True
        second.finish()
        assert second.of("revived") == [{"checkpoint": toy.of("saved")[-1]["step"]}]


@pytest.mark.hosts
def test_a_full_disk_is_named_and_the_run_goes_on_when_it_has_space(hub, tmp_path):
    require(has_namespaces(), "this needs root on Linux")
    (folder := tmp_path / "disk").mkdir()
    code = f"import {__name__} as test; test.outlast_a_full_disk({str(folder)!r})"
    script = 'mount -t tmpfs -o size=30m none "$0" && exec "$@"'
    process = Process(
        ["unshare", "--mount", "sh", "-c", script, folder, sys.executable, "-c", code]
    )
    with process, process.log:
        assert f"warning: the disk of {folder}/hub is full" in process.finish()


def test_a_small_max_payload_is_used_or_named(hub, monkeypatch):
    config = hubs._server_config
    monkeypatch.setattr(hubs, "_server_config", lambda *x: config(*x) | {"max_payload": 2**13})
    hub.kill()
    hub.start()
    toys = [Toy(hub.options(min_peers=2), initial=np.ones(10**4)) for _ in range(2)]
    assert np.array_equal(*(toy.finish()[1] for toy in toys))
    assert toys[0].of("mixed")
    with (
        Peer(hub.options(run="large")) as peer,
        pytest.raises(HostsError, match="max_payload=8192"),
    ):
        peer.result(peer.call(Member.shared_settings, {"model": "x" * 2**14}))


def test_a_server_that_forbids_a_subject_ends_the_peer_with_the_cause(hub, monkeypatch):
    allowed = hubs.documents.subjects_of
    monkeypatch.setattr(hubs.documents, "subjects_of", lambda x: [*{*allowed(x)} - {"$O.>"}])
    hub.kill()
    hub.start()
    outcome = Toy(hub.options()).finish()
    assert isinstance(outcome, HostsError)
    assert "jaxdec_models_default" in str(outcome)


@contextlib.contextmanager
def proxy(port):
    """Yields the URL of a proxy on loopback that connects everybody to `port`, and its log."""
    requests, listener, ends = [], socket.create_server(("127.0.0.1", 0)), threading.Event()

    async def copy(reader, writer):
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while content := await reader.read(2**16):
                writer.write(content)

    async def tunnel(reader, writer):
        requests.append((await reader.readuntil(b"\r\n\r\n")).split()[:2])
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await tasks.first_of(copy(reader, far_writer), copy(far_reader, writer))

    async def serve():
        async with await asyncio.start_server(tunnel, sock=listener):
            await asyncio.to_thread(ends.wait, runs.HANGS)

    (thread := threading.Thread(target=lambda: asyncio.run(serve()), daemon=True)).start()
    try:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}", requests
    finally:
        ends.set()
        thread.join(runs.HANGS)


def test_websockets_go_through_the_https_proxy(hub, monkeypatch):
    found = invitation.read(hub.options().hub, "")
    closed = dataclasses.replace(found, urls=("wss://127.0.0.1:1",))
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with proxy(json.loads((hub.folder / "hub.json").read_text())["websocket"][1]) as (url, seen):
        monkeypatch.setenv("HTTPS_PROXY", url)
        toy = Toy(dataclasses.replace(hub.options(), hub=closed.line()))
        assert toy.finish()[0] == PLAN.steps
        assert seen[0] == [b"CONNECT", b"127.0.0.1:1"]
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        assert "cannot connect" in runs.call("status", closed.line()).stderr
