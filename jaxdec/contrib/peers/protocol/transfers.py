"""Fetches a message from another peer, over a direct TLS connection or through the hub."""

import asyncio
import contextlib
import dataclasses
import functools
import os
from collections.abc import Callable
from typing import Literal

from jaxdec.contrib.peers.protocol import certificates, invitation, messages, records
from jaxdec.contrib.peers.protocol.connection import RETRY_SECONDS, HubConnection
from jaxdec.contrib.peers.protocol.documents import Documents
from jaxdec.contrib.peers.protocol.messages import BytesRequest, Reply
from jaxdec.contrib.peers.protocol.offers import STALL_SECONDS, Key, Offers
from jaxdec.contrib.peers.protocol.pieces import (
    FIRST_BYTES,
    LANES,
    MIN_PIECE,
    PIECE,
    piece_size,
    pipelined,
)
from jaxdec.contrib.peers.protocol.records import MessageError, PeerLease
from jaxdec.contrib.peers.protocol.session import Dialer, Session
from jaxdec.contrib.peers.protocol.tasks import all_of, first_of, now
from jaxdec.errors import ConfigError

# A state copy uses one connection per this many bytes, leaving bandwidth for the sender's
# exchanges.
STATE_PART = 2**22
CHECK_SECONDS = 2.0  # Both ends of a transfer check this often that the other has a lease.
CONNECT_SECONDS = 5.0
DETOUR_SECONDS = 300.0  # A peer that could not be reached directly is tried again after this long.
PROBE_BYTES = 2**11  # The first and the smallest request for a state.
PIECE_SECONDS = 15.0  # A piece that takes much longer holds up the pings of its connection.
LONGEST_SECONDS = 600.0  # The longest wait for the answer to one request.
_GREETING_BYTES = 256
_BROKEN = (OSError, EOFError, ValueError)  # OSError includes timeouts and TLS errors.


class FetchError(Exception):
    """A fetch has failed. The message says what is wrong with the other peer."""


@dataclasses.dataclass
class TransferPace:
    """How much to ask of a peer at once through the hub, and how long to wait.

    Answers to requests that were given up still fill that peer's uplink. So a timeout makes the
    next request smaller, and the wait for it longer.

    Attributes:
      piece: The most bytes in one request.
      in_flight: The bytes with which a download begins.
      timeout: The seconds after which a request is repeated.
      stall_seconds: A download fails after this long without an answer.
      received: The bytes that the peer has sent.
    """

    piece: int = PIECE
    in_flight: float = FIRST_BYTES
    timeout: float = STALL_SECONDS
    stall_seconds: float = STALL_SECONDS
    received: int = 0

    @classmethod
    def for_state(cls, is_patient: bool) -> "TransferPace":
        """Returns a pace that suits the slowest link at first, since a state may take long."""
        stall_seconds = 2 * LONGEST_SECONDS if is_patient else STALL_SECONDS
        return cls(piece=PROBE_BYTES, in_flight=PROBE_BYTES, stall_seconds=stall_seconds)

    def note_answer(self, length: int, seconds: float) -> None:
        self.piece = max(self.piece, int(min(length * PIECE_SECONDS / max(seconds, 1e-6), PIECE)))
        self.timeout = min(max(4 * seconds, STALL_SECONDS), LONGEST_SECONDS)

    def note_timeout(self, length: int, seconds: float) -> None:
        self.piece = max(min(self.piece, length // 4), PROBE_BYTES)
        self.timeout = max(self.timeout, min(2 * seconds, LONGEST_SECONDS))


class Download:
    """The progress of fetching `size` bytes from `start` on, to the open file `descriptor`.

    Attributes:
      missing: For the end of each lane's part, the first byte that has not arrived directly.
    """

    def __init__(
        self,
        key: Key,
        size: int,
        descriptor: int,
        patience: float,
        start: int = 0,
        pace: TransferPace | None = None,
    ):
        self.key = key
        self.size = size
        self._descriptor = descriptor
        self.pace = pace or TransferPace()
        self.received = 0
        self._start_by = now() + patience
        self.heard = self._began = now()
        part = max(-(-size // LANES), STATE_PART if key[0] else MIN_PIECE)
        end = start + size
        self.missing = {min(first + part, end): first for first in range(start, end, part)}

    def is_ready(self, reply: bytes) -> bool:
        """Returns whether data follows `reply`, or False if the request should be repeated."""
        self.heard = now()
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
        elapsed = now() - self._began
        return (self.size - self.received) * elapsed < self.received * seconds

    def write(self, offset: int, content: bytes | memoryview) -> None:
        try:
            if os.pwrite(self._descriptor, content, offset) < len(content):
                raise OSError("the disk is full")
        except OSError as error:
            raise FetchError(f"it sent what cannot be stored in TMPDIR ({error})") from None
        self.received += len(content)
        self.pace.received += len(content)
        self.heard = now()


class Transfers:
    """Serves a peer's offers, and fetches from the offers of others.

    Attributes:
      sending: The connections to the hub over which this peer sends models.
      fetching: Those for its fetches, whose requests would otherwise queue on a slow uplink.
      running: The progress of each running fetch, by its path.
      received: The number of bytes fetched.
      route: How the latest fetch went: "direct" or "hub".
    """

    def __init__(
        self,
        dialer: Dialer,
        documents: Documents,
        offers: Offers,
        peer: str,
        note: Callable[[str], None],
    ):
        self._documents = documents
        self._offers = offers
        self._peer = peer
        self._note = note
        self.identity = certificates.KeyAndCertificate()
        self.sending = [
            HubConnection(dialer, functools.partial(self._subscribe, lane), is_bulk=True)
            for lane in range(LANES)
        ]
        self.fetching = [HubConnection(dialer, is_bulk=True) for _ in range(LANES)]
        self._known: dict[str, PeerLease] = {}
        self._detours: dict[str, float] = {}
        self.running: dict[str, Download] = {}
        self.received = 0
        self.route: Literal["hub", "direct"] | None = None

    async def listen(self, host: str, port: int, folder: str) -> int:
        """Accepts direct connections, and returns the port. `folder` is a private folder."""
        context = self.identity.server_context(folder)
        try:
            self._server = await asyncio.start_server(self._serve, host, port, ssl=context)
        except OSError as error:
            given = invitation.join_address(host, port)
            raise ConfigError(f"JAXDEC_LISTEN={given}: {error.strerror}; choose another") from None
        return self._server.sockets[0].getsockname()[1]

    async def fetch(
        self,
        peer: str,
        key: Key,
        size: int,
        path: str,
        patience: float,
        is_awake: Callable[[PeerLease], bool],
    ) -> None:
        """Copies a message of `size` bytes to a new file.

        It waits `patience` seconds for the other peer to offer the message, but only as long as
        `is_awake` accepts that peer's lease.

        Raises:
          FetchError: The peer has left, does not offer the message, or has stopped sending.
        """
        with open(path, "wb") as file:
            download = self.running[path] = Download(key, size, file.fileno(), patience)
            try:
                await self.fill(download, peer, is_awake)
            except BaseException:
                os.remove(path)
                raise
            finally:
                del self.running[path]

    async def fill(
        self, download: Download, peer: str, is_awake: Callable[[PeerLease], bool]
    ) -> None:
        """Gets the bytes of a download from a peer. See `fetch`."""
        # An old lease will do: its address and certificate never change, and `_watch` notices if
        # the peer has left.
        while (lease := self._known.get(peer) or await self._documents.lease(peer)) is None:
            if self._documents.is_settled:
                raise FetchError("it has left")
            await asyncio.sleep(RETRY_SECONDS)
        self._known[peer] = lease
        try:
            await first_of(self._download(lease, download), self._watch(peer, download, is_awake))
        finally:
            self.received += download.received

    async def remind(self, peer: str, key: Key) -> None:
        """Asks a peer for none of a message, so that it offers or keeps it."""
        lane = LANES - 1  # A slow link's pieces queue on the first.
        request = BytesRequest(*key, offset=0, length=0).encode()

        async def ask(session: Session) -> None:
            with contextlib.suppress(ConnectionError):
                await session.request(_subject(peer, lane), request, CONNECT_SECONDS)

        await self.fetching[lane].run(ask)

    async def _watch(
        self, peer: str, download: Download, is_awake: Callable[[PeerLease], bool]
    ) -> None:
        while now() < download.heard + download.pace.stall_seconds:
            await asyncio.sleep(CHECK_SECONDS)
            if (lease := await self._documents.lease(peer)) is None and self._documents.is_settled:
                raise FetchError("it has left")
            if lease is not None and not download.pace.received and not is_awake(lease):
                raise FetchError("it has stopped training")
        raise FetchError("it has stopped answering")

    async def _download(self, lease: PeerLease, download: Download) -> None:
        if lease.address is not None and now() >= self._detours.get(lease.peer, 0):
            try:
                await self._directly(lease, download)
                self.route = "direct"
                return
            except _BROKEN as error:
                if not download.received and lease.peer not in self._detours:
                    reason = str(error) or "no answer"
                    self._note(f"cannot reach {lease.name} directly ({reason}); using the hub")
                self._detours[lease.peer] = now() + DETOUR_SECONDS * (not download.received)
        await self._through_hub(lease.peer, download)
        self.route = "hub"

    async def _through_hub(self, peer: str, download: Download) -> None:
        async def get(lane: int, rest: range) -> float:
            total = 0.0
            while rest:
                connection = self.fetching[lane]
                ask = functools.partial(_ask, peer, lane, download, rest)
                reply, length, seconds = await connection.run(ask)
                if not download.is_ready(reply[:1]):
                    continue
                if len(reply) != 1 + length:
                    raise FetchError("it sent a piece of the wrong size")
                download.write(rest.start, memoryview(reply)[1:])
                download.pace.note_answer(length, seconds)
                rest = rest[length:]
                total += seconds
            return total

        pace = download.pace
        piece = piece_size(download.size, self.fetching[0].max_payload)
        pieces = [
            range(offset, min(offset + piece, end))
            for end, start in download.missing.items()
            for offset in range(start, end, piece)
        ]
        pace.in_flight = await pipelined(get, pieces, piece, len(download.missing), pace.in_flight)

    async def _subscribe(self, lane: int, session: Session) -> None:
        async def answer(content: bytes) -> bytes | None:
            with contextlib.suppress(MessageError):
                request = BytesRequest.parse(content)
                reply = (
                    await self._offers.answer(request) if request.length <= PIECE else Reply.GONE
                )
                return reply.value + (self._offers.read(request) if reply == Reply.DATA else b"")
            return None

        await session.subscribe(_subject(self._peer, lane), answer)

    async def _directly(self, lease: PeerLease, download: Download) -> None:
        host, port = invitation.split_address("its address", str(lease.address))
        context = certificates.client_context(lease.certificate)
        # The signature names the receiver, which therefore cannot use it anywhere else.
        greeting = f"{self._peer} {self.identity.sign(_challenge(lease.peer)).hex()}"

        async def get(end: int, start: int) -> None:
            connecting = asyncio.open_connection(host, port, ssl=context, limit=4 * PIECE)
            reader, writer = await asyncio.wait_for(connecting, CONNECT_SECONDS)
            try:
                request = BytesRequest(*download.key, start, end - start).encode()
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
                request = BytesRequest.parse(await read(messages.REQUEST_BYTES))
                writer.write((reply := await self._offers.answer(request)).value)
            end = request.offset + request.length
            with self._offers.streaming(request):
                for offset in range(request.offset, end, PIECE):
                    piece = request._replace(offset=offset, length=min(PIECE, end - offset))
                    if not (content := self._offers.read(piece)):
                        return
                    writer.write(content)
                    await asyncio.wait_for(writer.drain(), STALL_SECONDS)
                await reader.read(1)  # The reader hangs up when the buffers have drained.

        async def while_leased(peer: str) -> None:
            while await self._documents.lease(peer) is not None:
                await asyncio.sleep(CHECK_SECONDS)

        with contextlib.suppress(*_BROKEN), contextlib.closing(writer):
            peer, signature = parse_greeting(await read(_GREETING_BYTES))
            lease = await self._documents.lease(peer)
            if lease and certificates.is_signed(
                lease.certificate, _challenge(self._peer), signature
            ):
                await first_of(send(), while_leased(peer))


async def _ask(
    peer: str, lane: int, download: Download, wanted: range, session: Session
) -> tuple[bytes, int, float]:
    """Asks for the first of the wanted bytes. Returns the reply, their number, and the seconds."""
    pace = download.pace
    request = BytesRequest(*download.key, wanted.start, min(len(wanted), pace.piece))
    timeout = pace.timeout
    began = now()
    try:
        # Fall back on the first lane, because the other peer may be reconnecting this one.
        for subject in (_subject(peer, lane), _subject(peer, 0)):
            if reply := await session.request(subject, request.encode(), timeout):
                return reply, request.length, now() - began
    except ConnectionError:
        if session.is_connected:
            pace.note_timeout(request.length, now() - began)
        raise
    raise ConnectionError if pace.received else FetchError("it is not connected")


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
