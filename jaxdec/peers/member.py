"""A peer's part in the protocol: its lease, its changes to the run's record, and its transfers."""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import os
import secrets
import statistics
import time
from collections.abc import Callable
from typing import Any

from jaxdec.peers import invitation
from jaxdec.peers.board import TURN_SECONDS, Board
from jaxdec.peers.connection import all_of, first_of
from jaxdec.peers.objects import Objects
from jaxdec.peers.options import Options
from jaxdec.peers.records import (
    LAG,
    Entry,
    Lease,
    MessageError,
    Record,
    Seat,
    Sharing,
    Stored,
    Tally,
)
from jaxdec.peers.shelf import Shelf
from jaxdec.peers.transfers import FetchError, Transfers
from jaxdec.peers.update_log import UpdateLog

RENEW_SECONDS = 1.0
POLL_SECONDS = 10.0  # An announcement can be lost, so the record is polled too.
START_SECONDS = 30.0  # A peer that starts tries this long to reach the hub.
KEPT_CHECKPOINTS = 2

Change = Callable[[Record | None], Record | None]


class Member:
    """Runs in the side process. The training loop calls its public coroutines through `Peer`.

    Args:
      options: The peer's options, which include the invitation.
      folder: A private folder for messages.
      emit: Sends an event, given as keywords, to the training loop.
    """

    def __init__(self, options: Options, folder: str, emit: Callable[..., None]):
        found = invitation.read(str(options.hub), "JAXDEC_HUB")
        self._options, self._folder, self._emit = options, folder, emit
        self._id, self._key = f"{found.member}.{secrets.token_hex(4)}", f"{options.run}.record"
        self._board = Board(found, options.run)
        self._shelf = Shelf(lambda number: emit(wanted=number))
        self._transfers = Transfers(found, self._board, self._shelf, self._id, self._note)
        sending, fetching = self._transfers.sending, self._transfers.fetching
        self._connections = self._board.connection, *sending, *fetching
        self._objects = Objects(sending[0], fetching[0], options.run)
        self._updates = UpdateLog(self._board.connection, sending, fetching, options.run)
        self._lease = Lease(self._id, options.name, self._transfers.identity.certificate)
        self._record: Record | None = None
        self._revision, self._seen_since = 0, self._board.connection.since
        self._is_urgent, self._is_sending = asyncio.Event(), False
        self._uploaded = self._downloaded = 0
        self._round_trips, self._turn = collections.deque[float](maxlen=5), ""

    def _note(self, text: str) -> None:
        self._emit(note=text)

    async def start(self) -> Lease:
        """Connects, takes a lease and a node index, and returns the lease."""
        await all_of(*(connection.open(START_SECONDS) for connection in self._connections))
        return await first_of(self._introduce(), self._reconnect())

    async def _reconnect(self) -> Any:
        board, *others = self._connections
        await first_of(board.keep(self._note), *(each.keep() for each in others))

    async def _introduce(self) -> Lease:
        options = self._options
        await self._board.check_protocol(options.run)
        if options.listen is not None:
            host, port = invitation.split_address("JAXDEC_LISTEN", options.listen)
            port = await self._transfers.listen(host, port, self._folder)
            address = invitation.public_address("JAXDEC_ADDRESS", options.address, host, port)
            self._lease = dataclasses.replace(self._lease, address=address)
        await self._renew()
        await self.report(node=await self._take_seat())
        await self._refresh()
        return self._lease

    async def _take_seat(self) -> int:
        """Returns the node index that this workdir had before, or else the lowest free one."""
        options, key = self._options, f"{self._options.run}.seats"
        while True:
            seats, revision = await self._board.read(tuple[Seat, ...], key)
            live = {lease.peer for lease in await self._board.leases()} - {self._id}
            taken = {seat.node for seat in seats or () if seat.peer in live}
            before = [seat.node for seat in seats or () if seat.place == (options.place or "")]
            free = next(node for node in itertools.count() if node not in taken)
            node = next(x for x in (options.node, *before, free) if x is not None)
            others = [seat for seat in seats or () if seat.node != node]
            seat = Seat(node, self._id, options.place)
            if await self._board.replace(key, [*others, seat], revision):
                return node

    async def maintain(self) -> None:
        """Keeps the connections, the lease and the record fresh. It ends only by an error."""

        async def repeat(action: Callable[[], Any], early: asyncio.Event, seconds: float) -> None:
            while True:
                early.clear()
                await action()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(seconds):
                        await early.wait()

        await first_of(
            self._reconnect(),
            repeat(self._renew, self._is_urgent, RENEW_SECONDS),
            repeat(self._refresh, self._board.changed, POLL_SECONDS),
        )

    async def close(self) -> None:
        """Gives up the lease, so that nobody waits for it to expire."""
        if self._board.connection.since is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._board.release(self._id), 2)
        await all_of(*(connection.close() for connection in self._connections))

    async def _renew(self) -> None:
        self._shelf.tidy()
        received = self._transfers.received + self._updates.received + self._downloaded
        route = "hub" if self._updates.received else self._transfers.route
        await self.report(sent=await self.traffic(), received=received, route=route)
        self._is_sending = self._shelf.transfers() > 0
        started = time.monotonic()
        await self._board.renew(self._lease)
        self._round_trips.append(time.monotonic() - started)
        self._emit(round_trip=statistics.median_low(self._round_trips))

    async def report(self, **fields: Any) -> None:
        """Updates fields of the lease. Those that decide on membership are written at once."""
        old, self._lease = self._lease, dataclasses.replace(self._lease, **fields)
        if "phase" in fields:
            self._shelf.is_joining = fields["phase"] == "joining"
        if any(
            getattr(old, x) != getattr(self._lease, x) for x in ("phase", "round", "generation")
        ):
            self._is_urgent.set()

    async def traffic(self) -> int:
        """Returns the number of bytes that this peer has sent."""
        return self._shelf.sent + self._updates.sent + self._uploaded

    async def _refresh(self) -> None:
        self._learn(*await self._board.read(Record, self._key))

    def _learn(self, record: Record | None, revision: int) -> None:
        # Answers can overtake each other. But a hub that lost power may really have gone back.
        since = self._board.connection.since
        if record is not None and (revision > self._revision or since != self._seen_since):
            self._record, self._revision, self._seen_since = record, revision, since
            self._emit(record=record)

    async def _swap(self, change: Change) -> bool:
        """Replaces the record by `change(record)` unless that is None, and says whether it did."""
        while (new := change(self._record)) is not None:
            if revision := await self._board.replace(self._key, new, self._revision):
                self._learn(new, revision)
                await self._board.announce()
                return True
            await self._refresh()
            if self._record == new:  # An outage has swallowed the confirmation.
                return True
        return False

    async def terms(self, proposed: dict[str, Any] | None = None) -> dict[str, Any] | None:
        """Returns what the run's peers must have in common. The first proposal holds."""
        key = f"{self._options.run}.terms"
        if proposed is not None:
            await self._board.replace(key, proposed, 0)
        return (await self._board.read(dict, key))[0]

    async def others(self) -> list[Lease]:
        """Returns the leases of the other peers."""
        return [lease for lease in await self._board.leases() if lease.peer != self._id]

    async def is_current(self, peer: str) -> bool:
        """Returns whether a peer is alive, and has a current model of this peer's generation."""
        lease = await self._board.lease(peer)
        return lease is not None and lease.is_current and lease.generation == self._lease.generation

    async def claim(self) -> int:
        """Returns a new value of the data counter."""
        return await self._board.claim()

    async def history(self, first: int, end: int) -> list[Entry]:
        """Returns entries of the run's history. See `Board.history`."""
        return await self._board.history(first, end)

    async def revive(self, generation: int, steps: int, step: int, block: int) -> bool:
        """Starts the generation after `generation` at a step and a data block, with only this peer.

        Returns False if another peer was first.
        """
        first_claim = await self._board.claimed() + 1 - block

        def change(old: Record | None) -> Record | None:
            new = Record(steps, step, generation + 1, first_claim, 0, self._id, (self._id,))
            if old is None:
                return new
            if old.generation != generation or old.result is not None:
                return None
            kept = {name: getattr(old, name) for name in ("entries", "entry", "checkpoints")}
            return dataclasses.replace(new, round=old.round and old.round + 1, **kept)

        if has_revived := await self._swap(change):
            await self._updates.delete()
        return has_revived

    async def open(self, step: int, logs: bool, is_last: bool, waits: bool) -> None:
        """Opens the round after the one in the lease, unless another peer is first.

        Args:
          step: The run's step.
          logs: Whether to add the members' metrics to the history.
          is_last: Whether the new round ends the run.
          waits: Whether to do nothing while other members still have data to train on.
        """
        old, own = self._record, self._lease
        if old is None or (old.generation, old.round) != (own.generation, own.round):
            return
        is_settled, turn = self._board.is_settled, f"{old.generation}.{old.round}.{is_last}"
        if not is_settled and (is_last or old.round == 0):
            return
        # Equal peers all ask at once, and only one of them should read every lease.
        if turn != self._turn and not await self._board.take_turn(turn):
            return
        self._turn = turn
        if logs and old.entry is not None:
            await self._board.write(f"{self._options.run}.history.{old.entries - 1}", old.entry)
        members = [own] + [
            lease
            for lease in await self.others()
            if lease.is_current
            and lease.generation == old.generation
            and old.round + 1 - lease.round <= LAG
        ]
        members.sort(key=lambda lease: lease.peer)
        if old.round == 0 and len(members) < self._options.min_peers:
            return
        if waits and any(lease.phase == "training" for lease in members):
            return
        if is_last and len(members) > 1 and self._shelf.is_slow:
            await asyncio.sleep(TURN_SECONDS + 1)  # The opener has to upload the final model.
        fields: dict[str, Any] = {"step": step, "is_last": is_last, "opener": self._id}
        peers = {lease.peer for lease in members}.union(() if is_settled else old.members)
        fields |= {"round": old.round + 1, "members": tuple(sorted(peers))}
        if logs:
            speed = sum(lease.examples_per_second for lease in members)
            nodes, metrics = zip(*((lease.node, lease.metrics) for lease in members), strict=True)
            fields |= {"entries": old.entries + 1, "entry": Entry(step, speed, nodes, metrics)}

        def change(now: Record | None) -> Record | None:
            is_same = now and (now.generation, now.round) == (old.generation, old.round)
            return (
                dataclasses.replace(now, **fields) if now and is_same and not now.result else None
            )

        await self._swap(change)

    async def offer(self, is_state: bool, number: int, path: str, fragments: int) -> None:
        """Offers a message to other peers, and takes over its file."""
        self._shelf.fragments = fragments
        self._shelf.is_final = self._record is not None and self._record.is_last
        self._shelf.offer((is_state, number), path)

    async def fetch(
        self, peer: str, is_state: bool, number: int, size: int, path: str, patience: float
    ) -> str | None:
        """Fetches a message to a file. Returns None, or what is wrong with the other peer."""
        try:
            await self._transfers.fetch(peer, (is_state, number), size, path, patience)
        except FetchError as error:
            return str(error)
        return None

    async def ends_within(self, path: str, seconds: float) -> bool:
        """Predicts whether the running fetch to a file ends within `seconds`."""
        download = self._transfers.running.get(path)
        return download is not None and download.ends_within(seconds)

    async def share(self, **fields: Any) -> Tally | None:
        """Takes part in a round of sparse updates, given as the fields of a `Sharing`."""
        return await self._updates.share(Sharing(**fields), self._id, lambda: self._record)

    async def download(self, name: str, size: int, path: str) -> str | None:
        """Downloads a checkpoint or the final model. Returns None, or what is wrong with it."""
        try:
            await self._objects.download(name, size, path)
        except MessageError as error:
            return str(error)
        self._downloaded += size
        return None

    async def upload(self, path: str, step: int, is_result: bool) -> None:
        """Uploads a checkpoint or the final model, names it in the record, and deletes the file."""
        stored, generation = Stored(f"{step}-{secrets.token_hex(4)}", step), self._lease.generation
        unused = [stored]

        def change(old: Record | None) -> Record | None:
            unused[:] = [stored]
            if old is None or old.result is not None or old.generation != generation:
                return None
            if is_result:
                unused[:] = old.checkpoints
                return dataclasses.replace(old, step=step, result=stored, checkpoints=())
            # Checkpoints of the same step stay in the order of their uploads.
            every = sorted(dict.fromkeys((*old.checkpoints, stored)), key=lambda each: each.step)
            unused[:], kept = every[:-KEPT_CHECKPOINTS], every[-KEPT_CHECKPOINTS:]
            return dataclasses.replace(old, checkpoints=tuple(kept))

        try:
            await self._objects.upload(stored.name, path, lambda: self._is_sending)
            self._uploaded += os.path.getsize(path)
        finally:
            os.remove(path)
        if await self._swap(change) and is_result:
            await self._objects.delete_chunks_except(stored.name)
            await self._updates.delete()
        for each in unused:
            await self._objects.delete(each.name)

    async def leave(self) -> bool:
        """Stops being a member, and returns whether no other peer has a current model."""
        await self.report(phase="leaving")
        await self._renew()
        return not any(lease.is_current for lease in await self.others())

    async def vacate(self) -> None:
        """Records that all peers have left, so that the next one resumes without waiting."""
        own = self._lease

        def change(old: Record | None) -> Record | None:
            is_same = old and old.generation == own.generation and old.members
            return dataclasses.replace(old, members=()) if old and is_same else None

        await self._swap(change)
