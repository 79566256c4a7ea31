"""The exact average of a round's updates, of which each peer computes one slice.

An owner downloads its slice of every update that counts, and uploads their weighted mean as
`NAME.mean.i` for each piece i. The first write of a piece holds, and all peers apply what the hub
has, so substitutes can compute the pieces that are missing. A peer uploads 1 + 1/n updates and
downloads 2 − 2/n if there are n owners. An owner adds its rounding error to its next update.
"""

import asyncio
import math
import os
import struct
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import numpy as np

from jaxdec.contrib.peers.protocol import messages, update_store
from jaxdec.contrib.peers.protocol.dense import DenseCodec, Mean, chunks
from jaxdec.contrib.peers.protocol.documents import Documents
from jaxdec.contrib.peers.protocol.pieces import FilePiece, Pieces
from jaxdec.contrib.peers.protocol.records import MessageError, Tally
from jaxdec.contrib.peers.protocol.tallies import Sharing
from jaxdec.contrib.peers.protocol.tasks import before_poll, cancel_all, now

MEAN = "mean"  # The file with the encoded mean, in the round's folder.
_ERRORS = "errors"  # The file with what this peer adds to its next update, if it has owned a slice.
_PLACE = struct.Struct("<QQ")  # Before each array in that file: its first entry, and its length.
GRACE_SECONDS = 2.0  # The least time that an owner, and then each substitute, has for a slice.
SUBSTITUTES = 3  # After this many turns, every peer computes a missing slice.
MIN_PIECE = 2**12


def piece_of(codec: DenseCodec, size: int, nodes: int, most: int) -> int:
    """Returns the bytes in a piece of an update: whole blocks, and as many for each of `nodes`."""
    block = codec.block.itemsize
    share = math.ceil(max(size / nodes, MIN_PIECE) / block)
    count = math.ceil(share / max(most // block, 1))
    return math.ceil(share / count) * block


def mean_of(job: Sharing, tally: Tally) -> Mean:
    """Returns a round's mean from the files in its folder, which may then be deleted."""
    assert job.codec is not None
    names, weights = ([MEAN], (1.0,)) if tally.owners else (tally.peers, tally.weights)
    return Mean(job.codec, [_mapped(job.path(name)) for name in names], weights)


def errors_of(job: Sharing) -> Iterator[tuple[int, np.ndarray]]:
    """Yields the rounding errors of this peer's slices, each with its first entry in an update."""
    assert job.codec is not None
    content = _mapped(job.path(_ERRORS)) if os.path.exists(job.path(_ERRORS)) else b""
    offset = 0
    while offset < len(content):
        start, count = _PLACE.unpack_from(content, offset)
        yield start, (values := np.frombuffer(content, job.codec.wide, count, offset + _PLACE.size))
        offset += _PLACE.size + values.nbytes


def _mapped(path: str) -> Any:
    return np.asarray(np.memmap(path, np.uint8, "r"))


class Slices:
    """Gets the mean of one round.

    Args:
      documents: The run's documents.
      pieces: Moves the updates.
      peer: This peer's name.
      job: The round.
      piece: The bytes in each piece of its updates.
    """

    def __init__(self, documents: Documents, pieces: Pieces, peer: str, job: Sharing, piece: int):
        assert job.codec is not None
        self._documents = documents
        self._pieces = pieces
        self._peer = peer
        self._job = job
        self._codec = job.codec
        self._size = job.size
        self._piece = piece
        self._store = update_store.UpdateStore(documents)
        self._subject = self._store.subject(job.name(), update_store.MEAN)
        self._all = range(-(-job.size // piece))
        self._provided = set[int]()  # The pieces in `MEAN` that the hub has from this peer.

    async def gather(
        self,
        tally: Tally,
        grace: float,
        is_kept: Callable[[], bool],
        with_room: Callable[[Callable[[], Awaitable[None]]], Awaitable[None]],
    ) -> None:
        """Computes this peer's slices, and gathers all slices in the file `MEAN`.

        Args:
          tally: The round's tally, which names the owners.
          grace: The seconds after which a missing slice goes to the next substitute.
          is_kept: Returns whether the hub still keeps the round.
          with_room: Repeats an upload until the hub has room for it.

        Raises:
          MessageError: The hub no longer has the round.
        """
        count = min(len(tally.owners), len(self._all))
        began = now()
        own = dict[int, asyncio.Task[None]]()
        missing = [*self._all]
        path = self._job.path(MEAN)
        try:
            while missing:
                for s in sorted({i % count for i in missing} - {*own}):
                    if now() >= began + self._turn(tally, s) * grace:
                        pieces = [i for i in missing if i % count == s]
                        own[s] = asyncio.create_task(self._provide(tally, s, pieces, with_room))
                await before_poll(began, own.values(), self._size)
                for task in [x for x in own.values() if x.done()]:
                    task.result()
                if not is_kept():
                    raise MessageError("the round is too old")
                lacking = await self._documents.lacking(
                    self._documents.updates, self._subject, missing
                )
                self._provided -= {*lacking}  # The hub may have lost them.
                new = {*missing} - {*lacking} - self._provided
                parts = [FilePiece(self._subject, path, i) for i in sorted(new)]
                missing = lacking
                await cancel_all(
                    [own.pop(s) for s in sorted({*own} - {i % count for i in missing})]
                )
                await self._pieces.fetch(self._documents.updates, parts, self._size, self._piece)
        finally:
            await cancel_all(own.values())

    def _turn(self, tally: Tally, index: int) -> int:
        """Returns how many peers have a turn at a slice before this one."""
        if self._peer not in tally.owners:
            return SUBSTITUTES
        return min((tally.owners.index(self._peer) - index) % len(tally.owners), SUBSTITUTES)

    async def _provide(
        self,
        tally: Tally,
        index: int,
        pieces: list[int],
        with_room: Callable[[Callable[[], Awaitable[None]]], Awaitable[None]],
    ) -> None:
        job = self._job
        subjects = {
            peer: self._store.subject(job.name(tally.origin(peer, job.round)), peer)
            for peer in tally.peers
            if peer != self._peer or job.mark is None
        }
        parts = [FilePiece(subjects[peer], job.path(peer), i) for i in pieces for peer in subjects]
        await self._pieces.fetch(self._documents.updates, parts, self._size, self._piece)
        path = self._job.path(f"slice{index}")
        with messages.writing(path) as file:
            for i in pieces:
                file.seek(i * self._piece)
                for values in self._rounded_mean(tally, i, is_owner=not self._turn(tally, index)):
                    file.write(values.data)
                await asyncio.sleep(0)  # Other tasks renew the lease meanwhile.
        await with_room(lambda: self._upload([FilePiece(self._subject, path, i) for i in pieces]))

    async def _upload(self, parts: list[FilePiece]) -> None:
        """Uploads pieces of the mean. Those that hold need not be downloaded."""
        first = await self._pieces.store_shared(parts, self._piece)
        with messages.writing(self._job.path(MEAN), keeps=True) as file:
            for part in first:
                file.seek(part.number * self._piece)
                file.write(self._read(part.path, part.number).data)
                self._provided.add(part.number)

    def _rounded_mean(self, tally: Tally, i: int, is_owner: bool) -> Iterator[np.ndarray]:
        """Yields the bytes of one piece of the mean."""
        codec = self._codec
        updates = [self._read(self._job.path(peer), i) for peer in tally.peers]
        mean = Mean(codec, updates, tally.weights)
        for at in chunks(codec.entries(updates[0].size)):
            values = mean.values(at.start, at.stop)
            yield (rounded := codec.encode(values))
            if is_owner and codec.is_lossy:
                self._keep_error(tally, i * codec.entries(self._piece) + at.start, values, rounded)

    def _keep_error(self, tally: Tally, start: int, mean: np.ndarray, rounded: np.ndarray) -> None:
        """Writes a rounding error, enlarged so that the next mean gets all of it.

        A peer that has worked less than most gives back less, since its next weight may be larger.
        """
        own = tally.weight(self._peer)
        factor = min(sum(tally.weights) / own, len(tally.peers))
        with np.errstate(invalid="ignore", over="ignore"):
            error = factor * (mean - self._codec.decode(rounded))
        with messages.writing(self._job.path(_ERRORS), keeps=True) as file:
            file.seek(0, os.SEEK_END)
            file.write(_PLACE.pack(start, error.size))
            file.write(error.data)

    def _read(self, path: str, i: int) -> np.ndarray:
        return np.fromfile(path, np.uint8, self._piece, offset=i * self._piece)
