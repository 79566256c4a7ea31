"""A run's checkpoints and final model, in the hub's object store."""

import asyncio
import collections
import contextlib
import io
import os
import time
from collections.abc import Callable
from typing import Any

from nats.aio.client import Client
from nats.js import JetStreamContext, api, errors
from nats.js.object_store import ObjectStore

from jaxdec.peers.connection import Connection, cancel_all, first_of
from jaxdec.peers.records import MessageError
from jaxdec.peers.shelf import STALL_SECONDS
from jaxdec.peers.transfers import MAX_IN_FLIGHT, QUEUE_SECONDS

CHUNK = 2**18
YIELD_SECONDS = 0.5  # The longest pause before each chunk of an upload that gives way.


class _Upload(io.FileIO):
    """A file whose reads, which happen in a thread, pause while `gives_way` returns True."""

    gives_way: Callable[[], bool]

    def readinto(self, buffer: Any) -> int | None:
        deadline = time.monotonic() + YIELD_SECONDS
        while self.gives_way() and time.monotonic() < deadline:
            time.sleep(0.02)
        return super().readinto(buffer)


class _Pipelined(JetStreamContext):
    """Sends several chunks per round trip. The client library waits for the hub after each one."""

    def __init__(self, client: Client):
        super().__init__(client, timeout=STALL_SECONDS)
        self.flying, self._window = collections.deque[asyncio.Task[None]](), 1

    async def publish(self, subject: str, payload: bytes = b"", *_: Any, **options: Any) -> Any:
        if options:  # The object's description has headers, and must follow all of its chunks.
            while self.flying:
                await self.flying.popleft()
            return await super().publish(subject, payload, **options)
        self.flying.append(asyncio.create_task(self._send(subject, bytes(payload))))
        while len(self.flying) >= self._window:
            await self.flying.popleft()
        return None

    async def _send(self, subject: str, chunk: bytes) -> None:
        started = time.monotonic()
        await super().publish(subject, chunk)
        change = 1 if time.monotonic() < started + QUEUE_SECONDS / 2 else -1
        self._window = min(max(self._window + change, 1), MAX_IN_FLIGHT)


class _Download(io.BufferedWriter):
    """A file that refuses to grow beyond `size` bytes."""

    size: int

    def write(self, content: Any) -> int:
        if self.tell() + len(content) > self.size:
            raise MessageError("it is larger than announced")
        return super().write(content)


class Objects:
    """Uploads and downloads files. A transfer that an outage interrupts starts again."""

    def __init__(self, sending: Connection, fetching: Connection, run: str):
        self._sending, self._fetching, self._bucket = sending, fetching, f"jaxdec_models_{run}"

    async def _store(self, client: Client, streams: JetStreamContext | None = None) -> ObjectStore:
        streams = streams or client.jetstream(timeout=STALL_SECONDS)
        try:
            return await streams.object_store(self._bucket)
        except errors.NotFoundError:
            return await streams.create_object_store(self._bucket)

    async def upload(self, name: str, path: str, gives_way: Callable[[], bool]) -> None:
        """Stores a file. The upload slows down while `gives_way` returns True."""

        async def put(client: Client) -> None:
            meta = api.ObjectMeta(name, options=api.ObjectMetaOptions(max_chunk_size=CHUNK))
            store = await self._store(client, streams := _Pipelined(client))
            try:
                with _Upload(path) as file:
                    file.gives_way = gives_way
                    await store.put(name, file, meta)  # type: ignore[arg-type]
            finally:
                await cancel_all(streams.flying)

        await self._sending.run(put)

    async def download(self, name: str, size: int, path: str) -> None:
        """Writes an object of `size` bytes to a file.

        Raises:
          MessageError: The object is missing, is damaged, or has another size.
        """

        async def watch() -> Any:
            before = -1
            while (now := os.path.getsize(path)) > before:
                before = now
                await asyncio.sleep(STALL_SECONDS)
            raise ConnectionError

        async def get(client: Client) -> None:
            store = await self._store(client)
            try:
                if (found := (await store.get_info(name)).size) != size:
                    raise MessageError(f"it has {found} bytes instead of {size}")
                with _Download(io.FileIO(path, "w")) as file:
                    file.size = size
                    await first_of(store.get(name, writeinto=file), watch())
            except (errors.NotFoundError, errors.DigestMismatchError):
                raise MessageError("it is missing or damaged") from None

        await self._fetching.run(get)

    async def delete(self, name: str) -> None:
        """Deletes an object, if it exists."""

        async def delete(client: Client) -> None:
            with contextlib.suppress(errors.NotFoundError):
                await (await self._store(client)).delete(name)

        await self._sending.run(delete)

    async def delete_chunks_except(self, name: str) -> None:
        """Frees the space of all other objects, and of uploads that were cut off."""

        async def purge(client: Client) -> None:
            streams, stream = client.jetstream(), f"OBJ_{self._bucket}"
            prefix, kept = f"$O.{self._bucket}.C.", await (await self._store(client)).get_info(name)
            for subject in (await streams.stream_info(stream, prefix + ">")).state.subjects or ():
                if subject != prefix + kept.nuid:
                    await streams.purge_stream(stream, subject=subject)

        await self._sending.run(purge)
