"""A run's documents on the hub: its record, terms, seats, leases, history and data counter."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from nats.aio.client import Client
from nats.js import api, errors
from nats.js.kv import KeyValue

from jaxdec.errors import ConfigError
from jaxdec.peers import PROTOCOL, records
from jaxdec.peers.connection import Connection
from jaxdec.peers.invitation import Invitation
from jaxdec.peers.records import LEASE_SECONDS, Entry, Lease, MessageError, Record

T = TypeVar("T")

SETTLE_SECONDS = 3.0  # After an outage, peers have this long to renew their leases.
RUNS, LEASES = "jaxdec_runs", "jaxdec_leases"  # Key-value buckets that all runs share.
TURNS = "jaxdec_turns"  # A stream that only serves to detect duplicates.
TURN_SECONDS = 2.0
_AT_ONCE = 64  # The number of keys that are read concurrently.


def subjects_of(member: str) -> list[str]:
    """Returns the subjects to which a member may publish. They include only its own leases."""
    return ["jaxdec.>", "$JS.>", "$O.>", "_INBOX.>", f"$KV.{RUNS}.>", f"$KV.{LEASES}.{member}.>"]


class Board:
    """Reads and changes the documents of all runs on a hub. Operations wait out an outage.

    Args:
      invitation: The hub and the credentials.
      run: The run to take part in, or None to only read.

    Attributes:
      connection: Is used for nothing else, so that no lease waits behind a model.
      changed: Is set when another peer announces a change of the run's record.
    """

    def __init__(self, invitation: Invitation, run: str | None = None):
        self.connection, self.changed = Connection(invitation, self._prepare), asyncio.Event()
        self._run, self._counter = run, f"jaxdec_blocks_{run}"
        self._buckets: dict[str, KeyValue] = {}

    async def _prepare(self, client: Client) -> None:
        async def on_change(_: object) -> None:
            self.changed.set()

        streams = client.jetstream()
        leases: dict[str, Any] = {"ttl": LEASE_SECONDS, "storage": api.StorageType.MEMORY}
        for bucket, options in ((RUNS, {}), (LEASES, leases)):
            try:
                self._buckets[bucket] = await streams.key_value(bucket)
            except errors.NotFoundError:
                self._buckets[bucket] = await streams.create_key_value(bucket=bucket, **options)
        if self._run is None:
            return
        turns: dict[str, Any] = {"duplicate_window": TURN_SECONDS, "storage": leases["storage"]}
        for name, subject, options in (
            (self._counter, f"jaxdec.blocks.{self._run}", {}),
            (TURNS, "jaxdec.turns", turns),
        ):
            try:
                await streams.stream_info(name)
            except errors.NotFoundError:
                await streams.add_stream(name=name, subjects=[subject], max_msgs=1, **options)
        await client.subscribe(f"jaxdec.changed.{self._run}", cb=on_change)
        self.changed.set()  # Announcements during an outage are lost.

    @property
    def is_settled(self) -> bool:
        """Whether a missing lease means anything, which it does not just after an outage."""
        since = self.connection.since
        is_first = self.connection.opened == 1
        return since is not None and (is_first or time.monotonic() > since + SETTLE_SECONDS)

    async def read(self, kind: type[T], key: str, bucket: str = RUNS) -> tuple[T | None, int]:
        """Returns a document and its revision, or (None, 0) if there is none."""

        async def get(_: Client) -> tuple[T | None, int]:
            try:
                found = await self._buckets[bucket].get(key)
            except errors.KeyNotFoundError:
                return None, 0
            return records.parse(kind, found.value or b""), found.revision or 0

        return await self.connection.run(get)

    async def write(self, key: str, document: Any, bucket: str = RUNS) -> None:
        """Writes a document, whatever the key holds."""
        await self.connection.run(
            lambda _: self._buckets[bucket].put(key, records.encode(document))
        )

    async def replace(self, key: str, document: Any, revision: int) -> int | None:
        """Writes a document if the key is still at `revision`, and returns its new revision."""

        async def update(_: Client) -> int | None:
            with contextlib.suppress(errors.KeyWrongLastSequenceError):
                return await self._buckets[RUNS].update(key, records.encode(document), revision)
            return None

        return await self.connection.run(update)

    async def check_protocol(self, run: str) -> None:
        """Raises a `ConfigError` if the run's peers speak another version of the protocol."""
        if run == self._run:
            await self.replace(f"{run}.protocol", PROTOCOL, 0)
        if (found := (await self.read(int, f"{run}.protocol"))[0]) != PROTOCOL:
            raise ConfigError(
                f"the run {run!r} uses protocol {found}, but this version of jaxdec uses "
                f"{PROTOCOL}; install the version that its peers have"
            )

    async def announce(self) -> None:
        """Makes the other peers read the record now, instead of at their next poll."""
        await self.connection.run(lambda client: client.publish(f"jaxdec.changed.{self._run}"))

    async def take_turn(self, purpose: str) -> bool:
        """Returns whether no other peer has taken a turn for `purpose` within `TURN_SECONDS`."""
        headers = {api.Header.MSG_ID.value: f"{self._run}.{purpose}"}
        answer = await self.connection.run(
            lambda client: client.jetstream().publish("jaxdec.turns", headers=headers)
        )
        return not answer.duplicate

    async def claim(self) -> int:
        """Increments the data counter, and returns its value, which no other call gets."""
        subject = f"jaxdec.blocks.{self._run}"
        return (await self.connection.run(lambda client: client.jetstream().publish(subject))).seq

    async def claimed(self) -> int:
        """Returns the value of the data counter."""
        info = await self.connection.run(lambda x: x.jetstream().stream_info(self._counter))
        return info.state.last_seq

    async def lease(self, peer: str, run: str | None = None) -> Lease | None:
        """Returns a peer's lease, or None if it has no valid one."""
        with contextlib.suppress(MessageError):
            found, _ = await self.read(Lease, f"{peer}.{run or self._run}", LEASES)
            return found if found is not None and found.peer == peer else None
        return None

    async def leases(self, run: str | None = None) -> list[Lease]:
        """Returns the leases of all live peers."""
        keys = await self._keys(LEASES, f"*.*.{run or self._run}")
        found = await _gather(lambda key: self.lease(key.rpartition(".")[0], run), keys)
        return [each for each in found if each is not None]

    async def renew(self, lease: Lease) -> None:
        """Writes this peer's lease."""
        await self.write(f"{lease.peer}.{self._run}", lease, LEASES)

    async def release(self, peer: str) -> None:
        """Deletes this peer's lease."""
        await self.connection.run(lambda _: self._buckets[LEASES].delete(f"{peer}.{self._run}"))

    async def history(self, first: int, end: int) -> list[Entry]:
        """Returns the entries from `first` until before `end`, which excludes the newest one."""
        keys = [f"{self._run}.history.{i}" for i in range(first, end)]
        found = await _gather(lambda key: self.read(Entry, key), keys)
        return [entry for entry, _ in found if entry is not None]

    async def runs(self) -> dict[str, Record]:
        """Returns the records of all runs by name."""
        found = {}
        for key in await self._keys(RUNS, "*.record"):
            await self.check_protocol(run := key.partition(".")[0])
            if (record := (await self.read(Record, key))[0]) is not None:
                found[run] = record
        return found

    async def _keys(self, bucket: str, pattern: str) -> list[str]:
        prefix = f"$KV.{bucket}."
        info = await self.connection.run(
            lambda client: client.jetstream().stream_info(f"KV_{bucket}", prefix + pattern)
        )
        return sorted(subject.removeprefix(prefix) for subject in info.state.subjects or ())


async def _gather(read: Callable[[str], Any], keys: Sequence[str]) -> list[Any]:
    found = []
    for i in range(0, len(keys), _AT_ONCE):
        found += await asyncio.gather(*map(read, keys[i : i + _AT_ONCE]))
    return found
