"""A run's updates and tallies on the hub: their subjects, and when they are deleted.

The subjects of a round begin with its name, GENERATION-ROUND. An update is stored as `NAME.PEER.i`
for each piece i. In the stream of tallies, it is then offered to that round or to a later one by
`NAME.PEER.MARK`, where MARK is the `UpdateDeclaration` in hexadecimal. A peer that skips a round
writes `NAME.PEER.none` instead. The round's `Tally` is `NAME.all`.
"""

import collections
import contextlib
import functools
from collections.abc import Callable
from typing import NamedTuple

from jaxdec.contrib.peers.protocol import records
from jaxdec.contrib.peers.protocol.documents import Documents
from jaxdec.contrib.peers.protocol.records import Tally
from jaxdec.contrib.peers.protocol.session import Session
from jaxdec.contrib.peers.protocol.tallies import Sharing, UpdateDeclaration
from jaxdec.contrib.peers.protocol.tasks import all_of

MEAN = "mean"  # Takes the place of a peer's name for the mean of dense updates.
_SKIPS = "none"


class Listing(NamedTuple):
    """A round's tally, or until it has one, its marks and the peers that skip it."""

    marks: dict[str, UpdateDeclaration]
    skipping: set[str]
    tally: Tally | None = None


@functools.lru_cache(1024)  # Each poll lists all marks of the round again.
def _parse_mark(hexadecimal: str) -> UpdateDeclaration:
    return records.parse(UpdateDeclaration, bytes.fromhex(hexadecimal))


class UpdateStore:
    """Writes and lists marks and tallies, and deletes updates. `name` is that of a round."""

    def __init__(self, documents: Documents):
        self._run = documents.connection.run
        self._updates = documents.updates
        self._tallies = documents.tallies
        self._prefix = self._updates.subjects[0].removesuffix(">")
        self._marks = self._tallies.subjects[0].removesuffix(">")

    def subject(self, name: str, peer: str) -> str:
        """Returns the beginning of the subjects of an update's pieces."""
        return f"{self._prefix}{name}.{peer}"

    async def mark(self, name: str, peer: str, mark: UpdateDeclaration | None) -> None:
        """Offers a complete update to a round, or with None, skips the round."""
        text = _SKIPS if mark is None else records.encode(mark).hex()
        await self._run(lambda x: x.write(f"{self._marks}{name}.{peer}.{text}", b""))

    async def listed(self, name: str) -> Listing:
        """Returns what the hub has of a round."""
        prefix = f"{self._marks}{name}."
        found = Listing({}, set())
        subjects = (await self._run(lambda x: x.inspect(self._tallies, prefix + ">"))).subjects
        if prefix + "all" in subjects:
            return found._replace(tally=await self.tally(name))
        for subject in subjects:
            peer, _, mark = subject.removeprefix(prefix).rpartition(".")
            with contextlib.suppress(ValueError):
                peer = records.convert(records.PeerId, peer)
                if mark == _SKIPS:
                    found.skipping.add(peer)
                else:  # The last round can have a late update, and the one that replaces it.
                    new = _parse_mark(mark)
                    old = found.marks.get(peer, new)
                    found.marks[peer] = max(new, old, key=lambda x: x.origin)
        return found

    async def tally(self, name: str) -> Tally | None:
        """Returns a round's tally, or None if it has none."""
        found = await self._run(lambda x: x.read(self._tallies, f"{self._marks}{name}.all"))
        return found and records.parse(Tally, found.content)

    async def close(self, name: str, tally: Tally, may_write: Callable[[], bool]) -> bool:
        """Writes a round's tally, unless another peer was first. Returns whether it did."""

        async def write(session: Session) -> int | None:
            if not may_write():
                return None
            return await session.write(f"{self._marks}{name}.all", records.encode(tally), after=0)

        return bool(await self._run(write))

    async def delete(self, name: str, peer: str) -> None:
        """Deletes one update, or a mean."""
        await self._run(lambda x: x.purge(self._updates, f"{self.subject(name, peer)}.*"))

    async def _delete_tallied(self, generation: int, round_: int, tally: Tally) -> None:
        """Deletes a tally's updates. Others with its round's name may be on their way."""
        names = {x: f"{generation}-{tally.origin(x, round_)}" for x in tally.resolved}
        await all_of(*(self.delete(name, peer) for peer, name in names.items()))

    async def keep_only_mean(self, generation: int, round_: int) -> None:
        """Deletes a round's updates if it has a mean, which is all that a peer needs later."""
        tally = await self.tally(f"{generation}-{round_}")
        if tally is not None and tally.owners:
            await self._delete_tallied(generation, round_, tally)

    async def expire(self, generation: int, round_: int) -> None:
        """Deletes all that belongs to a round."""
        name = f"{generation}-{round_}"
        if (tally := await self.tally(name)) is not None:
            if tally.owners:
                await self.delete(name, MEAN)
            else:
                await self._delete_tallied(generation, round_, tally)
        await self._run(lambda x: x.purge(self._tallies, f"{self._marks}{name}.>"))

    async def trim(self, job: Sharing, budget: float) -> bool:
        """Deletes the oldest updates beyond `budget` bytes, and returns whether there were any.

        Their tallies stay, so that a peer that is behind finds out what it has missed.
        """

        async def is_over() -> bool:
            return (await self._run(lambda x: x.inspect(self._updates))).size > budget

        if not await is_over():
            return False
        first = job.round - job.needed
        stored = await self._stored()
        late = await self._late(job, first)
        is_deleted = False
        for name in sorted(stored, key=lambda name: (len(name), name)):
            generation, _, round_ = name.partition("-")
            if generation == str(job.generation) and round_.isdecimal() and int(round_) >= first:
                continue
            if name in late:
                await all_of(*(self.delete(name, x) for x in sorted(stored[name] - late[name])))
                is_deleted |= bool(stored[name] - late[name])
            else:
                await self._run(lambda x: x.purge(self._updates, f"{self._prefix}{name}.>"))  # noqa: B023
                is_deleted = True
            if not await is_over():
                break
        return is_deleted

    async def _stored(self) -> dict[str, set[str]]:
        """Returns the peers whose updates the hub has under each name, with `MEAN` for a mean."""
        found = collections.defaultdict[str, set[str]](set)
        for pattern in (f"{self._prefix}*.*.*.0", f"{self._prefix}*.{MEAN}.0"):
            listed = await self._run(lambda x: x.inspect(self._updates, pattern))  # noqa: B023
            for subject in listed.subjects:
                name, _, peer = subject.removeprefix(self._prefix).removesuffix(".0").partition(".")
                found[name].add(peer)
        return found

    async def _late(self, job: Sharing, first: int) -> dict[str, set[str]]:
        """Returns the peers whose updates of each name are offered to a round from `first` on."""
        found = collections.defaultdict[str, set[str]](set)
        rounds = range(max(first, 0), job.round + 2 * job.fragments + 1)
        for listing in await all_of(*(self.listed(job.name(x)) for x in rounds)):
            origins = {peer: mark.origin for peer, mark in listing.marks.items()}
            for peer, origin in (listing.tally.origins if listing.tally else origins).items():
                found[job.name(origin)].add(peer)
        return found
