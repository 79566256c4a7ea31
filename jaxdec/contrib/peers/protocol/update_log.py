"""The side process's part in rounds of updates: it delivers its own, and gets those that count."""

import asyncio
import collections
import contextlib
import dataclasses
import math
import sys
from collections.abc import Awaitable, Callable
from typing import Any

from jaxdec.contrib.peers.protocol import disk, slices, tallies
from jaxdec.contrib.peers.protocol.connection import FULL_SECONDS
from jaxdec.contrib.peers.protocol.documents import Documents
from jaxdec.contrib.peers.protocol.pieces import FilePiece, Pieces, parts_of
from jaxdec.contrib.peers.protocol.records import MessageError, Tally
from jaxdec.contrib.peers.protocol.run_record import RunRecord
from jaxdec.contrib.peers.protocol.session import HubFullError
from jaxdec.contrib.peers.protocol.tallies import Sharing, UpdateDeclaration
from jaxdec.contrib.peers.protocol.tasks import before_poll, cancel_all, first_of, now
from jaxdec.contrib.peers.protocol.update_store import Listing, UpdateStore

# An update of this size takes the largest pieces, because each costs the CPU a fixed time.
LARGE_BYTES = 2**20


@dataclasses.dataclass
class _Delivery:
    """This peer's update on its way.

    Attributes:
      encoded: Its mark, once its file is complete.
      upload: Stores the update, offers it to its own round, and returns its mark.
      tally: That round's tally, or None if the hub no longer has the round.
      is_withdrawn: Set when the loop has no more use for the update.
    """

    encoded: asyncio.Future[UpdateDeclaration]
    upload: asyncio.Task[UpdateDeclaration]
    tally: asyncio.Future[Tally | None] = dataclasses.field(default_factory=asyncio.Future)
    is_withdrawn: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)

    async def until_withdrawn(self) -> float | None:
        await self.is_withdrawn.wait()
        return 0.0


class UpdateLog:
    """Uploads, lists and downloads updates.

    Args:
      documents: The run's documents.
      run_record: The run's record.
      pieces: Moves the updates.
      peer: This peer's name.
      warn: Shows a warning.

    Attributes:
      budget: The bytes beyond which the updates of old rounds are deleted.
      uploads: The number of updates and slices that this peer is uploading.
    """

    def __init__(
        self,
        documents: Documents,
        run_record: RunRecord,
        pieces: Pieces,
        peer: str,
        warn: Callable[[str], None],
    ):
        self._documents = documents
        self._run_record = run_record
        self._pieces = pieces
        self._peer = peer
        self._warn = warn
        self._store = UpdateStore(documents)
        self._deliveries: dict[str, _Delivery] = {}  # By the job's folder.
        self._uplink = asyncio.Lock()  # Updates that shared it would all be late.
        self._latest: Sharing | None = None
        self._offered_until = collections.Counter[int]()  # The latest round, by generation.
        self.budget = math.inf
        self.uploads = 0

    async def deliver(self, job: Sharing) -> float | None:
        """Uploads this peer's update, and offers it to one round after another until it counts.

        The loop calls `share` for the same job right afterwards, and `release` once it can.

        Returns:
          Its weight, or 0 if it is not known to count, or None if the hub has deleted it too early.
        """
        encoded = asyncio.Future[UpdateDeclaration]()
        delivery = _Delivery(encoded, asyncio.create_task(self._upload(job, encoded)))
        self._deliveries[job.folder] = delivery
        self._note_offer(job, job.round)
        try:
            return await first_of(self._deliver(job, delivery), delivery.until_withdrawn())
        finally:
            del self._deliveries[job.folder]
            await cancel_all([delivery.upload])

    def release(self, job: Sharing, mark: UpdateDeclaration) -> None:
        """Says that this peer's update is in its file, and what to declare about it."""
        delivery = self._deliveries.get(job.folder)
        if delivery is not None and not delivery.encoded.cancelled():
            delivery.encoded.set_result(mark)

    def withdraw(self) -> collections.Counter[int]:
        """Ends all deliveries. An update that is already offered to a round may still count.

        Returns:
          For each generation, the latest round in which that can happen.
        """
        for delivery in self._deliveries.values():
            delivery.is_withdrawn.set()
        return self._offered_until.copy()

    def _note_offer(self, job: Sharing, round_: int) -> None:
        self._offered_until[job.generation] = max(self._offered_until[job.generation], round_)

    async def _deliver(self, job: Sharing, delivery: _Delivery) -> float | None:
        mark = await delivery.upload
        tally = await asyncio.shield(delivery.tally)
        subject = self._store.subject(job.name(), self._peer)
        pieces = range(len(self._parts(job, self._peer, job.round)))
        round_ = job.round
        lead = 0  # In rounds. It grows, because a distant peer learns late that a round has closed.
        while tally is not None and self._peer not in tally.resolved and not job.is_last:
            if await self._documents.lacking(self._documents.updates, subject, pieces):
                await self._store.delete(job.name(), self._peer)
                return None
            if (record := self._run_record.record) is None or delivery.is_withdrawn.is_set():
                break
            cycles = math.ceil((record.round + lead - round_) / job.fragments)
            round_ += max(cycles, 1) * job.fragments
            lead += 1
            self._note_offer(job, round_)
            await self._store.mark(job.name(round_), self._peer, mark)
            tally = await self._awaited_tally(job._replace(round=round_))
        return tally.weight(self._peer) if tally else 0.0

    async def _awaited_tally(self, job: Sharing) -> Tally | None:
        began = now()
        while self._is_kept(job):
            if (tally := await self._store.tally(job.name())) is not None:
                return tally
            await before_poll(began, [], job.size)
        return None

    async def share(self, job: Sharing) -> Tally | None:
        """Closes a round if no other peer does, and gets the updates that count, or their mean.

        Returns:
          The round's tally, or None if the hub no longer has the round.
        """
        self._latest = job
        own = self._deliveries.get(job.folder)
        tasks = dict[str, asyncio.Task[Any]]()  # Downloads by peer, and chores by other names.
        tally = None
        try:
            try:
                tally = await self._closed(job, own, tasks)
            finally:
                if own is not None:
                    own.tally.set_result(tally)
            if tally is None:
                return None
            if not tally.owners:
                self._download(job, {x: tally.origin(x, job.round) for x in tally.peers}, tasks)
                for peer in tally.peers:
                    if peer in tasks:
                        await tasks[peer]
            else:
                seconds = _upload_seconds(own) if self._peer in tally.peers else None
                await self._gather_mean(
                    job, tally, job.closing.patience if seconds is None else seconds
                )
            if "tidy" in tasks:
                await tasks["tidy"]
            return tally
        except MessageError:
            return None
        finally:
            await cancel_all(tasks.values())

    async def _closed(
        self, job: Sharing, own: _Delivery | None, tasks: dict[str, asyncio.Task[Any]]
    ) -> Tally | None:
        """Waits for a round's tally, or writes it. Downloads of whole updates begin meanwhile."""
        began = now()
        members = len(job.closing.speeds)
        expects_slices = job.codec is not None and not 0 < members <= tallies.FEW
        uploading = [own.upload] if own is not None and expects_slices else []
        if uploading:
            await before_poll(began, uploading, job.size)
        while self._is_kept(job):
            listing = await self._store.listed(job.name())
            if listing.tally is not None:
                return listing.tally
            if job.is_last:  # Earlier updates hold only one fragment.
                marks = {x: mark for x, mark in listing.marks.items() if mark.origin == job.round}
                listing = listing._replace(marks=marks)
            if own is None and "skip" not in tasks:
                tasks["skip"] = asyncio.create_task(self._store.mark(job.name(), self._peer, None))
            if now() - began >= self._deadline(job, own, listing):
                tally = tallies.tally_of(job, listing.marks, self._run_record.record)
                # A round looks open if its tally was deleted or lost, so check the record. After a
                # long silence, this peer's copy of it may be old.
                if now() - began >= job.closing.patience:
                    await self._run_record.refresh()
                if await self._store.close(
                    job.name(), tally, lambda: self._run_record.is_fresh and self._is_kept(job)
                ):
                    tasks["tidy"] = asyncio.create_task(self._tidy(job))
                    return tally
                if (first := await self._store.tally(job.name())) is not None:
                    return first
            if not expects_slices:
                self._download(job, {x: mark.origin for x, mark in listing.marks.items()}, tasks)
            await before_poll(began, uploading, job.size)
        return None

    def _deadline(self, job: Sharing, own: _Delivery | None, listing: Listing) -> float:
        in_time = {x: mark.seconds for x, mark in listing.marks.items() if mark.origin == job.round}
        skipping = {self._peer, *listing.marks, *listing.skipping} - in_time.keys()
        if own is None or own.upload.cancelled():
            return job.closing.deadline(in_time, skipping, 0.0)
        if (seconds := _upload_seconds(own)) is None or self._peer not in in_time:
            return math.inf
        return job.closing.deadline(in_time, skipping, seconds)

    def _download(
        self, job: Sharing, origins: dict[str, int], tasks: dict[str, asyncio.Task[Any]]
    ) -> None:
        """Starts to download those updates that are neither in the folder nor on their way."""
        for peer in sorted(origins.keys() - tasks.keys()):
            if peer != self._peer or job.mark is None:
                parts = self._parts(job, peer, origins[peer])
                fetch = self._pieces.fetch(
                    self._documents.updates, parts, job.size, self._piece(job)
                )
                tasks[peer] = asyncio.create_task(fetch)

    async def _gather_mean(self, job: Sharing, tally: Tally, upload_seconds: float) -> None:
        found = slices.Slices(self._documents, self._pieces, self._peer, job, self._piece(job))
        grace = max(slices.GRACE_SECONDS, upload_seconds)
        await found.gather(tally, grace, lambda: self._is_kept(job), self._with_room)

    def _piece(self, job: Sharing) -> int:
        if job.codec is None:
            return self._pieces.piece(job.size)
        most = self._pieces.piece(job.size if job.size < LARGE_BYTES else sys.maxsize)
        return slices.piece_of(job.codec, job.size, job.nodes, most)

    def _parts(self, job: Sharing, peer: str, origin: int) -> list[FilePiece]:
        subject = self._store.subject(job.name(origin), peer)
        return parts_of(subject, job.path(peer), job.size, self._piece(job))

    def _is_kept(self, job: Sharing) -> bool:
        if (record := self._run_record.record) is None or record.result is not None:
            return False
        return record.generation == job.generation and job.round >= record.kept_from

    async def _upload(
        self, job: Sharing, encoded: Awaitable[UpdateDeclaration]
    ) -> UpdateDeclaration:
        began = now()
        mark = await encoded
        parts = self._parts(job, self._peer, job.round)
        async with self._uplink:
            await self._with_room(lambda: self._pieces.store(parts, self._piece(job)))
        mark = dataclasses.replace(mark, seconds=round(now() - began, 2))
        await self._store.mark(job.name(), self._peer, mark)
        return dataclasses.replace(mark, seconds=round(now() - began, 2))

    async def _with_room(self, upload: Callable[[], Awaitable[None]]) -> None:
        while True:
            self.uploads += 1
            try:
                with contextlib.suppress(HubFullError):
                    return await upload()
            finally:
                self.uploads -= 1
            if not await self.make_room():
                is_full = (await self._documents.connection.run(disk.space_of)).is_full
                self._warn(disk.FULL if is_full else disk.OVER_BUDGET)
                await asyncio.sleep(FULL_SECONDS)

    async def make_room(self) -> bool:
        """Deletes old rounds, or else the oldest that a slower peer needs. That peer joins again.

        Otherwise a group that has outgrown its hub would wait for ever.

        Returns:
          Whether there was anything to delete.
        """
        if (job := self._latest) is None or not self._is_kept(job):
            return False
        for needed in range(job.needed, min(job.unapplied, job.needed) - 1, -1):
            if await self._store.trim(job._replace(needed=needed), 0):
                return True
        return False

    async def expire(self, generation: int, rounds: range) -> None:
        """Deletes rounds that the run's record no longer keeps."""
        for round_ in rounds:
            await self._store.expire(generation, round_)

    async def _tidy(self, job: Sharing) -> None:
        """Deletes what no peer that keeps up needs any more, as far as the limits demand."""
        if job.codec is not None:
            await self._store.keep_only_mean(job.generation, job.round - job.needed)
        await self._store.trim(job, self.budget)


def _upload_seconds(own: _Delivery | None) -> float | None:
    """Returns the time that this peer's upload has taken, or None if it has not ended."""
    if own is None or not own.upload.done() or own.upload.cancelled():
        return None
    return own.upload.result().seconds
