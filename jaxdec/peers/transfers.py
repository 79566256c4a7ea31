"""Fetches a message from another peer, over a direct TLS connection or through the hub."""

import asyncio
import contextlib
import functools
import os
import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar

import nats.errors
from nats.aio.client import Client
from nats.aio.msg import Msg

from jaxdec.errors import ConfigError
from jaxdec.peers import certificates, invitation, messages, records
from jaxdec.peers.board import Board
from jaxdec.peers.connection import RETRY_SECONDS, Connection, all_of, cancel_all, first_of, spawn
from jaxdec.peers.messages import Reply, Request
from jaxdec.peers.records import Lease, MessageError
from jaxdec.peers.shelf import STALL_SECONDS, Key, Shelf

T = TypeVar("T")

# The TCP connections that share a transfer. With long round trips, one connection fills neither a
# fast link, because its buffers are limited, nor a link that loses packets.
LANES = 4
PIECE = 2**18  # The most bytes in one message through the hub. NATS allows 1 MiB by default.
MIN_PIECE, MIN_PIECES = 2**14, 32  # A small model has smaller pieces, to show its progress.
MAX_IN_FLIGHT = 64  # Pieces.
LANE_BYTES = 2**15  # The least in flight per lane. Many connections would jam a very slow link.
STATE_PART = 2**22  # The least per lane of a state, so that its sender's exchanges stay in time.
FIRST_BYTES = 2**17  # In flight when a transfer begins.
QUEUE_SECONDS = 1.5  # The pieces in flight are what the link moves in this time.
CHECK_SECONDS = 2.0  # Both ends of a transfer check this often that the other has a lease.
CONNECT_SECONDS = 5.0
DETOUR_SECONDS = 300.0  # A peer that could not be reached directly is tried again after this long.
_GREETING_BYTES = 256
_BROKEN = (OSError, EOFError, ValueError)  # OSError includes timeouts and TLS errors.


class FetchError(Exception):
    """A fetch has failed. The message says what is wrong with the other peer."""


def piece_size(size: int) -> int:
    """Returns the bytes in each piece of a message that passes through the hub."""
    return min(max(size // MIN_PIECES, MIN_PIECE), PIECE)


async def pipelined(
    move: Callable[[int, T], Coroutine[Any, Any, float]],
    pieces: Sequence[T],
    size: int,
    max_lanes: int = LANES,
) -> None:
    """Moves as many pieces of `size` bytes at once as the link bears, each on the idlest lane.

    `move(lane, piece)` returns the seconds that it took.
    """
    waiting, lanes = list(pieces)[::-1], dict[asyncio.Task[None], int]()
    window = max(FIRST_BYTES / size, 1)

    async def measured(lane: int, piece: T, queued: int) -> None:
        nonlocal window
        per_second = queued / max(await move(lane, piece), 1e-6)
        window = min(window + 2, max(per_second * QUEUE_SECONDS, 2), MAX_IN_FLIGHT)

    try:
        while waiting or lanes:
            while waiting and len(lanes) < window:
                used = range(min(max(int(window * size / LANE_BYTES), 1), max_lanes))
                lane = min(used, key=list(lanes.values()).count)
                lanes[asyncio.create_task(measured(lane, waiting.pop(), len(lanes) + 1))] = lane
            done, _ = await asyncio.wait(lanes, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
                del lanes[task]
    finally:
        await cancel_all(lanes)


class _Download:
    """The progress of one fetch, which writes to the open file `descriptor`.

    Attributes:
      missing: For the end of each lane's part, the first byte that has not arrived directly.
    """

    def __init__(self, key: Key, size: int, descriptor: int, patience: float):
        self.key, self.size, self._descriptor = key, size, descriptor
        self.received, self._start_by = 0, time.monotonic() + patience
        self.heard = self._began = time.monotonic()
        part = max(-(-size // LANES), STATE_PART if key[0] else MIN_PIECE)
        self.missing = {min(start + part, size): start for start in range(0, size, part)}

    def is_ready(self, reply: bytes) -> bool:
        """Returns whether data follows `reply`, or False if the request should be repeated."""
        self.heard = time.monotonic()
        if reply == Reply.BUSY:
            raise FetchError("it is still sending earlier rounds over a slow link")
        if reply not in (Reply.DATA, Reply.NOT_YET):
            raise FetchError("it no longer has it")
        if reply == Reply.NOT_YET and self.heard > self._start_by:
            raise FetchError("it did not reach this round in time")
        if not self.received:
            self._began = self.heard
        return reply == Reply.DATA

    def ends_within(self, seconds: float) -> bool:
        """Predicts whether the rest arrives in time, from the rate since the first bytes."""
        elapsed = time.monotonic() - self._began
        return (self.size - self.received) * elapsed < self.received * seconds

    def write(self, offset: int, content: bytes | memoryview) -> None:
        try:
            if os.pwrite(self._descriptor, content, offset) < len(content):
                raise OSError("the disk is full")
        except OSError as error:
            raise FetchError(f"it sent what cannot be stored in TMPDIR ({error})") from None
        self.received, self.heard = self.received + len(content), time.monotonic()


class Transfers:
    """Serves a peer's shelf, and fetches from the shelves of others.

    Attributes:
      sending: The connections to the hub over which this peer sends models.
      fetching: Those for its fetches, whose requests would otherwise queue on a slow uplink.
      running: The progress of each running fetch, by its path.
      received: The number of bytes fetched.
      route: How the latest fetch went: "direct" or "hub".
    """

    def __init__(
        self,
        found: invitation.Invitation,
        board: Board,
        shelf: Shelf,
        peer: str,
        note: Callable[[str], None],
    ):
        self._board, self._shelf, self._peer, self._note = board, shelf, peer, note
        self.identity = certificates.Identity()
        self.sending = [
            Connection(found, functools.partial(self._subscribe, lane), ping_seconds=8)
            for lane in range(LANES)
        ]
        self.fetching = [Connection(found, ping_seconds=8) for _ in range(LANES)]
        self._known: dict[str, Lease] = {}
        self._detours: dict[str, float] = {}
        self.running: dict[str, _Download] = {}
        self.received = 0
        self.route: str | None = None

    async def listen(self, host: str, port: int, folder: str) -> int:
        """Accepts direct connections, and returns the port. `folder` is a private folder."""
        context = self.identity.server_context(folder)
        try:
            self._server = await asyncio.start_server(self._serve, host, port, ssl=context)
        except OSError as error:
            given = invitation.join_address(host, port)
            raise ConfigError(f"JAXDEC_LISTEN={given}: {error.strerror}; choose another") from None
        return self._server.sockets[0].getsockname()[1]

    async def fetch(self, peer: str, key: Key, size: int, path: str, patience: float) -> None:
        """Copies a message of `size` bytes to a new file.

        `patience` is the number of seconds to wait for the other peer to offer the message.

        Raises:
          FetchError: The peer has left, does not offer the message, or has stopped sending.
        """
        # A peer's address and certificate never change, and `_watch` notices if it has left.
        while (lease := self._known.get(peer) or await self._board.lease(peer)) is None:
            if self._board.is_settled:
                raise FetchError("it has left")
            await asyncio.sleep(RETRY_SECONDS)
        self._known[peer] = lease
        with open(path, "wb") as file:
            download = self.running[path] = _Download(key, size, file.fileno(), patience)
            try:
                await first_of(self._download(lease, download), self._watch(peer, download))
            except BaseException:
                os.remove(path)
                raise
            finally:
                self.received += self.running.pop(path).received

    async def _watch(self, peer: str, download: _Download) -> None:
        while time.monotonic() < download.heard + STALL_SECONDS:
            await asyncio.sleep(CHECK_SECONDS)
            if await self._board.lease(peer) is None and self._board.is_settled:
                raise FetchError("it has left")
        raise FetchError("it has stopped answering")

    async def _download(self, lease: Lease, download: _Download) -> None:
        if lease.address is not None and time.monotonic() >= self._detours.get(lease.peer, 0):
            try:
                await self._directly(lease, download)
                self.route = "direct"
                return
            except _BROKEN as error:
                if not download.received and lease.peer not in self._detours:
                    reason = str(error) or "no answer"
                    self._note(f"cannot reach {lease.name} directly ({reason}); using the hub")
                self._detours[lease.peer] = time.monotonic() + DETOUR_SECONDS * (
                    not download.received
                )
        await self._through_hub(lease.peer, download)
        self.route = "hub"

    async def _through_hub(self, peer: str, download: _Download) -> None:
        async def get(lane: int, request: Request) -> float:
            async def ask(client: Client) -> Msg:
                # A lane may be reconnecting, and peers of earlier versions have only the first.
                for subject in (_subject(peer, lane), _subject(peer, 0)):
                    with contextlib.suppress(nats.errors.NoRespondersError):
                        return await client.request(subject, request.encode(), STALL_SECONDS)
                raise ConnectionError if download.received else FetchError("it is not connected")

            started, connection = time.monotonic(), self.fetching[lane]
            while not download.is_ready((reply := (await connection.run(ask)).data)[:1]):
                started = time.monotonic()
            if len(reply) != 1 + request.length:
                raise FetchError("it sent a piece of the wrong size")
            download.write(request.offset, memoryview(reply)[1:])
            return time.monotonic() - started

        piece = piece_size(download.size)
        requests = [
            Request(*download.key, offset, min(piece, end - offset))
            for end, start in download.missing.items()
            for offset in range(start, end, piece)
        ]
        await pipelined(get, requests, piece, len(download.missing))

    async def _subscribe(self, lane: int, client: Client) -> None:
        async def answer(message: Msg) -> None:
            with contextlib.suppress(MessageError, nats.errors.Error):
                request = Request.parse(message.data)
                reply = await self._shelf.answer(request) if request.length <= PIECE else Reply.GONE
                content = self._shelf.read(request) if reply == Reply.DATA else b""
                await message.respond(reply.value + content)

        async def on_request(message: Msg) -> None:
            spawn(answer(message))

        await client.subscribe(_subject(self._peer, lane), cb=on_request)

    async def _directly(self, lease: Lease, download: _Download) -> None:
        host, port = invitation.split_address("its address", str(lease.address))
        context = certificates.client_context(lease.certificate)
        # The signature names the receiver, which therefore cannot use it anywhere else.
        greeting = f"{self._peer} {self.identity.sign(_challenge(lease.peer)).hex()}"

        async def get(end: int, start: int) -> None:
            connecting = asyncio.open_connection(host, port, ssl=context, limit=4 * PIECE)
            reader, writer = await asyncio.wait_for(connecting, CONNECT_SECONDS)
            try:
                request = Request(*download.key, start, end - start).encode()
                writer.write(greeting.encode().ljust(_GREETING_BYTES) + request)
                while not download.is_ready(await reader.readexactly(1)):
                    writer.write(request)
                while left := end - download.missing[end]:
                    if not (content := await reader.read(left)):
                        raise EOFError("it has closed the connection")
                    download.write(download.missing[end], content)
                    download.missing[end] += len(content)
            finally:
                writer.transport.abort()

        await all_of(*(get(*part) for part in download.missing.items()))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def read(count: int) -> bytes:
            return await asyncio.wait_for(reader.readexactly(count), STALL_SECONDS)

        async def send() -> None:
            reply = None
            while reply != Reply.DATA:
                request = Request.parse(await read(messages.REQUEST_BYTES))
                writer.write((reply := await self._shelf.answer(request)).value)
            end = request.offset + request.length
            with self._shelf.streaming(request):
                for offset in range(request.offset, end, PIECE):
                    piece = request._replace(offset=offset, length=min(PIECE, end - offset))
                    if not (content := self._shelf.read(piece)):
                        return
                    writer.write(content)
                    await asyncio.wait_for(writer.drain(), STALL_SECONDS)
                await reader.read(1)  # The reader hangs up when the buffers have drained.

        async def while_leased(peer: str) -> None:
            while await self._board.lease(peer) is not None:
                await asyncio.sleep(CHECK_SECONDS)

        with contextlib.suppress(*_BROKEN), contextlib.closing(writer):
            peer, signature = parse_greeting(await read(_GREETING_BYTES))
            lease = await self._board.lease(peer)
            if lease and certificates.is_signed(
                lease.certificate, _challenge(self._peer), signature
            ):
                await first_of(send(), while_leased(peer))


def _subject(peer: str, lane: int) -> str:
    return f"jaxdec.fetch.{peer}" + (f".{lane}" if lane else "")


def _challenge(server: str) -> bytes:
    return f"jaxdec fetch from {server}".encode()


def parse_greeting(content: bytes) -> tuple[str, bytes]:
    """Returns the peer and the signature with which a direct connection begins.

    Raises:
      MessageError: It is not a greeting.
    """
    try:
        peer, signature = content.decode().split()
        return records.convert(records.PeerId, peer), bytes.fromhex(signature)
    except ValueError:
        raise MessageError("it is not a greeting") from None
