"""A peer's copy of the run's record, and its place in the run across outages of the hub."""

import asyncio
from collections.abc import Callable
from typing import Any

from jaxdec.contrib.peers.protocol import PROTOCOL
from jaxdec.contrib.peers.protocol.documents import Documents
from jaxdec.contrib.peers.protocol.records import RunId, RunState
from jaxdec.contrib.peers.protocol.session import Session
from jaxdec.contrib.peers.protocol.tasks import first_of
from jaxdec.errors import ConfigError, HostsError

Change = Callable[[RunState | None], RunState | None]


class RunRecord:
    """Registers a run on the hub, reads its record, and changes that by compare-and-swap.

    Args:
      documents: The run's documents.
      proposed: The identifier that the run gets if the hub does not know it.
      publish: Receives each new record, or None if the hub has lost it.

    Attributes:
      record: The latest record that was read or written.
      id: The identifier of the run, which tells it from earlier runs of the same name.
    """

    def __init__(
        self, documents: Documents, proposed: str, publish: Callable[[RunState | None], None]
    ):
        self._documents = documents
        self._publish = publish
        self.record: RunState | None = None
        self.id = proposed
        self._shared_settings: dict[str, Any] | None = None
        self._revision = 0
        self._connection_at_read = 0  # The session in which the record was read.
        self._registered_in = 0  # The one in which the run was registered.
        self._lock = asyncio.Lock()

    async def register(self) -> None:
        """Writes what the hub lacks of the run, once per session, since its store may be new."""
        connection = self._documents.connection

        async def attempt(session: Session) -> None:
            # Start again after an outage: a write would wait for ever for a stream that was lost.
            opened = connection.opened
            await first_of(self._register(is_first=not self._registered_in), session.wait_closed())
            if not session.is_connected:
                raise ConnectionError("the connection was closed")
            self._registered_in = opened

        async with self._lock:
            while connection.opened != self._registered_in:
                await connection.run(attempt)

    async def _register(self, is_first: bool) -> None:
        documents = self._documents
        await documents.create()
        known = (await documents.read(RunId, "id"))[0] or RunId(None)
        if self.id in known.deleted:
            raise ConfigError(
                f"the run {documents.run!r} that this peer has trained was deleted from the hub; "
                "use a new workdir, with restore= set to the old one if its model is to be kept"
            )
        documents.check_protocol(found := await documents.agree(int, "protocol", PROTOCOL))
        if found < PROTOCOL:
            if old := [x.name for x in await documents.leases() if x.protocol < PROTOCOL]:
                raise ConfigError(
                    f"the run {documents.run!r} has peers with an older jaxdec "
                    f"({', '.join(old[:3])}); stop them and upgrade them, and the run continues"
                )
            await documents.write("protocol", PROTOCOL)
        while True:
            named, revision = await documents.read(RunId, "id")
            if named is not None and named.id is not None:
                break
            await documents.write("id", RunId(self.id, known.deleted), after=revision)
        self.id = named.id
        if not is_first and self._shared_settings not in (
            None,
            await self.shared_settings(self._shared_settings),
        ):
            raise HostsError(
                f"the hub has lost the run {documents.run!r}, and other peers have started a "
                "new one of that name; run the same command again to join it"
            )

    async def shared_settings(self, proposed: dict[str, Any] | None) -> dict[str, Any] | None:
        """Returns what the run's peers must have in common. The first proposal holds."""
        if proposed is None:
            found = (await self._documents.read(dict, "terms"))[0]
        else:
            found = await self._documents.agree(dict, "terms", proposed)
        self._shared_settings = self._shared_settings or found
        return found

    @property
    def is_fresh(self) -> bool:
        """Whether the record was read in the current session."""
        return self._connection_at_read == self._documents.connection.opened

    async def refresh(self) -> None:
        """Reads the record."""
        while True:
            await self.register()
            found = await self._documents.read(RunState, "record")
            if self._registered_in == self._documents.connection.opened:
                return self._learn(*found)

    def _learn(self, record: RunState | None, revision: int) -> None:
        # Ignore older revisions, because replies arrive out of order. After reconnecting, accept
        # them: the hub may have lost its latest writes.
        if revision > self._revision or not self.is_fresh:
            self.record = record
            self._revision = revision
            self._connection_at_read = self._documents.connection.opened
            self._publish(record)

    async def swap(self, change: Change) -> bool:
        """Replaces the record by `change(record)` unless that is None, and says whether it did."""
        while (new := change(self.record)) is not None:
            if revision := await self._documents.write(
                "record", new, self._revision, self._connection_at_read
            ):
                self._learn(new, revision)
                await self._documents.announce()
                return True
            await self.refresh()
            if self.record == new:  # The write has succeeded, and an outage has lost the answer.
                return True
        return False


async def delete_run(documents: Documents) -> None:
    """Deletes a run, and remembers its identifier, so that no workdir brings it back."""
    known = (await documents.read(RunId, "id"))[0] or RunId(None)
    await documents.delete()
    await documents.write("id", RunId(None, (*known.deleted, *filter(None, [known.id]))[-100:]))
