"""A run's updates on the hub, and the record of which ones count in each round.

The subjects of a round begin with its name, GENERATION-ROUND. An update is stored as `NAME.PEER.i`
for each piece i. In the stream of tallies, it is then marked as complete by `NAME.PEER.MARK`, where
MARK is the `Mark` in hexadecimal. The round's `Tally` is `NAME.all`.
"""

import asyncio
import contextlib
import dataclasses
import math
import os
import statistics
from collections.abc import Callable, Collection
from typing import Any

from jaxdec.peers import disk, outliers, records
from jaxdec.peers.board import Board
from jaxdec.peers.connection import FULL_SECONDS
from jaxdec.peers.ledger import Ledger
from jaxdec.peers.pieces import Pieces
from jaxdec.peers.records import MessageError, Tally
from jaxdec.peers.session import HubFullError
from jaxdec.peers.tasks import cancel_all, now


@dataclasses.dataclass(frozen=True)
class Mark:
    """What a peer declares about its update: the hash of its anchor, and the update's norm."""

    digest: str
    size: float


@dataclasses.dataclass(frozen=True)
class Sharing:
    """What a peer's loop asks of its side process in a round of updates.

    Attributes:
      generation: The run's generation.
      round: The round.
      kept: The most rounds for which the hub keeps updates.
      needed: The rounds that it keeps however little space it has.
      size: The bytes of an update.
      folder: Holds a file for each peer's update, with that peer's name.
      seconds: The peer closes the round after this long, if no other has.
      mark: Describes the peer's own update in `folder`, or is None if it has none.
      members: The peer closes the round at once if all of their updates are on the hub.
    """

    generation: int
    round: int
    kept: int
    needed: int
    size: int
    folder: str
    seconds: float
    mark: Mark | None = None
    members: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return f"{self.generation}-{self.round}"


class UpdateLog:
    """Uploads, lists and downloads updates.

    Args:
      board: The run's documents.
      ledger: The run's record.
      pieces: Moves the updates.
      peer: This peer's name.
      warn: Shows a warning.

    Attributes:
      budget: The bytes beyond which the updates of old rounds are deleted.
    """

    def __init__(
        self, board: Board, ledger: Ledger, pieces: Pieces, peer: str, warn: Callable[[str], None]
    ):
        self._stream, self._run = board.updates, board.connection.run
        self._ledger, self._pieces, self._peer, self._warn = ledger, pieces, peer, warn
        self._prefix, self._tallies = self._stream.subjects[0].removesuffix(">"), board.tallies
        self._marks = self._tallies.subjects[0].removesuffix(">")
        self.budget = math.inf

    async def share(self, job: Sharing) -> Tally | None:
        """Uploads this peer's update, if it has one, and downloads the others that count.

        Downloads begin as soon as an update is complete, before it is known whether it counts.

        Returns:
          The round's tally, or None if the hub no longer has the round.
        """
        peer, began, tally = self._peer, now(), None
        tasks: dict[str, asyncio.Task[Any]] = {}

        async def upload(mark: Mark) -> float:
            await self._upload(job, mark)
            return now() - began

        def deadline(complete: Collection[str]) -> float:
            if job.mark is None:
                return job.seconds
            if not tasks[peer].done():
                return math.inf
            usual = max(job.seconds, 2 * tasks[peer].result())
            return math.inf if peer not in complete else usual * bool({*job.members} - {*complete})

        try:
            if job.mark is not None:
                tasks[peer] = asyncio.create_task(upload(job.mark))
            while tally is None and self._is_kept(job):
                marks, tally = await self._listed(job)
                for other in sorted({*(tally.peers if tally else marks)} - {*tasks}):
                    tasks[other] = asyncio.create_task(self._download(job, other))
                if tally is None and (waited := now() - began) < deadline(marks):
                    await asyncio.sleep(min(0.01 + waited / 8, 1))
                elif tally is None and (tally := await self._close(job, marks)):
                    await self._delete(f"{job.generation}-{job.round - job.kept}")
                    await self._trim(job, self.budget)
            for counted in tally.peers if tally else ():
                await tasks[counted]
            return tally
        except MessageError:
            return None
        finally:
            await cancel_all(tasks.values())

    def _is_kept(self, job: Sharing) -> bool:
        if (record := self._ledger.record) is None or record.result is not None:
            return False
        return record.generation == job.generation and record.round < job.round + job.kept

    async def _upload(self, job: Sharing, mark: Mark) -> None:
        subject = f"{self._prefix}{job.name}."
        while True:
            try:
                await self._pieces.upload(
                    subject + self._peer, os.path.join(job.folder, self._peer)
                )
                break
            except HubFullError:
                if not await self._trim(job, 0):
                    is_full = (await self._run(disk.space_of)).is_full
                    self._warn(disk.FULL if is_full else disk.OVER_BUDGET)
                    await asyncio.sleep(FULL_SECONDS)
        marker = f"{self._marks}{job.name}.{self._peer}.{records.encode(mark).hex()}"
        await self._run(lambda x: x.write(marker, b""))

    async def _download(self, job: Sharing, peer: str) -> None:
        subject, path = f"{self._prefix}{job.name}.{peer}", os.path.join(job.folder, peer)
        await self._pieces.download(self._stream, subject, job.size, path)

    async def _listed(self, job: Sharing) -> tuple[dict[str, Mark], Tally | None]:
        """Returns the mark of each peer whose update is complete, and the round's tally."""
        prefix, marks = f"{self._marks}{job.name}.", {}
        subjects = (await self._run(lambda x: x.inspect(self._tallies, prefix + ">"))).subjects
        if prefix + "all" in subjects:
            found = await self._run(lambda x: x.read(self._tallies, prefix + "all"))
            return {}, records.parse(Tally, found.content if found else b"")
        for subject in subjects:
            peer, _, mark = subject.removeprefix(prefix).rpartition(".")
            with contextlib.suppress(ValueError):
                peer = records.convert(records.PeerId, peer)
                marks[peer] = records.parse(Mark, bytes.fromhex(mark))
        return marks, None

    async def _close(self, job: Sharing, marks: dict[str, Mark]) -> Tally | None:
        """Records which of these updates count. Returns None if another peer was first."""
        record = self._ledger.record
        members = max(len(record.members) if record else 0, len(marks))
        sizes = [mark.size for mark in marks.values()]
        usual = outliers.usual_of(record.usual_update if record else 0, sizes, members)
        large = tuple(x for x in sorted(marks) if marks[x].size > outliers.limit(usual, members))
        peers = tuple(x for x in sorted(marks) if x not in large)
        digest = statistics.mode(marks[x].digest for x in peers) if peers else None
        tally, subject = Tally(peers, digest, large), f"{self._marks}{job.name}.all"
        is_first = await self._run(lambda x: x.write(subject, records.encode(tally), after=0))
        return tally if is_first else None

    async def _trim(self, job: Sharing, budget: float) -> bool:
        """Deletes the oldest updates beyond `budget` bytes, and returns whether there were any.

        Their tallies stay, so that a peer that is behind finds out what it has missed.
        """

        async def is_over() -> bool:
            return (await self._run(lambda x: x.inspect(self._stream))).size > budget

        if not await is_over():
            return False
        listed = await self._run(lambda x: x.inspect(self._stream, f"{self._prefix}*.*.*.0"))
        names = {x.removeprefix(self._prefix).partition(".")[0] for x in listed.subjects}
        needed = {f"{job.generation}-{job.round + i}" for i in range(-job.needed, job.kept)}
        old = sorted(names - needed, key=lambda name: (len(name), name))
        for name in old:
            await self._run(lambda x: x.purge(self._stream, f"{self._prefix}{name}.>"))  # noqa: B023
            if not await is_over():
                break
        return bool(old)

    async def _delete(self, name: str) -> None:
        await self._run(lambda x: x.purge(self._stream, f"{self._prefix}{name}.>"))
        await self._run(lambda x: x.purge(self._tallies, f"{self._marks}{name}.>"))
