"""A run's sparse updates on the hub, and the record of which ones count in each round.

The subjects of a round begin with its name, GENERATION-ROUND. An update is stored as `NAME.PEER.i`
for each piece i, and then marked as complete by `NAME.done.PEER.DIGEST`, with the hash of
the peer's anchor. The round's `Tally` is `NAME.done.all`.
"""

import asyncio
import contextlib
import math
import os
import statistics
import time
from collections.abc import Callable, Collection, Coroutine, Sequence
from typing import Any, TypeVar

from nats.aio.client import Client
from nats.js import JetStreamContext, api, errors

from jaxdec.peers import messages, records
from jaxdec.peers.connection import Connection, cancel_all
from jaxdec.peers.records import MessageError, Record, Sharing, Tally
from jaxdec.peers.shelf import STALL_SECONDS
from jaxdec.peers.transfers import piece_size, pipelined

T = TypeVar("T")

_WRONG_SEQUENCE = (10071, 10164)  # The server's errors for a subject that is already written.


class UpdateLog:
    """Uploads, lists and downloads updates. An outage repeats only the pieces that it interrupts.

    Args:
      control: The connection for lists and tallies, which must not wait behind updates.
      sending: The connections for uploads.
      fetching: The connections for downloads.
      run: The run's name.

    Attributes:
      sent: The number of bytes uploaded.
      received: The number of bytes downloaded.
    """

    def __init__(
        self,
        control: Connection,
        sending: Sequence[Connection],
        fetching: Sequence[Connection],
        run: str,
    ):
        self._control, self._sending, self._fetching = control, sending, fetching
        self._stream, self._prefix = f"jaxdec_updates_{run}", f"jaxdec.updates.{run}."
        self._exists, self.sent, self.received = False, 0, 0

    async def share(
        self, job: Sharing, peer: str, record: Callable[[], Record | None]
    ) -> Tally | None:
        """Uploads the update of `peer`, if it has one, and downloads the others that count.

        Downloads begin as soon as an update is complete, before it is known whether it counts.

        Returns:
          The round's tally, or None if the latest `record` shows that the hub no longer keeps it.
        """
        name, began, tally = f"{job.generation}-{job.round}", time.monotonic(), None
        tasks: dict[str, asyncio.Task[Any]] = {}

        async def upload(digest: str) -> float:
            await self._upload(name, peer, digest, os.path.join(job.folder, peer))
            return time.monotonic() - began

        def is_kept() -> bool:
            if (now := record()) is None or now.result is not None:
                return False
            return now.generation == job.generation and now.round < job.round + job.kept

        def deadline(complete: Collection[str]) -> float:
            if job.digest is None:
                return job.seconds
            if not tasks[peer].done():
                return math.inf
            usual = max(job.seconds, 2 * tasks[peer].result())
            return math.inf if peer not in complete else usual * bool({*job.members} - {*complete})

        try:
            if job.digest is not None:
                tasks[peer] = asyncio.create_task(upload(job.digest))
            while tally is None and is_kept():
                digests, tally = await self._listed(name)
                for other in {*(tally.peers if tally else digests)} - {*tasks}:
                    tasks[other] = asyncio.create_task(self._download(name, other, job))
                if tally is None and (waited := time.monotonic() - began) < deadline(digests):
                    await asyncio.sleep(min(0.01 + waited / 8, 1))
                elif tally is None and (tally := await self._close(name, digests)):
                    await self.delete(f"{job.generation}-{job.round - job.kept}")
            for counted in tally.peers if tally else ():
                await tasks[counted]
            return tally
        finally:
            await cancel_all(tasks.values())

    async def _run(
        self, connection: Connection, call: Callable[[JetStreamContext], Coroutine[Any, Any, T]]
    ) -> T:
        async def operation(client: Client) -> T:
            streams = client.jetstream(timeout=STALL_SECONDS)
            if not self._exists:
                options: dict[str, Any] = {"max_msgs_per_subject": 1, "allow_direct": True}
                await streams.add_stream(
                    name=self._stream, subjects=[self._prefix + ">"], **options
                )
                self._exists = True
            return await call(streams)

        return await connection.run(operation)

    async def _read(self, connection: Connection, subject: str) -> bytes:
        async def get(streams: JetStreamContext) -> bytes:
            with contextlib.suppress(errors.NotFoundError):
                found = await streams.get_last_msg(self._stream, self._prefix + subject, True)
                return found.data or b""
            return b""

        return await self._run(connection, get)

    async def _upload(self, name: str, peer: str, digest: str, path: str) -> None:
        """Stores a peer's update for the round `name`."""
        piece = piece_size(size := os.path.getsize(path))

        async def put(lane: int, i: int) -> float:
            started, content = time.monotonic(), os.pread(file.fileno(), piece, i * piece)
            subject = f"{self._prefix}{name}.{peer}.{i}"
            await self._run(self._sending[lane], lambda x: x.publish(subject, content))
            self.sent += len(content)
            return time.monotonic() - started

        with open(path, "rb") as file:
            await pipelined(put, range(-(-size // piece)), piece)
        marker = f"{self._prefix}{name}.done.{peer}.{digest}"
        await self._run(self._control, lambda streams: streams.publish(marker))

    async def _download(self, name: str, peer: str, job: Sharing) -> None:
        """Writes a peer's update to a file. If a piece is missing, the file is left empty."""
        size, piece, path = job.size, piece_size(job.size), os.path.join(job.folder, peer)

        async def get(lane: int, i: int) -> float:
            started = time.monotonic()
            content = await self._read(self._fetching[lane], f"{name}.{peer}.{i}")
            if len(content) != min(piece, size - i * piece):
                raise MessageError
            file.seek(i * piece)
            self.received += file.write(content)
            return time.monotonic() - started

        try:
            with messages.writing(path) as file:
                await pipelined(get, range(-(-size // piece)), piece)
        except MessageError:
            os.truncate(path, 0)

    async def _listed(self, name: str) -> tuple[dict[str, str], Tally | None]:
        """Returns the digest of each peer whose update is complete, and the round's tally."""
        prefix, digests = f"{self._prefix}{name}.done.", {}
        info = await self._run(self._control, lambda x: x.stream_info(self._stream, prefix + ">"))
        for subject in (subjects := info.state.subjects or {}):
            peer, _, digest = subject.removeprefix(prefix).rpartition(".")
            with contextlib.suppress(ValueError):
                digests[records.convert(records.PeerId, peer)] = digest
        tally = prefix + "all" in subjects and await self._read(self._control, f"{name}.done.all")
        return digests, records.parse(Tally, tally) if tally else None

    async def _close(self, name: str, digests: dict[str, str]) -> Tally | None:
        """Records that these peers' updates count. Returns None if another peer was first."""
        peers = tuple(sorted(digests))
        tally = Tally(peers, statistics.mode(digests[x] for x in peers) if peers else None)
        subject = f"{self._prefix}{name}.done.all"
        if_new = {api.Header.EXPECTED_LAST_SUBJECT_SEQUENCE.value: "0"}

        async def create(streams: JetStreamContext) -> Tally | None:
            try:
                await streams.publish(subject, records.encode(tally), headers=if_new)
            except errors.APIError as error:
                if error.err_code in _WRONG_SEQUENCE:
                    return None
                raise
            return tally

        return await self._run(self._control, create)

    async def delete(self, name: str = "*") -> None:
        """Deletes one round, or all of them."""

        async def purge(client: Client) -> None:
            with contextlib.suppress(errors.NotFoundError):
                await client.jetstream().purge_stream(
                    self._stream, subject=f"{self._prefix}{name}.>"
                )

        await self._control.run(purge)
