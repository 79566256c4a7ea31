"""Copies a run's state to a joiner: from one donor, and from other members where theirs is equal.

Each source takes its next share when it has sent the one before, so a fast uplink sends more. Idle
sources take over a share that is overdue.
"""

import asyncio
import dataclasses
import math
import os
from collections.abc import Callable, Sequence
from typing import NamedTuple

from rich.filesize import decimal

from jaxdec.contrib.peers.protocol import messages, offers
from jaxdec.contrib.peers.protocol.pieces import MIN_PIECE
from jaxdec.contrib.peers.protocol.records import ByteSpan, PeerLease
from jaxdec.contrib.peers.protocol.tasks import all_of, cancel_all, first_of, now
from jaxdec.contrib.peers.protocol.transfers import Download, FetchError, TransferPace, Transfers

SHARE_SECONDS = 10.0  # A source gets as much at once as it sends in this time.
REMIND_SECONDS = 10.0  # Sources keep a state while they are reminded of it this often.
JUDGED_SECONDS = 60.0  # The speed of a copy is known after this long,
TOLD_SECONDS = 600.0  # and is shown this often.
SLOW_RATE = 30_000  # Bytes per second. Below that, a long copy first tries the other donors.
LONG_SECONDS = 3600.0  # A copy that will take longer gets a warning.


class Order(NamedTuple):
    """What a joiner's loop asks its side process to copy.

    Attributes:
      donor: The peer that sends at least what is not `common`.
      number: The name of the state. See `offers.state_number`.
      size: Its bytes.
      is_last_resort: Whether to stay with the donor, however slow it is.
      helpers: The other members.
      common: The bytes that are equal on all members.
    """

    donor: str
    number: int
    size: int
    is_last_resort: bool = True
    helpers: Sequence[str] = ()
    common: Sequence[ByteSpan] = ()


@dataclasses.dataclass
class _StateSource:
    peer: str
    number: int
    pace: TransferPace
    rate: float = 0.0  # The speed of the latest share, in bytes per second.


class StateCopy:
    """One attempt to copy a state to the open file `descriptor`.

    Args:
      order: What to copy.
      descriptor: The file.
      transfers: Fetches its parts.
      is_awake: Says from a source's lease whether to go on waiting for its first bytes.
      tell: Shows a message, and is told whether that is a warning.
    """

    def __init__(
        self,
        order: Order,
        descriptor: int,
        transfers: Transfers,
        is_awake: Callable[[PeerLease], bool],
        tell: Callable[[str, bool], None],
    ):
        self._order = order
        self._descriptor = descriptor
        self._transfers = transfers
        self._is_awake = is_awake
        self._tell = tell
        self._donor = _StateSource(
            order.donor, order.number, TransferPace.for_state(order.is_last_resort)
        )
        shares = offers.common_only(order.number)
        self._helpers = [
            _StateSource(x, shares, TransferPace.for_state(False)) for x in order.helpers
        ]
        self._waiting = [range(span.start, span.stop) for span in reversed(order.common)]
        self._due: dict[range, float] = {}  # For each share that is on its way.
        self._is_complete = asyncio.Event()

    async def run(self) -> None:
        """Fills the file, or raises `FetchError`."""
        await first_of(self._copy(), self._remind(), self._judge())

    async def _copy(self) -> None:
        order = self._order
        if not self._helpers:
            return await self._fetch(self._donor, range(order.size))
        await self._fetch(self._donor, range(messages.ALIGNMENT))
        header = messages.header_of(os.pread(self._descriptor, messages.ALIGNMENT, 0))
        if header.round != offers.round_of(order.number):  # The donor was asked too late.
            self._helpers = []
            return await self._fetch(self._donor, range(messages.ALIGNMENT, order.size))
        tasks = [asyncio.create_task(self._send_shares(x)) for x in self._helpers]
        try:
            starts = [messages.ALIGNMENT, *(span.stop for span in order.common)]
            stops = [*(span.start for span in order.common), order.size]
            for own in filter(None, map(range, starts, stops)):
                await self._fetch(self._donor, own)
            tasks.append(asyncio.create_task(self._send_shares(self._donor)))
            await first_of(self._is_complete.wait(), asyncio.wait(tasks))
            if not self._is_complete.is_set():
                raise tasks[-1].exception() or FetchError("it has stopped answering")
        finally:
            await cancel_all(tasks)

    async def _fetch(self, source: _StateSource, span: range) -> None:
        key = (True, source.number)
        download = Download(key, len(span), self._descriptor, math.inf, span.start, source.pace)
        await self._transfers.fill(download, source.peer, self._is_awake)

    async def _send_shares(self, source: _StateSource) -> None:
        while self._waiting or self._due:
            if (share := self._next_share(source)) is None:
                await asyncio.sleep(0.1)
                continue
            began = now()
            expected = min(len(share) / source.rate, SHARE_SECONDS) if source.rate else 0
            self._due[share] = began + 2 * expected + 2
            try:
                await self._fetch(source, share)
            except FetchError:
                if self._due.pop(share, None) is not None:
                    self._waiting.append(share)
                raise
            self._due.pop(share, None)
            source.rate = len(share) / max(now() - began, 1e-3)
        self._is_complete.set()

    def _next_share(self, source: _StateSource) -> range | None:
        if not self._waiting:
            return next((share for share, due in self._due.items() if due < now()), None)
        even = sum(map(len, self._waiting)) // (len(self._helpers) + 1)
        size = max(min(int(source.rate * SHARE_SECONDS), even), MIN_PIECE)
        span = self._waiting.pop()
        if span[size:]:
            self._waiting.append(span[size:])
        return span[:size]

    async def _remind(self) -> None:
        """Asks the helpers in time for their state, and keeps idle and slow sources' alive."""
        while True:
            sources = (self._donor, *self._helpers)
            reminders = (self._transfers.remind(x.peer, (True, x.number)) for x in sources)
            await all_of(*reminders, asyncio.sleep(REMIND_SECONDS))

    async def _judge(self) -> None:
        """Tells the user how long the copy takes, or gives it up for another donor."""
        while not self._received:
            await asyncio.sleep(1)
        began = now()
        await asyncio.sleep(JUDGED_SECONDS)
        while True:
            rate = self._received / (now() - began)
            seconds = max(self._order.size - self._received, 0) / rate
            speed = f"{decimal(round(rate))}/s"
            if rate < SLOW_RATE and seconds > TOLD_SECONDS and not self._order.is_last_resort:
                raise FetchError(f"it sends only {speed}")
            text = (
                f"the run's state of {decimal(self._order.size)} arrives at {speed}, so this peer "
                f"joins in about {seconds / 60:.0f} min"
            )
            is_long = seconds > LONG_SECONDS
            self._tell(
                text + "; faster uplinks of the members would shorten that" * is_long, is_long
            )
            await asyncio.sleep(TOLD_SECONDS)

    @property
    def _received(self) -> int:
        return sum(source.pace.received for source in (self._donor, *self._helpers))
