"""A run's documents on the hub: its record, settings, indices, leases, history and data counter."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any

from jaxdec.contrib.peers.protocol import PROTOCOL, records
from jaxdec.contrib.peers.protocol.connection import HubConnection
from jaxdec.contrib.peers.protocol.records import (
    LEASE_SECONDS,
    HistoryEntry,
    MessageError,
    PeerLease,
    Share,
)
from jaxdec.contrib.peers.protocol.session import HubStream, Session
from jaxdec.contrib.peers.protocol.tasks import all_of, now
from jaxdec.errors import ConfigError

SETTLE_SECONDS = 3.0  # After an outage, peers have this long to renew their leases.
TURN_SECONDS = 2.0
_AT_ONCE = 64  # The number of keys that are read concurrently.

# All runs share these streams. The first two have the layout of NATS's key-value buckets.
_RUNS = "$KV.jaxdec_runs."
_LEASES = "$KV.jaxdec_leases."
RUNS = HubStream("KV_jaxdec_runs", (_RUNS + ">",))
LEASES = HubStream("KV_jaxdec_leases", (_LEASES + ">",), lifetime=LEASE_SECONDS)
TURNS = HubStream("jaxdec_turns", ("jaxdec.turns",), lifetime=TURN_SECONDS)


def subjects_of(member: str) -> list[str]:
    """Returns the subjects to which a member may publish. They include only its own leases."""
    return ["jaxdec.>", "$JS.>", "$O.>", "_INBOX.>", f"{_RUNS}>", f"{_LEASES}{member}.>"]


async def run_names(connection: HubConnection) -> list[str]:
    """Returns the names of the runs on a hub."""
    found = await connection.run(lambda x: x.inspect(RUNS, f"{_RUNS}*.protocol"))
    return [subject.removeprefix(_RUNS).partition(".")[0] for subject in found.subjects]


class Documents:
    """Reads and changes the documents of one run. Operations wait out an outage.

    Attributes:
      connection: Carries no models, so that no lease waits behind one.
      run: The run's name.
      files: The stream of its checkpoints and its final model.
      updates: The stream of its updates.
      tallies: The stream that says which updates count. It is a stream of its own, because a small
        message would keep the server from freeing the file that it shares with old updates.
    """

    def __init__(self, connection: HubConnection, run: str):
        self.connection = connection
        self.run = run
        self._counter = HubStream(f"jaxdec_blocks_{run}", (f"jaxdec.blocks.{run}",))
        subjects = f"$O.jaxdec_models_{run}.C.>", f"$O.jaxdec_models_{run}.M.>"
        self.files = HubStream(f"OBJ_jaxdec_models_{run}", subjects, is_bulk=True)
        self.updates = HubStream(
            f"jaxdec_updates_{run}", (f"jaxdec.updates.{run}.>",), is_bulk=True
        )
        self.tallies = HubStream(f"jaxdec_tallies_{run}", (f"jaxdec.tallies.{run}.>",))
        self._own = self.files, self.updates, self.tallies, self._counter

    @property
    def is_settled(self) -> bool:
        """Whether a missing lease means anything, which it does not just after an outage."""
        since = self.connection.since
        is_first = self.connection.opened == 1
        return since is not None and (is_first or now() > since + SETTLE_SECONDS)

    async def create(self) -> None:
        """Creates the streams that are missing."""

        async def create(session: Session) -> None:
            await all_of(*map(session.create, (RUNS, LEASES, TURNS, *self._own)))

        await self.connection.run(create)

    async def delete(self) -> None:
        """Deletes the run. Its documents go last, so that this can be repeated after a break."""

        async def delete(session: Session) -> None:
            for stream in self._own:
                await session.delete(stream)
            await session.purge(RUNS, f"{_RUNS}{self.run}.>")

        await self.connection.run(delete)

    async def clear(self, *streams: HubStream) -> None:
        """Deletes all messages of some streams."""

        async def clear(session: Session) -> None:
            for stream in streams:
                await session.purge(stream, stream.subjects[0])

        await self.connection.run(clear)

    async def lacking(self, stream: HubStream, subject: str, pieces: Iterable[int]) -> list[int]:
        """Returns the numbers among `pieces` that the hub does not have under a subject."""
        listed = await self.connection.run(lambda x: x.inspect(stream, f"{subject}.*"))
        found = {*listed.subjects}
        return [i for i in pieces if f"{subject}.{i}" not in found]

    async def size(self) -> int:
        """Returns the bytes of the run's checkpoints, final model and updates."""

        async def add(session: Session) -> int:
            return sum([(await session.inspect(x)).size for x in (self.files, self.updates)])

        return await self.connection.run(add)

    async def read[T](self, kind: type[T], key: str) -> tuple[T | None, int]:
        """Returns a document and its revision, or (None, 0) if there is none."""
        found = await self.connection.run(lambda x: x.read(RUNS, f"{_RUNS}{self.run}.{key}"))
        return (None, 0) if found is None else (records.parse(kind, found.content), found.revision)

    async def write(
        self, key: str, document: Any, after: int | None = None, opened: int | None = None
    ) -> int | None:
        """Writes a document, and returns its new revision, or None if a condition does not hold.

        Args:
          key: The document's name within the run.
          document: Anything that `records.encode` takes.
          after: The revision that the document must have, or 0 if there must be none.
          opened: The session in which that revision was read. It may mean something else in a later
            one, if the hub has lost its store.
        """

        async def write(session: Session) -> int | None:
            if opened not in (None, self.connection.opened):
                return None
            return await session.write(f"{_RUNS}{self.run}.{key}", records.encode(document), after)

        return await self.connection.run(write)

    async def agree[T](self, kind: type[T], key: str, proposed: T) -> T:
        """Returns a document. If there is none yet, the first proposal becomes it."""
        while (found := (await self.read(kind, key))[0]) is None:
            await self.write(key, proposed, after=0)
        return found

    def check_protocol(self, found: int | None) -> None:
        """Raises a `ConfigError` if a run of the protocol `found` cannot be read."""
        if found is not None and found > PROTOCOL:
            raise ConfigError(
                f"the run {self.run!r} uses protocol {found}, but this version of jaxdec uses "
                f"{PROTOCOL}; install the version that its peers have"
            )

    async def watch(self, session: Session, changed: asyncio.Event) -> None:
        """Sets `changed` whenever another peer announces a change of the run's record."""

        async def on_change(_: bytes) -> None:
            changed.set()

        await session.subscribe(f"jaxdec.changed.{self.run}", on_change)
        changed.set()  # Announcements from before this session are lost.

    async def announce(self) -> None:
        """Makes the other peers read the record now, instead of at their next poll."""
        await self.connection.run(lambda x: x.announce(f"jaxdec.changed.{self.run}"))

    async def take_turn(self, purpose: str) -> bool:
        """Returns whether no other peer has taken a turn for `purpose` within `TURN_SECONDS`."""
        name = f"{self.run}.{purpose}"
        subject = TURNS.subjects[0]
        return await self.connection.run(lambda x: x.write(subject, b"", unique=name)) is not None

    async def claim(self) -> int:
        """Increments the data counter, and returns its value, which no other call gets."""
        return await self.connection.run(lambda x: x.write(self._counter.subjects[0], b"")) or 0

    async def claimed(self) -> int:
        """Returns the value of the data counter."""
        return (await self.connection.run(lambda x: x.inspect(self._counter))).revision

    async def lease(self, peer: str) -> PeerLease | None:
        """Returns a peer's lease, or None if it has no valid one."""
        found = await self.connection.run(lambda x: x.read(LEASES, self._lease_of(peer)))
        with contextlib.suppress(MessageError):
            if (
                found is not None
                and (lease := records.parse(PeerLease, found.content)).peer == peer
            ):
                return lease
        return None

    async def leases(self) -> list[PeerLease]:
        """Returns the leases of all live peers."""
        listed = await self.connection.run(lambda x: x.inspect(LEASES, self._lease_of("*.*")))
        peers = [x.removeprefix(_LEASES).rpartition(".")[0] for x in listed.subjects]
        return [each for each in await _gather(self.lease, peers) if each is not None]

    async def renew(self, lease: PeerLease) -> None:
        """Writes this peer's lease."""
        content = records.encode(lease)
        await self.connection.run(lambda x: x.write(self._lease_of(lease.peer), content))

    async def release(self, peer: str) -> None:
        """Empties this peer's lease."""
        await self.connection.run(lambda x: x.write(self._lease_of(peer), b""))

    def _lease_of(self, peer: str) -> str:
        return f"{_LEASES}{peer}.{self.run}"

    async def shares(self) -> list[Share]:
        """Returns the work of all peers that the run has had."""
        prefix = f"{_RUNS}{self.run}."
        listed = await self.connection.run(lambda x: x.inspect(RUNS, f"{prefix}work.>"))
        keys = [subject.removeprefix(prefix) for subject in listed.subjects]
        found = await _gather(lambda key: self.read(Share, key), keys)
        return [share for share, _ in found if share is not None]

    async def history(self, first: int, end: int) -> list[HistoryEntry]:
        """Returns the entries from `first` until before `end`, which excludes the newest one."""
        keys = [f"history.{i}" for i in range(first, end)]
        found = await _gather(lambda key: self.read(HistoryEntry, key), keys)
        return [entry for entry, _ in found if entry is not None]


async def _gather[T](read: Callable[[str], Coroutine[Any, Any, T]], keys: Sequence[str]) -> list[T]:
    found = []
    for i in range(0, len(keys), _AT_ONCE):
        found += await all_of(*map(read, keys[i : i + _AT_ONCE]))
    return found
