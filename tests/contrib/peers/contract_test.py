"""The hub in memory and a real server must answer alike, or the simulation proves nothing."""

import asyncio
import contextlib

import pytest

from jaxdec.contrib.peers.protocol import tasks
from jaxdec.contrib.peers.protocol.nats_session import NatsSession
from jaxdec.contrib.peers.protocol.session import HubFullError, HubStream
from tests.contrib.peers.simulation import clock
from tests.contrib.peers.simulation.memory_hub import Link, MemoryHub
from tests.support import runs

FILES = HubStream("files", ("jaxdec.files.>",), is_bulk=True)
NOTES = HubStream("notes", ("jaxdec.notes.>",))
BRIEF = HubStream("brief", ("jaxdec.brief.>",), lifetime=2.0)
LIMIT = 2**21


@pytest.fixture(params=["memory", pytest.param("nats", marks=pytest.mark.slow)])
def check(request, monkeypatch):
    """Runs `work(session, restart)`. Awaiting `restart()` restarts the hub, and gives a session."""
    if request.param == "memory":
        memory = MemoryHub(LIMIT)
        dialer, run = Link(memory), clock.run

        def reboot():
            memory.stop()
            memory.is_up = True
    else:
        monkeypatch.setattr("jaxdec.contrib.peers.protocol.hub.SERVER_LIMIT", LIMIT)
        hub = request.getfixturevalue("hub")
        dialer, run = hub.dialer(), tasks.run

        def reboot():
            hub.stack.close()
            hub.start()

    async def main(work):
        sessions = [await dialer.dial(is_bulk=False)]

        async def restart():
            reboot()
            await sessions[-1].wait_closed()
            sessions.append(await dialer.dial(is_bulk=False))
            return sessions[-1]

        try:
            for stream in (FILES, NOTES, BRIEF, NOTES):
                await sessions[0].create(stream)
            await asyncio.wait_for(work(sessions[0], restart), runs.HANGS)
        finally:
            for session in sessions:
                await session.close()

    return lambda work: run(main(work))


@pytest.mark.parametrize("stream", [FILES, NOTES], ids=lambda x: x.name)
def test_a_subject_holds_its_latest_message_and_changes_by_compare_and_swap(check, stream):
    a, b = (f"jaxdec.{stream.name}.{x}" for x in "ab")

    async def work(session, restart):
        assert await session.read(stream, a) is None
        assert [await session.write(a, b"1", after=0) for _ in range(2)] == [1, None]
        assert await session.write(b, b"") == 2
        assert [await session.write(a, b"2", after=x) for x in (2, 1, 1)] == [None, 3, None]
        assert [await session.read(stream, x) for x in (a, b)] == [(b"2", 3), (b"", 2)]
        assert [await session.read(stream, a, start) for start in (1, 4)] == [(b"2", 3), None]

    check(work)


def test_subjects_are_listed_and_purged_by_pattern(check):
    async def work(session, restart):
        for name in ("b.1", "a.1.x", "a.1", "a"):
            await session.write(f"jaxdec.files.{name}", bytes(10_000))
        found = await session.inspect(FILES, "jaxdec.files.*.1")
        assert found[:2] == (["jaxdec.files.a.1", "jaxdec.files.b.1"], 4)
        assert 40_000 <= found.size == (await session.usage())[0] <= 40_400
        await session.purge(FILES, "jaxdec.files.a.>")
        assert (await session.inspect(FILES, ">"))[0] == ["jaxdec.files.a", "jaxdec.files.b.1"]
        assert 20_000 <= (await session.usage())[0] <= 20_200
        assert await session.write("jaxdec.files.a.1", b"", after=0) == 5

    check(work)


def test_a_deleted_stream_reads_as_empty_and_takes_no_writes(check):
    async def work(session, restart):
        for stream in (FILES, NOTES):
            await session.write(subject := f"jaxdec.{stream.name}.a", b"1")
            for _ in range(2):
                await session.delete(stream)
            await session.purge(stream, subject)
            assert await session.inspect(stream, ">") == ((), 0, 0)
            with pytest.raises(ConnectionError):
                await session.write(subject, b"1")
        assert await session.read(NOTES, "jaxdec.notes.a") is None
        with pytest.raises(ConnectionError):
            await session.read(FILES, "jaxdec.files.a")

    check(work)


def test_messages_and_unique_names_expire(check):
    async def work(session, restart):
        writes = [session.write("jaxdec.brief.a", b"", unique=name) for name in "xxy"]
        assert await asyncio.gather(*writes) == [1, None, 2]
        while await session.read(BRIEF, "jaxdec.brief.a"):
            await asyncio.sleep(0.2)
        while not await session.write("jaxdec.brief.a", b"", unique="x"):
            await asyncio.sleep(0.2)

    check(work)


def test_a_restart_keeps_what_is_on_disk_and_ends_old_sessions(check):
    async def work(old, restart):
        for name in ("notes", "brief"):
            await old.write(f"jaxdec.{name}.a", b"1")
        new = await restart()
        with pytest.raises(ConnectionError):
            await old.read(NOTES, "jaxdec.notes.a")
        assert await new.read(NOTES, "jaxdec.notes.a") == (b"1", 1)
        assert await new.read(BRIEF, "jaxdec.brief.a") is None
        assert await new.write("jaxdec.notes.b", b"") == 2

    check(work)


def test_a_restart_interrupts_a_request_that_waits_for_its_answer(check):
    async def work(session, restart):
        heard = asyncio.Event()

        async def ignore(_):
            heard.set()

        await session.subscribe("jaxdec.ask", ignore)
        request = asyncio.create_task(session.request("jaxdec.ask", b"", 10 * runs.HANGS))
        await heard.wait()
        await restart()
        with pytest.raises(ConnectionError):
            await request

    check(work)


def test_a_call_stays_cancelled_although_the_client_library_ignores_that():
    async def flush():
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    async def work():
        call = asyncio.create_task(NatsSession(is_bulk=True)._call(flush()))
        await asyncio.sleep(0)
        await tasks.cancel_all([call])
        assert call.cancelled()

    tasks.run(work())


def test_a_full_hub_refuses_writes_until_a_stream_is_deleted(check):
    async def work(session, restart):
        async def fill():
            for i in range(LIMIT // 2**17 + 2):
                await session.write(f"jaxdec.files.{i}", bytes(2**17))

        with pytest.raises(HubFullError):
            await fill()
        await session.delete(FILES)
        assert await session.write("jaxdec.notes.0", bytes(2**17))

    check(work)


def test_requests_and_announcements_reach_a_subscriber(check):
    async def work(session, restart):
        heard = asyncio.Queue()

        async def answer(content):
            heard.put_nowait(content)
            return content.upper() or None

        assert await session.request("jaxdec.ask", b"a", runs.HANGS) is None
        await session.subscribe("jaxdec.ask", answer)
        assert await session.request("jaxdec.ask", b"b", runs.HANGS) == b"B"
        await session.announce("jaxdec.ask")
        assert [await heard.get(), await heard.get()] == [b"b", b""]
        with pytest.raises(ConnectionError):
            await session.request("jaxdec.ask", b"", 0.1)

    check(work)
