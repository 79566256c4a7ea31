"""A run's checkpoints and final model on the hub, within the space that the hub has.

An upload is listed in the run's record before it begins, and becomes a checkpoint only if it is
still listed at its end. Any peer can therefore delete what a silent peer has left behind. No name
is listed twice, so a late deletion cannot hit another attempt.

Where all members have the same bytes, each uploads a share of them: of the anchor and the outer
momentum in a checkpoint, and of the final parameters after an exact average.
"""

import asyncio
import base64
import contextlib
import dataclasses
import hashlib
import itertools
import os
from collections.abc import Awaitable, Callable, Sequence

from rich.filesize import decimal

from jaxdec.contrib.peers.protocol import PROTOCOL, disk, messages, records
from jaxdec.contrib.peers.protocol.connection import FULL_SECONDS
from jaxdec.contrib.peers.protocol.documents import Documents
from jaxdec.contrib.peers.protocol.pieces import FilePiece, Pieces, parts_of
from jaxdec.contrib.peers.protocol.records import (
    ByteSpan,
    Common,
    MessageError,
    RunState,
    Stored,
    Upload,
)
from jaxdec.contrib.peers.protocol.run_record import RunRecord
from jaxdec.contrib.peers.protocol.session import HubFullError
from jaxdec.contrib.peers.protocol.tasks import before_poll, first_of, now

KEPT_CHECKPOINTS = 2
YIELD_SECONDS = 0.5  # The longest pause before each piece of an upload that gives way.
OVERHEAD = 1.01  # The hub stores a subject and a checksum with each piece.
LISTED_PER_SECOND = 1000  # The most pieces that polls for the other members' shares list.
ANNOUNCE_SECONDS = 300.0  # A member holds its state this long for a checkpoint's upload to begin.


@dataclasses.dataclass(frozen=True)
class _Description:
    """What NATS's object store says about a file that a peer of protocol 1 has uploaded."""

    nuid: str
    size: int
    digest: str = ""


class StoredModels:
    """Uploads, downloads and deletes the files that a run's record names.

    Args:
      documents: The run's documents.
      run_record: The run's record.
      pieces: Moves the files.
      warn: Shows a warning.
      is_busy: Says whether other transfers are running, to which a checkpoint gives way.
    """

    def __init__(
        self,
        documents: Documents,
        run_record: RunRecord,
        pieces: Pieces,
        warn: Callable[[str], None],
        is_busy: Callable[[], bool],
    ):
        self._documents = documents
        self._run_record = run_record
        self._pieces = pieces
        self._warn = warn
        self._is_busy = is_busy
        self._turn = asyncio.Lock()
        self._prefix = documents.files.subjects[0].removesuffix(">")
        self._run = documents.connection.run

    async def download(self, stored: Stored, size: int, path: str) -> None:
        """Writes a file of `size` bytes to `path`, unless it is there, and checks its hash.

        Raises:
          MessageError: The file is missing, is damaged, or has another size.
        """
        if os.path.exists(path) and await _digest(path) == stored.digest:
            return
        if stored.digest is None:
            digest = await self._download_object(stored.name, size, path)
        else:
            _check_size(stored.size, size)
            piece = max(stored.piece, 1)
            digest = stored.digest
            parts = parts_of(self._prefix + stored.name, path, size, piece)
            await self._pieces.fetch(self._documents.files, parts, size, piece)
        if await _digest(path) != digest:
            raise MessageError("it is damaged")

    async def _describe(self, name: str) -> _Description | None:
        stream = self._documents.files
        key = base64.urlsafe_b64encode(name.encode()).decode()
        found = await self._run(lambda x: x.read(stream, stream.subjects[1].replace(">", key)))
        return None if found is None else records.parse(_Description, found.content)

    async def _download_object(self, name: str, size: int, path: str) -> str:
        """Reads a file of protocol 1, whose pieces share one subject, and returns its hash."""
        if (found := await self._describe(name)) is None:
            raise MessageError("it is missing on the hub")
        _check_size(found.size, size)
        stream = self._documents.files
        subject = self._prefix + found.nuid
        start = 1
        with messages.writing(path) as file:
            while file.tell() < size:
                piece = await self._pieces.fetching[0].run(lambda x: x.read(stream, subject, start))  # noqa: B023
                if piece is None:
                    raise MessageError("a part of it is missing on the hub")
                self._pieces.received += file.write(piece.content)
                start = piece.revision + 1
        return found.digest.partition("=")[2]

    async def save(
        self,
        upload: Upload,
        path: str,
        step: int,
        is_result: bool,
        common: Sequence[ByteSpan] = (),
        round_: int = 0,
    ) -> bool:
        """Stores a checkpoint or the final model, and returns whether the record now names it.

        Older checkpoints make room for it. Without room, a checkpoint is skipped with a warning,
        and the final model waits. Other members may upload shares of the `common` bytes, which they
        have after `round_`.
        """
        size = os.path.getsize(path)
        names = map(f"{upload.name}-{{}}".format, itertools.count())
        digest = await _digest(path)
        stored = Stored(upload.name, step, size, self._pieces.piece(size), digest, PROTOCOL)
        if common:
            shared = Common(stored.piece, await _digest(path, common), tuple(common), round_)
            upload = dataclasses.replace(upload, common=shared)
        while _wants(self._run_record.record, upload, stored, is_result):
            await self._delete_abandoned()
            space = await self._run(disk.space_of)
            lacking = 0 if space.free is None else max(round(size * OVERHEAD) - space.free, 0)
            if not lacking:
                upload = dataclasses.replace(upload, name=next(names))
                stored = dataclasses.replace(stored, name=upload.name)
                with contextlib.suppress(HubFullError):
                    if await self._upload(upload, stored, path, is_result):
                        return True
                    continue
            if not space.is_full and await self._make_room(lacking, is_result):
                continue
            what = "the final model waits" if is_result else "it keeps no new checkpoint"
            cause = disk.FULL if space.is_full else disk.OVER_BUDGET
            self._warn(f"the hub has no room for {decimal(size)}, so {what}: {cause}")
            if not is_result:
                break
            await asyncio.sleep(FULL_SECONDS)
        return False

    async def _give_way(self) -> None:
        async with self._turn:
            deadline = now() + YIELD_SECONDS
            while self._is_busy() and now() < deadline:
                await asyncio.sleep(YIELD_SECONDS / 5)

    async def _upload(self, upload: Upload, stored: Stored, path: str, is_result: bool) -> bool:
        unused = list[Stored]()
        give_way = None if is_result else self._give_way

        def begin(old: RunState | None) -> RunState | None:
            if old is None or not _wants(old, upload, stored, is_result):
                return None
            return dataclasses.replace(old, uploads=(*_without(old, upload).uploads, upload))

        def end(old: RunState | None) -> RunState | None:
            if (
                old is None
                or upload not in old.uploads
                or not _wants(old, upload, stored, is_result)
            ):
                return None
            if is_result:
                return dataclasses.replace(
                    old, step=stored.step, result=stored, checkpoints=(), uploads=()
                )
            every = (*old.checkpoints, stored)
            unused[:] = every[:-KEPT_CHECKPOINTS]
            return dataclasses.replace(_without(old, upload), checkpoints=every[-KEPT_CHECKPOINTS:])

        try:
            if await self._run_record.swap(begin):
                parts = parts_of(self._prefix + stored.name, path, stored.size, stored.piece)
                if upload.common is None:
                    await self._pieces.store(parts, stored.piece, give_way)
                else:
                    await self._store_together(upload, parts, stored.piece, give_way)
                await self._run_record.swap(end)
        except HubFullError:
            await self._purge(stored.name)  # A hub without space would refuse the change of record.
            await self._abandon(upload)
            raise
        record = self._run_record.record
        if record is None or stored not in (*record.checkpoints, record.result):
            await self._abandon(upload)
            return False
        for each in unused:
            await self._delete(each)
        if is_result:
            await self._delete_all_but(stored)
        return True

    async def _store_together(
        self,
        upload: Upload,
        parts: list[FilePiece],
        piece: int,
        give_way: Callable[[], Awaitable[None]] | None,
    ) -> None:
        """Uploads this peer's share, and then what is missing, until the hub has every piece."""
        began = now()
        documents = self._documents
        subject = self._prefix + upload.name

        async def missing() -> list[FilePiece]:
            lacking = await documents.lacking(documents.files, subject, range(len(parts)))
            return [parts[i] for i in lacking]

        async def await_others() -> None:
            while await missing():
                await before_poll(began, [])
                await asyncio.sleep(len(parts) / LISTED_PER_SECOND)

        of_others = {*_common_pieces(upload)} - {*self._share(upload, upload.peer)}
        own = [part for part in parts if part.number not in of_others]
        await self._pieces.store_shared(own, piece, give_way)
        # Go backwards, so that a slow member's pieces are uploaded from both ends.
        rest = self._pieces.store_shared((await missing())[::-1], piece, give_way)
        await first_of(rest, await_others())

    async def announced(self, round_: int) -> Upload | None:
        """Waits for the upload of the checkpoint that follows a round. None if it does not come."""
        deadline = now() + ANNOUNCE_SECONDS
        while (record := self._run_record.record) and now() < deadline:
            for upload in record.uploads:
                if upload.common and upload.common.round == round_:
                    return upload
            if record.is_last or not record.saving or record.saving.round != round_:
                break
            await asyncio.sleep(YIELD_SECONDS / 5)
        return None

    async def contribute(self, upload: Upload, peer: str, path: str) -> None:
        """Uploads the share of `peer` in another's upload, if `path` has the same common bytes."""
        if (common := upload.common) is None or await _digest(path, common.spans) != common.digest:
            return

        async def while_listed() -> None:
            while self._is_listed(upload):
                await asyncio.sleep(YIELD_SECONDS)

        parts = [FilePiece(self._prefix + upload.name, path, i) for i in self._share(upload, peer)]
        give_way = self._give_way if common.round else None
        with contextlib.suppress(HubFullError):  # The upload's owner makes room.
            store = self._pieces.store_shared(parts, max(common.piece, 1), give_way)
            await first_of(store, while_listed())
        await self._run_record.refresh()
        if not self._is_listed(upload):
            await self._abandon(upload)  # These pieces may have arrived after its deletion.

    def _is_listed(self, upload: Upload) -> bool:
        return self._run_record.record is not None and upload in self._run_record.record.uploads

    def _share(self, upload: Upload, peer: str) -> list[int]:
        """Returns the numbers of the common pieces that a peer uploads."""
        members = self._run_record.record.members if self._run_record.record else ()
        if peer not in members:
            return []
        return _common_pieces(upload)[members.index(peer) :: len(members)]

    async def _make_room(self, lacking: int, is_result: bool) -> bool:
        """Deletes the oldest checkpoint if that helps to free `lacking` bytes, 0 if unknown."""
        documents = self._documents
        record = self._run_record.record
        if is_result and (await self._run(lambda x: x.inspect(documents.updates))).size:
            await documents.clear(documents.updates)
            return True
        if record is None or not record.checkpoints:
            return False
        # The last checkpoint goes only if its successor is known to fit, or ends the run.
        if len(record.checkpoints) == 1 and not (lacking or is_result):
            return False
        if lacking > (await self._run(lambda x: x.inspect(documents.files))).size:
            return False
        oldest = record.checkpoints[0]

        def change(old: RunState | None) -> RunState | None:
            if old is None or old.checkpoints[:1] != (oldest,):
                return None
            return dataclasses.replace(old, checkpoints=old.checkpoints[1:])

        if await self._run_record.swap(change):
            await self._delete(oldest)
        return True

    async def _delete_abandoned(self) -> None:
        for upload in self._run_record.record.uploads if self._run_record.record else ():
            if await self._documents.lease(upload.peer) is None and self._documents.is_settled:
                await self._abandon(upload)

    async def _abandon(self, upload: Upload) -> None:
        await self._run_record.swap(
            lambda old: _without(old, upload) if old and upload in old.uploads else None
        )
        record = self._run_record.record
        kept = (*record.checkpoints, record.result) if record else ()
        if not any(x and x.name == upload.name for x in kept):
            await self._purge(upload.name)

    async def _purge(self, name: str) -> None:
        await self._run(lambda x: x.purge(self._documents.files, f"{self._prefix}{name}.*"))

    async def _delete(self, stored: Stored) -> None:
        if stored.digest is not None:
            await self._purge(stored.name)
        elif (found := await self._describe(stored.name)) is not None:
            await self._run(lambda x: x.purge(self._documents.files, self._prefix + found.nuid))

    async def _delete_all_but(self, result: Stored) -> None:
        """Frees the space of a finished run's checkpoints, updates and interrupted uploads."""
        documents = self._documents
        listed = await self._run(lambda x: x.inspect(documents.files, self._prefix + ">"))
        for name in sorted(
            {x.removeprefix(self._prefix).partition(".")[0] for x in listed.subjects}
        ):
            if name != result.name:
                await self._purge(name)
        await self._run(
            lambda x: x.purge(documents.files, self._prefix + "*")
        )  # Those of protocol 1.
        await documents.clear(documents.updates, documents.tallies)


def _wants(record: RunState | None, upload: Upload, stored: Stored, is_result: bool) -> bool:
    """Returns whether a run has use for a file. It has none for a checkpoint older than its own."""
    if record is None or record.result is not None or record.generation != upload.generation:
        return False
    return is_result or all(x.step <= stored.step for x in record.checkpoints)


def _common_pieces(upload: Upload) -> list[int]:
    """Returns the numbers of the pieces that hold only common bytes."""
    if upload.common is None:
        return []
    piece = max(upload.common.piece, 1)
    return [i for x in upload.common.spans for i in range(-(-x.start // piece), x.stop // piece)]


def _without(record: RunState, upload: Upload) -> RunState:
    return dataclasses.replace(record, uploads=tuple(x for x in record.uploads if x != upload))


def _check_size(found: int, size: int) -> None:
    if found != size:
        raise MessageError(f"it has {found} bytes instead of {size}")


async def _digest(path: str, spans: Sequence[ByteSpan] | None = None) -> str:
    """Returns the SHA-256 of a file, or of some of its bytes. The lease is renewed meanwhile."""
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        for span in [ByteSpan(0, os.path.getsize(path))] if spans is None else spans:
            file.seek(span.start)
            while content := file.read(max(min(span.stop - file.tell(), 2**22), 0)):
                digest.update(content)
                await asyncio.sleep(0)
    return base64.urlsafe_b64encode(digest.digest()).decode()
