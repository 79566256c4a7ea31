"""Peers without JAX, in threads, against a real server."""

import asyncio
import dataclasses
import json
import os
import pathlib
import socket
import subprocess
import threading

import numpy as np
import pytest

from jaxdec.contrib.peers.protocol import certificates, invitation, messages, transfers
from jaxdec.contrib.peers.protocol.member import GenerationStart, Member
from jaxdec.contrib.peers.protocol.messages import Header
from jaxdec.contrib.peers.protocol.messenger import LeavingError
from jaxdec.contrib.peers.protocol.options import Options
from jaxdec.contrib.peers.protocol.peer import Peer
from jaxdec.contrib.peers.protocol.server import find
from jaxdec.contrib.peers.protocol.state_copy import Order
from jaxdec.errors import ConfigError, HostsError, PeerTimeoutError
from tests.support import runs
from tests.support.cluster import Process, until
from tests.support.toy_peer import PLAN, Toy

pytestmark = pytest.mark.slow


def batches(*toys):
    return [(x["node"], x["index"]) for toy in toys for x in toy.of("step")]


@pytest.mark.in_ci
def test_peers_share_the_data_and_end_with_one_model(hub):
    together = threading.Barrier(3, timeout=runs.HANGS)

    class InStep(Toy):
        """Enters each round with the others, who could otherwise finish during a short stall."""

        def journal(self, event, **fields):
            super().journal(event, **fields)
            if event == "round":
                together.wait()

    options = hub.options(min_peers=3)
    websocket = invitation.read(options.hub, "")
    websocket = dataclasses.replace(websocket, urls=("tls://127.0.0.1:1", websocket.urls[1]))
    toys = [
        InStep(options, 0.0),
        InStep(dataclasses.replace(options, listen="127.0.0.1:0"), 3.0),
        InStep(dataclasses.replace(options, hub=websocket.line()), 6.0),
    ]
    (step, (first,)), *others = [toy.finish() for toy in toys]
    assert step == 100
    assert all(np.array_equal(first, model) for _, (model,) in others)
    assert sorted(toy.peer.node for toy in toys) == [0, 1, 2]
    assert len(set(batches(*toys))) == len(batches(*toys)) >= 300 - 2 * 2 * 5
    assert toys[0].entries == toys[1].entries == toys[2].entries != []
    for toy in toys:
        steps = [x["step"] for x in toy.of("step")]
        assert steps == sorted(steps)
        assert toy.of("mixed")
        assert not toy.of("joined")  # They have started with equal states.

    late = Toy(hub.options())
    assert np.array_equal(late.finish()[1][0], first)
    assert late.entries == toys[0].entries
    assert not late.of("step")
    assert "has already ended" in late.notes[-1]
    shown = runs.call("status", options.hub).stdout
    assert "run default: step 100 of 100" in shown
    assert "finished" in shown


def test_peers_that_start_with_other_models_copy_the_first_ones(hub):
    toys = [Toy(hub.options(min_peers=2), initial=[x]) for x in (1.0, 2.0)]
    assert np.array_equal(*(toy.finish()[1] for toy in toys))
    assert sorted(len(toy.of("joined")) for toy in toys) == [0, 1]


def test_a_run_outlives_its_hub_and_all_its_peers(hub):
    plan = dataclasses.replace(PLAN, steps=10**6)
    first = Toy(hub.options(name="[red]a\x1b[2J"), 1.0, plan)
    until(lambda: len(first.of("saved")) > 1)
    second = Toy(hub.options(), 1.0, plan)
    until(lambda: second.of("mixed"))
    shown = runs.call("status", hub.options().hub).stdout
    assert "2 peers" in shown
    assert "[red]a?[2J" in shown

    hub.kill()
    until(
        lambda: all(any("lost the connection" in x for x in toy.notes) for toy in (first, second))
    )
    before = len(second.of("mixed"))
    hub.start()
    until(lambda: len(second.of("mixed")) > before + 2)
    assert len(first.of("revived")) == 1
    assert not second.of("revived")
    assert len(set(used := batches(first, second))) == len(used)

    for toy in (first, second):
        toy.leaves = True
        assert isinstance(toy.finish(), LeavingError)
    third = Toy(hub.options(), 1.0, plan)
    until(lambda: third.of("step"))
    third.leaves = True
    third.finish()
    saved = max(x["step"] for toy in (first, second) for x in toy.of("saved"))
    assert third.of("revived") == [{"checkpoint": saved}]
    assert third.of("step")[0] == {"node": 0, "index": saved // 5 * 5, "step": saved}


def test_a_peer_that_starts_during_a_restart_waits_for_the_hub(hub):
    hub.kill()
    toy = Toy(hub.options())
    toy.join(3)
    hub.start()
    assert toy.finish()[0] == PLAN.steps


def test_a_peer_that_sends_nan_is_ignored_and_named(hub):
    good = Toy(hub.options(min_peers=2), 1.0)
    bad = Toy(hub.options(min_peers=2, name="broken"), 1.0, poisons=True)
    until(lambda: any("model of broken" in x and "not finite" in x for x in good.notes))
    bad.leaves = True
    assert np.isfinite(good.finish()[1][0]).all()
    assert not good.of("mixed")
    bad.finish()


@pytest.mark.parametrize(("listen", "route"), [(None, "hub"), ("127.0.0.1:0", "direct")])
def test_a_large_message_arrives_intact(hub, listen, route):
    sent = np.random.default_rng(0).standard_normal(10**6)
    with Peer(hub.options(listen=listen)) as server, Peer(hub.options()) as client:
        specs = messages.write(path := server.new_file(), Header(7), [sent])

        def fetch(number, size):
            return client.call(Member.fetch, server.id, number, runs.HANGS, size, client_path)

        client_path = client.new_file()
        early = fetch(7, messages.size(specs))
        server.call(Member.offer, (False, 7), path, fragments=1)
        assert client.result(early) is None
        assert np.array_equal(messages.read(client_path, specs)[1][0], sent)
        until(lambda: server.result(server.call(Member.others))[0].route == route)
        assert client.result(fetch(6, 64)) == "it no longer has it"
        assert client.result(fetch(7, messages.size(specs) + 1)) == "it no longer has it"
        assert not os.path.exists(client_path)


def test_a_peer_that_joins_again_does_not_keep_a_joiner_waiting(hub):
    with Peer(hub.options()) as server, Peer(hub.options()) as client:
        client.result(client.call(Member.revive, GenerationStart(None, steps=9, step=0, block=0)))
        server.result(server.call(Member.report, phase="joining"))
        fetch = client.call(Member.copy_state, Order(server.id, 1, size=64), client.new_file())
        assert client.result(fetch) == "it no longer has it"


def test_of_two_checkpoints_of_one_step_the_later_is_the_newest(hub):
    """A peer that leaves saves again, perhaps with only an outer step since its last checkpoint."""
    with Peer(hub.options()) as peer:
        record = peer.result(
            peer.call(Member.revive, GenerationStart(None, steps=9, step=0, block=0))
        )
        peer.result(peer.call(Member.report, generation=record.generation))
        for number in range(12):
            specs = messages.write(path := peer.new_file(), Header(number), [np.zeros(1)])
            assert peer.result(peer.call(Member.upload, path, step=5, is_result=False))
            stored, size = peer.record.checkpoints[-1], messages.size(specs)
            assert peer.result(peer.call(Member.download, stored, size, path)) is None
            assert messages.read(path, specs)[0].round == number


def test_a_final_model_of_many_chunks_arrives_intact(hub):
    initial = np.random.default_rng(0).standard_normal(3 * 10**6)
    toy = Toy(hub.options(), plan=dataclasses.replace(PLAN, steps=1), initial=initial)
    assert np.array_equal(toy.finish()[1][0], toy.x)


@pytest.mark.release
def test_revoking_closes_the_hub_and_the_direct_path(hub):
    hub.invite("ada")
    identity = certificates.KeyAndCertificate()

    async def answer(server, peer, signer):
        host, port = invitation.split_address("", server.address)
        context = certificates.client_context(server.certificate)
        reader, writer = await asyncio.open_connection(host, port, ssl=context)
        signature = signer.sign(transfers._challenge(server.peer)).hex()
        writer.write(f"{peer} {signature}".encode().ljust(256))
        writer.write(messages.BytesRequest(False, 1, 0, 1).encode())
        try:
            return await reader.read(1)
        except ConnectionError:
            return b""
        finally:
            writer.transport.abort()

    async def check(documents):
        (server,) = await documents.leases()
        own = dataclasses.replace(server, peer="ada.00000000", certificate=identity.certificate)
        assert await answer(server, own.peer, identity) == b""
        await documents.renew(own)
        assert await answer(server, own.peer, identity) == messages.Reply.NOT_YET
        assert await answer(server, own.peer, certificates.KeyAndCertificate()) == b""
        assert runs.call("hub", f"--store={hub.folder}", "--revoke=ada").returncode == 0
        with pytest.raises(ConfigError, match="refuses the invitation of 'ada'"):
            await asyncio.wait_for(documents.connection.keep(), runs.HANGS)
        async with asyncio.timeout(runs.HANGS):  # Until the lease expires.
            while await answer(server, own.peer, identity):
                pass

    async def impersonate(documents):
        await documents.renew((await documents.leases())[0])

    with Peer(hub.options(listen="127.0.0.1:0")) as peer:
        with pytest.raises(HostsError, match=r"(?i)permissions violation.*leases"):
            hub.with_documents(impersonate, member="ada")
        hub.with_documents(check, member="ada")
        assert peer.result(peer.call(Member.others)) == []
    assert not hub.invitation_file("ada").exists()


@pytest.mark.in_ci
def test_a_hub_admits_only_its_members_and_is_recognized(hub):
    def connect(found, **changes):
        with Peer(Options(hub=dataclasses.replace(found, **changes).line())):
            pass

    found = invitation.read(hub.options().hub, "")
    with pytest.raises(PeerTimeoutError, match="certificate"):
        connect(found, certificate=certificates.KeyAndCertificate().certificate)
    with pytest.raises(ConfigError, match="refuses the invitation") as raised:
        connect(found, password="mistaken")
    assert "mistaken" not in str(raised.value)
    second = runs.call("hub", f"--store={hub.folder}", "--listen=127.0.0.1:0")
    assert (second.returncode, "is in use by process" in second.stderr) == (2, True)
    assert not any(path.stat().st_mode & 0o077 for path in (hub.folder, hub.invitation_file()))
    hub.revoke("default")
    with pytest.raises(ConfigError, match="refuses the invitation"):
        connect(found)


@pytest.mark.release
def test_another_protocol_is_refused(hub):
    hub.with_documents(lambda documents: documents.write("protocol", 99))
    with pytest.raises(ConfigError, match="uses protocol 99"), Peer(hub.options()):
        pass


@pytest.mark.in_ci
def test_a_store_of_format_1_opens(hub):
    """The sample holds a finished run of one `Toy`. Its key and passwords are left out."""
    hub.adopt("store_1")
    toy = Toy(hub.options())
    step, (model,) = toy.finish()
    assert (step, [entry.step for entry in toy.entries]) == (20, [10, 20])
    np.testing.assert_allclose(model, 1 - 0.99**20)


@pytest.mark.in_ci
def test_an_invitation_of_format_1_logs_in(hub):
    """The sample's hub was discarded. This one gets its password, but has its own key and port."""
    path = pathlib.Path(__file__).parent / "store_1" / "invitation"
    old, file = invitation.read(str(path), ""), hub.folder / "hub.json"
    assert (old.line(), old.urls) == (path.read_text().strip(), ("tls://127.0.0.1:14222",))
    hub.kill()
    settings = json.loads(file.read_text()) | {"members": {old.member: old.password}}
    file.write_text(json.dumps(settings))
    hub.start()
    moved = dataclasses.replace(old, urls=hub.urls(), certificate=settings["certificate"])
    assert Toy(Options(hub=moved.line())).finish()[0] == PLAN.steps


def test_a_nats_cluster_serves_as_the_hub(hub, tmp_path, monkeypatch):
    """Three servers with a certificate that the system trusts. Each peer connects to another."""
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(6)]
    addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in listeners]
    for each in listeners:
        each.close()
    key, certificate = str(tmp_path / "key.pem"), str(tmp_path / "certificate.pem")
    words = "req -x509 -newkey rsa:2048 -nodes -subj /CN=a -addext subjectAltName=IP:127.0.0.1"
    subprocess.run(["openssl", *words.split(), "-keyout", key, "-out", certificate], check=True)
    monkeypatch.setenv("SSL_CERT_FILE", certificate)
    servers, routes = [], [f"nats://{each}" for each in addresses[3:]]
    for i in range(3):
        config = {
            "server_name": f"server{i}",
            "listen": addresses[i],
            "tls": {"cert_file": certificate, "key_file": key},
            "authorization": {"user": "ada", "password": "secret"},
            "jetstream": {"store_dir": str(tmp_path / str(i))},
            "cluster": {"name": "hubs", "listen": addresses[3 + i], "routes": routes},
        }
        (path := tmp_path / f"{i}.conf").write_text(json.dumps(config, indent=1))
        servers.append(server := hub.stack.enter_context(Process([find(), "-c", path])))
        hub.stack.enter_context(server.log)
        hub.stack.callback(server.kill)
    until(lambda: all("metadata leader" in each.output() for each in servers), *servers)
    toys = [Toy(Options(hub=f"tls://ada:secret@{x}", min_peers=3)) for x in addresses[:3]]
    (step, (first,)), *others = [toy.finish() for toy in toys]
    assert step == PLAN.steps
    assert all(np.array_equal(first, model) for _, (model,) in others)
    assert len(set(batches(*toys))) == len(batches(*toys))
    assert all(toy.of("mixed") for toy in toys)


def test_the_end_of_a_run_frees_the_pieces_of_an_upload_that_was_cut_off(hub):
    async def add(session):
        for name in ("orphan", "orphan.0"):  # Of the protocols 1 and 2.
            await session.write(f"$O.jaxdec_models_default.C.{name}", b"0")

    async def count(documents):
        return len(
            (await documents.connection.run(lambda x: x.inspect(documents.files, ">"))).subjects
        )

    hub.with_documents(lambda documents: documents.connection.run(add))
    assert hub.with_documents(count) == 2
    Toy(hub.options(), plan=dataclasses.replace(PLAN, checkpoint_every=1000)).finish()
    assert hub.with_documents(count) == 1
