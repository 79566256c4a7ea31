"""Moves a file in pieces, as many at once as the link bears. An outage repeats only those."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, NamedTuple

from jaxdec.contrib.peers.protocol import messages
from jaxdec.contrib.peers.protocol.connection import HubConnection
from jaxdec.contrib.peers.protocol.records import MessageError
from jaxdec.contrib.peers.protocol.session import HubStream
from jaxdec.contrib.peers.protocol.tasks import cancel_all, now

# The TCP connections that share a transfer. With long round trips, one connection fills neither a
# fast link, because its buffers are limited, nor a link that loses packets.
LANES = 4
PIECE = 2**18  # The most bytes in one message through the hub. NATS allows 1 MiB by default.
MIN_PIECE = 2**14
MIN_PIECES = 32  # A small model has smaller pieces, to show its progress.
MAX_IN_FLIGHT = 64  # Pieces.
LANE_BYTES = 2**15  # The least in flight per lane. Many connections would jam a very slow link.
FIRST_BYTES = 2**17  # In flight when a transfer begins.
QUEUE_SECONDS = 1.5  # The pieces in flight are what the link moves in this time.
SLOW_SECONDS = 5.0  # If a piece takes longer, only one is in flight, so that pings get through.


def piece_size(size: int, max_payload: int) -> int:
    """Returns the bytes in each piece of a message that passes through the hub."""
    return min(max(size // MIN_PIECES, MIN_PIECE), PIECE, max_payload // 2)


async def pipelined[T](
    move: Callable[[int, T], Coroutine[Any, Any, float]],
    pieces: Sequence[T],
    size: int,
    max_lanes: int = LANES,
    first_bytes: float = FIRST_BYTES,
) -> float:
    """Moves as many pieces of `size` bytes at once as the link bears, each on the idlest lane.

    `move(lane, piece)` returns the seconds that it took.

    Returns:
      The bytes that the link has borne in flight, but at most `FIRST_BYTES`.
    """
    waiting = list(pieces)[::-1]
    lanes = dict[asyncio.Task[None], int]()
    window = max(first_bytes / size, 1)

    async def measured(lane: int, piece: T, queued: int) -> None:
        nonlocal window
        per_second = queued / max(await move(lane, piece), 1e-6)
        least = 2 if per_second * SLOW_SECONDS > 1 else 1
        window = min(window + 2, max(per_second * QUEUE_SECONDS, least), MAX_IN_FLIGHT)

    try:
        while waiting or lanes:
            while waiting and len(lanes) < window:
                in_flight = min(window, len(pieces)) * size
                used = range(min(max(int(in_flight / LANE_BYTES), 1), max_lanes))
                lane = min(used, key=list(lanes.values()).count)
                lanes[asyncio.create_task(measured(lane, waiting.pop(), len(lanes) + 1))] = lane
            await asyncio.wait(lanes, return_when=asyncio.FIRST_COMPLETED)
            for task in [task for task in lanes if task.done()]:
                task.result()
                del lanes[task]
    finally:
        await cancel_all(lanes)
    return min(window * size, FIRST_BYTES)


class FilePiece(NamedTuple):
    """The piece of a file that has the subject `SUBJECT.NUMBER` on the hub."""

    subject: str
    path: str
    number: int


def parts_of(subject: str, path: str, size: int, piece: int) -> list[FilePiece]:
    """Returns all pieces of a file of `size` bytes."""
    return [FilePiece(subject, path, i) for i in range(-(-size // piece))]


class Pieces:
    """Stores pieces of files on the hub, and reads them.

    Attributes:
      sending: The connections over which this peer sends models.
      fetching: Those for its downloads, whose requests would otherwise queue on a slow uplink.
      sent: The number of bytes uploaded.
      received: The number of bytes downloaded.
    """

    def __init__(self, sending: Sequence[HubConnection], fetching: Sequence[HubConnection]):
        self.sending = sending
        self.fetching = fetching
        self.sent = 0
        self.received = 0
        # The next upload starts with the piece size that the previous one reached.
        self._first_bytes: float = FIRST_BYTES

    def piece(self, size: int) -> int:
        """Returns the bytes in each piece of a file of `size` bytes."""
        return piece_size(size, self.sending[0].max_payload)

    async def store(
        self,
        parts: Sequence[FilePiece],
        piece: int,
        give_way: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Uploads pieces. With `give_way`, it takes one lane, and awaits that before each piece.

        Raises:
          HubFullError: The hub has no space for them.
        """

        async def put(lane: int, part: FilePiece) -> float:
            started = now()
            if give_way is not None:
                await give_way()
            await self._put(self.sending[lane], part, piece)
            return now() - started

        if give_way is None:
            self._first_bytes = await pipelined(put, parts, piece, LANES, self._first_bytes)
        else:
            await pipelined(put, parts, piece, max_lanes=1)

    async def store_shared(
        self,
        parts: Sequence[FilePiece],
        piece: int,
        give_way: Callable[[], Awaitable[None]] | None = None,
    ) -> list[FilePiece]:
        """Uploads pieces that other peers wait for, and may write too. The first write holds.

        It begins with the last lane, so that a few pieces do not queue behind those of `store`.

        Returns:
          The pieces that this peer is known to have written first.
        """
        first = []

        async def put(lane: int, part: FilePiece) -> float:
            started = now()
            if give_way is not None:
                await give_way()
            if await self._put(self.sending[-1 - lane], part, piece, after=0):
                first.append(part)
            return now() - started

        await pipelined(put, parts, piece, 1 if give_way else LANES, self._first_bytes)
        return first

    async def _put(
        self, lane: HubConnection, part: FilePiece, piece: int, after: int | None = None
    ) -> bool:
        """Uploads one piece, and returns whether the hub has accepted it."""
        with open(part.path, "rb", buffering=0) as file:
            content = os.pread(file.fileno(), piece, part.number * piece)
        stored = await lane.run(lambda x: x.write(f"{part.subject}.{part.number}", content, after))
        self.sent += len(content)
        return stored is not None

    async def fetch(
        self, stream: HubStream, parts: Sequence[FilePiece], size: int, piece: int
    ) -> None:
        """Downloads pieces to their places in files of `size` bytes.

        Raises:
          MessageError: A piece is missing, or has another size.
        """

        async def get(lane: int, part: FilePiece) -> float:
            started = now()
            subject = f"{part.subject}.{part.number}"
            found = await self.fetching[lane].run(lambda x: x.read(stream, subject))
            if found is None or len(found.content) != min(piece, size - part.number * piece):
                raise MessageError("a part of it is missing on the hub")
            with messages.writing(part.path, keeps=True) as file:
                file.seek(part.number * piece)
                self.received += file.write(found.content)
            return now() - started

        await pipelined(get, parts, piece)
