"""A peer's part in the protocol: its lease, its changes to the run's record, and its transfers."""

import asyncio
import collections
import contextlib
import dataclasses
import functools
import os
import random
import statistics
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypedDict, Unpack

from rich.filesize import decimal

from jaxdec.contrib.peers.protocol import (
    PROTOCOL,
    disk,
    events,
    invitation,
    links,
    node_indices,
    opening,
)
from jaxdec.contrib.peers.protocol.connection import HubConnection
from jaxdec.contrib.peers.protocol.documents import TURN_SECONDS, Documents
from jaxdec.contrib.peers.protocol.offers import Key, Offers, late_number
from jaxdec.contrib.peers.protocol.options import Options
from jaxdec.contrib.peers.protocol.pieces import Pieces
from jaxdec.contrib.peers.protocol.records import (
    ByteSpan,
    HistoryEntry,
    Late,
    MessageError,
    PeerLease,
    Phase,
    RunState,
    Share,
    Speed,
    StepCounts,
    Stored,
    Tally,
    Upload,
)
from jaxdec.contrib.peers.protocol.run_record import RunRecord
from jaxdec.contrib.peers.protocol.session import Dialer, Session
from jaxdec.contrib.peers.protocol.state_copy import Order, StateCopy
from jaxdec.contrib.peers.protocol.stored_models import KEPT_CHECKPOINTS, OVERHEAD, StoredModels
from jaxdec.contrib.peers.protocol.tallies import Sharing, UpdateDeclaration
from jaxdec.contrib.peers.protocol.tasks import all_of, first_of, now, repeat
from jaxdec.contrib.peers.protocol.transfers import FetchError, Transfers
from jaxdec.contrib.peers.protocol.update_log import UpdateLog
from jaxdec.contrib.peers.protocol.work import share_of
from jaxdec.errors import ConfigError, HostsError, PeerTimeoutError

RENEW_SECONDS = 2.0
POLL_SECONDS = 10.0  # An announcement can be lost, so the record is polled too.
DISK_SECONDS = 5.0  # A peer asks this often whether the hub's disk is full.
WORK_SECONDS = 10.0  # A peer records its work this often, for the time after it has left.
START_SECONDS = 30.0  # A peer that starts tries this long to reach the hub.
STUCK_SECONDS = 60.0  # A loop is stuck if it is silent for longer than this,
STUCK_STEPS = 10  # and than this many of its steps.
UPDATES_SHARE = 0.25  # The share of a run's space that holds the updates of past rounds.


class Report(TypedDict, total=False):
    """The fields of a `PeerLease` that the training loop sets."""

    phase: Phase
    generation: int
    round: int
    step: int
    metrics: dict[str, float]
    examples_per_second: float
    waiting: float
    usual_update: float
    largest_update: float
    speed: Speed
    work: StepCounts
    examples: int
    needs_from: int


class Needs(NamedTuple):
    """The bytes of a run's final model, of a checkpoint, and of the updates of the open rounds."""

    model: int
    checkpoint: int
    updates: int


class GenerationStart(NamedTuple):
    """The start of a generation.

    Attributes:
      after: The generation that it replaces, or None if the hub has no record of the run.
      steps: The step at which the run ends.
      step: The step of the state with which it begins.
      block: Its first block of data.
      origin: The hash of the model, which is recorded if the run is new.
      unusable: The hub's checkpoints that could not be read.
      digest: The hash of the state, which is recorded if the run has not begun.
    """

    after: int | None
    steps: int
    step: int
    block: int
    origin: str | None = None
    unusable: tuple[Stored, ...] = ()
    digest: str | None = None


class Member:
    """Runs in the side process. The training loop calls its public coroutines through `Peer`.

    Args:
      options: The peer's options.
      dialer: Connects to the hub.
      folder: A private folder for messages.
      emit: Sends an event to the training loop.
      generator: Draws the names of the peer and of what it creates.
    """

    def __init__(
        self,
        options: Options,
        dialer: Dialer,
        folder: str,
        emit: Callable[[events.Event], None],
        generator: random.Random,
    ):
        self._options = options
        self._folder = folder
        self._emit = emit
        self._random = generator
        self._id = f"{dialer.member}.{self._new_name()}"
        self._changed = asyncio.Event()
        documents = Documents(HubConnection(dialer, self._prepare), options.run)
        self._documents = documents
        run_id = options.run_id or self._new_name() + self._new_name()
        self._run_record = RunRecord(documents, run_id, lambda record: emit(events.Changed(record)))
        self._offers = Offers(lambda number: emit(events.Wanted(number)))
        self._transfers = Transfers(dialer, documents, self._offers, self._id, self._note)
        self._pieces = Pieces(self._transfers.sending, self._transfers.fetching)
        self._connections = documents.connection, *self._pieces.sending, *self._pieces.fetching
        self._models = StoredModels(
            documents, self._run_record, self._pieces, self._warn, self._is_busy
        )
        self._updates = UpdateLog(documents, self._run_record, self._pieces, self._id, self._warn)
        certificate = self._transfers.identity.certificate
        self._lease = PeerLease(
            self._id,
            options.name,
            certificate,
            has_node=False,
            protocol=PROTOCOL,
            is_checked=options.is_checked,
        )
        self._recorded_work = self._lease.work
        self._is_urgent = asyncio.Event()
        self._has_trained = False
        self._round_trips = collections.deque[float](maxlen=5)
        self._turn = ""
        self._renewed = now()
        self._stuck_at = float("inf")

    def _new_name(self) -> str:
        return f"{self._random.getrandbits(32):08x}"

    def _note(self, text: str) -> None:
        self._emit(events.Note(text))

    def _warn(self, text: str) -> None:
        self._emit(events.Note(text, is_warning=True))

    def _is_busy(self) -> bool:
        return self._offers.transfers() > 0 or self._updates.uploads > 0

    async def _prepare(self, session: Session) -> None:
        # On a full disk, a server can hang a connection at its first write. So ask before that.
        with contextlib.suppress(ConnectionError):
            if await disk.is_full(session):
                self._warn(disk.FULL)
        await self._documents.watch(session, self._changed)

    async def start(self) -> tuple[PeerLease, str]:
        """Connects, takes a lease and a node index, and returns the lease and the run's id."""
        await all_of(*(connection.open(START_SECONDS) for connection in self._connections))
        await first_of(self._introduce(), self._reconnect())
        return self._lease, self._run_record.id

    async def _reconnect(self) -> None:
        first, *others = self._connections
        await first_of(first.keep(self._note), *(each.keep() for each in others))

    async def _introduce(self) -> None:
        options = self._options
        try:
            await asyncio.wait_for(self._run_record.refresh(), START_SECONDS)
        except TimeoutError:
            trouble = (
                await self._trouble() or "the hub does not answer; check that it has JetStream"
            )
            raise PeerTimeoutError(trouble) from None
        if options.listen is not None:
            host, port = invitation.split_address("JAXDEC_LISTEN", options.listen)
            port = await self._transfers.listen(host, port, self._folder)
            address = invitation.public_address("JAXDEC_ADDRESS", options.address, host, port)
            self._lease = dataclasses.replace(self._lease, address=address)
        # Only a refresh registers the run again if the hub loses its store meanwhile.
        await first_of(self._claim_index(), self._follow_record())

    async def _claim_index(self) -> None:
        await self._renew()
        node = await node_indices.take(self._documents, self._options, self._id)
        self._lease = dataclasses.replace(self._lease, node=node, has_node=True)

    async def _follow_record(self) -> None:
        await repeat(self._run_record.refresh, self._changed, POLL_SECONDS)

    async def maintain(self) -> None:
        """Keeps the connections, the lease and the record fresh. It ends only by an error."""
        await first_of(
            self._reconnect(),
            repeat(self._renew, self._is_urgent, RENEW_SECONDS),
            self._follow_record(),
            repeat(self._check_hub, asyncio.Event(), DISK_SECONDS),
            repeat(self._record_work, asyncio.Event(), WORK_SECONDS),
        )

    async def close(self) -> None:
        """Gives up the lease, so that nobody waits for it to expire."""
        if self._documents.connection.since is not None:
            with contextlib.suppress(TimeoutError, HostsError):
                await asyncio.wait_for(self._documents.release(self._id), 2)
        await all_of(*(connection.close() for connection in self._connections))

    async def _trouble(self) -> str | None:
        """Returns why the hub stores nothing, if it lacks space."""
        connection = self._documents.connection
        if connection.since is None:
            return None
        if await connection.run(disk.is_full):
            return disk.FULL
        return None if connection.refused_since is None else disk.OVER_BUDGET

    async def _check_hub(self) -> None:
        since = self._documents.connection.since
        if trouble := await self._trouble():
            # Updates can leave too little room for the records that would end their rounds.
            if trouble == disk.FULL or not await self._updates.make_room():
                self._warn(trouble)
        elif since is not None and now() > max(since, self._renewed) + START_SECONDS:
            self._warn("the hub is connected but stores nothing; check its disk and its log")

    async def _record_work(self) -> None:
        if (lease := self._lease).work != self._recorded_work:
            await self._documents.write(f"work.{self._id}", share_of(lease))
            self._recorded_work = lease.work

    async def shares(self) -> list[Share]:
        """Records this peer's work, and returns that of all peers, some of them twice."""
        await self._record_work()
        return [*await self._documents.shares(), *map(share_of, await self.others())]

    async def included(self, peers: tuple[str, ...] | None = None) -> tuple[str, ...]:
        """Returns the peers whose last steps are in the final model. With `peers`, it sets them."""
        if peers is not None:
            await self._documents.write("included", peers)
            return peers
        found, _ = await self._documents.read(tuple[str, ...], "included")
        return found or ()

    async def _renew(self) -> None:
        self._offers.tidy()
        self._lease = lease = dataclasses.replace(
            self._lease,
            sent=await self.traffic(),
            received=self._transfers.received + self._pieces.received,
            route=self._transfers.route or ("hub" if self._pieces.received else None),
            renewals=self._lease.renewals + 1,
        )
        started = now()
        await self._documents.renew(
            dataclasses.replace(lease, phase="stuck") if started > self._stuck_at else lease
        )
        self._renewed = now()
        self._round_trips.append(self._renewed - started)
        self._emit(events.RoundTrip(statistics.median_low(self._round_trips)))

    async def report(self, step_seconds: float | None = None, **fields: Unpack[Report]) -> None:
        """Updates fields of the lease. Those that decide on membership are written at once.

        A loop that gives the time of its usual step must report again before it counts as stuck.
        """
        old = self._lease
        self._lease = dataclasses.replace(self._lease, **fields)
        new = self._lease
        was_stuck = now() > self._stuck_at
        if step_seconds is not None:
            self._stuck_at = now() + max(STUCK_SECONDS, STUCK_STEPS * step_seconds)
        if "phase" in fields:
            self._offers.is_joining = new.phase == "joining"
        if new.generation != old.generation:
            self._offers.clear()
        self._has_trained |= new.round > 0
        is_same = (old.phase, old.round, old.generation) == (new.phase, new.round, new.generation)
        needs_more = new.needs_from > 0 and not 0 < old.needs_from <= new.needs_from
        if was_stuck or not is_same or needs_more or old.speed != new.speed:
            self._is_urgent.set()

    async def traffic(self) -> int:
        """Returns the number of bytes that this peer has sent."""
        return self._offers.sent + self._pieces.sent

    async def shared_settings(
        self, proposed: dict[str, Any] | None = None
    ) -> dict[str, Any] | None:
        """Returns what the run's peers must have in common. The first proposal holds."""
        return await self._run_record.shared_settings(proposed)

    async def measure(self, own: Speed, size: int) -> Speed | None:
        """Adds the link's fields to a speed, or returns None if the hub does not keep the probe."""
        path = os.path.join(self._folder, "probe")
        round_trip = min(self._round_trips)
        found = await links.rates(self._documents, self._pieces, self._id, path, size, round_trip)
        self._pieces.sent = 0  # These two count only models.
        self._pieces.received = 0
        if found is None:
            return None
        uplink, downlink = found
        return dataclasses.replace(own, uplink=uplink, downlink=downlink, round_trip=round_trip)

    async def reserve(self, needs: Needs) -> None:
        """Compares the run's needs with the hub's space, and warns of checkpoints that do not fit.

        Raises:
          ConfigError: The run is new, and could not end. The hub then forgets it.
        """
        space = await self._documents.connection.run(disk.space_of)
        record = self._run_record.record
        if space.free is None or space.is_full or (record and record.result):
            return
        room = space.free + await self._documents.size()
        self._updates.budget = UPDATES_SHARE * room
        if (least := round(OVERHEAD * max(needs.model, needs.updates))) > room:
            what = "final model" if needs.model >= needs.updates else "updates"
            problem = (
                f"the hub has room for {decimal(room)}, but needs {decimal(least)} for this run's "
                f"{what}; delete a run with jaxdec runs --delete=NAME, or give the hub a larger "
                "disk or --budget"
            )
            if record is None:
                if not await self.others():
                    await self._documents.delete()
                raise ConfigError(problem)
            self._warn(problem)
        elif (fit := int((room - needs.updates) / OVERHEAD / needs.checkpoint)) < KEPT_CHECKPOINTS:
            kept = "one, which it deletes for the next" if fit else "none"
            self._warn(
                f"the hub has room for {decimal(room)}, and a checkpoint takes "
                f"{decimal(needs.checkpoint)}, so it keeps {kept}; give the peers workdirs"
            )

    async def others(self) -> list[PeerLease]:
        """Returns the leases of the other peers."""
        return [lease for lease in await self._documents.leases() if lease.peer != self._id]

    async def lease(self, peer: str) -> PeerLease | None:
        """Returns a peer's lease, or None if it has left."""
        return await self._documents.lease(peer)

    async def claim(self, generation: int, only_looks: bool = False) -> int | None:
        """Returns a block of data that no other call gets, or None if the generation has ended.

        With `only_looks`, it returns the block that the next call will get.
        """
        value = await self._documents.claimed() + 1 if only_looks else await self._documents.claim()
        if (
            not self._run_record.is_fresh
        ):  # The value may be from a store that has replaced a lost one.
            await self._run_record.refresh()
        record = self._run_record.record
        return value - record.first_claim if record and record.generation == generation else None

    async def history(self, first: int, end: int) -> list[HistoryEntry]:
        """Returns entries of the run's history. See `Documents.history`."""
        return await self._documents.history(first, end)

    async def revive(self, start: GenerationStart) -> RunState | None:
        """Starts a generation with only this peer, and returns its record.

        Returns None if another peer was first, or if the hub has got a later checkpoint meanwhile.
        """
        await self._run_record.refresh()
        first_claim = await self._documents.claimed() + 1 - start.block
        made = list[RunState]()
        # The number is random, so that it also differs from those on a store that was lost.
        generation = 1 + self._random.getrandbits(40)

        def change(old: RunState | None) -> RunState | None:
            if (old and old.generation) != start.after:
                return None
            new = RunState(
                start.steps, start.step, generation, first_claim, 0, self._id, (self._id,)
            )
            if not (old and old.round):
                new = dataclasses.replace(new, first_state=start.digest)
            if old is None:
                made[:] = [dataclasses.replace(new, origin=start.origin)]
                return made[0]
            usable = tuple(x for x in old.checkpoints if x not in start.unusable)
            if old.result is not None or any(x.step > start.step for x in usable):
                return None
            kept = {name: getattr(old, name) for name in _KEPT_FIELDS}
            round_ = old.round and old.round + 1
            made[:] = [
                dataclasses.replace(new, round=round_, kept_from=round_, checkpoints=usable, **kept)
            ]
            return made[0]

        await self._run_record.swap(change)
        if self._run_record.record is None or self._run_record.record.generation != generation:
            return None
        await self._documents.clear(self._documents.updates, self._documents.tallies)
        return made[0]

    async def open(self, request: opening.OpeningRequest) -> None:
        """Opens the round after the one in the lease, unless another peer is first."""
        old = self._run_record.record
        own = self._lease
        if old is None or (old.generation, old.round) != (own.generation, own.round):
            return
        is_settled = self._documents.is_settled
        if not is_settled and (request.is_last or old.round == 0):
            return
        # Take a turn first: equal peers all ask at once, and only one should read every lease.
        turn = f"{old.generation}.{old.round}.{request.is_last}"
        if turn != self._turn and not await self._documents.take_turn(turn):
            return
        self._turn = turn
        if request.logs and old.entry is not None:
            await self._documents.write(f"history.{old.entries - 1}", old.entry)
        min_peers = 1 if self._has_trained else self._options.min_peers
        if (new := opening.next_record(old, request, own, await self.others(), min_peers)) is None:
            return
        if request.is_last and len(new.members) > 1 and self._offers.is_slow:
            # Whoever opens the last round uploads the final model. Our uplink is slow, so let our
            # turn expire for a faster peer.
            await asyncio.sleep(TURN_SECONDS + 1)
        if not is_settled:  # Leases are missing just after an outage.
            new = dataclasses.replace(new, members=tuple(sorted({*new.members, *old.members})))
        if await self._run_record.swap(functools.partial(opening.swapped, old=old, new=new)):
            await self._updates.expire(old.generation, range(old.kept_from, new.kept_from))

    async def offer(self, key: Key, path: str, fragments: int) -> None:
        """Offers a message to other peers, and takes over its file."""
        record = self._run_record.record
        self._offers.fragments = fragments
        self._offers.is_final = bool(record and record.is_last)
        self._offers.offer(key, path)

    async def offer_late(self, late: Late, path: str) -> bool:
        """Offers a late update, lists it in the lease, and returns whether it was read in full."""
        key = (False, late_number(late.round))
        self._offers.offer(key, path)
        self._lease = dataclasses.replace(self._lease, late=(*self._lease.late, late))
        self._is_urgent.set()
        is_read = await self._offers.until_read(key)
        unread = tuple(x for x in self._lease.late if x != late)
        self._lease = dataclasses.replace(self._lease, late=unread)
        return is_read

    async def fetch(
        self, peer: str, number: int, patience: float, size: int, path: str
    ) -> str | None:
        """Fetches a model or an update to a file. Returns None, or what is wrong with the peer."""

        def is_awake(lease: PeerLease) -> bool:
            return lease.phase != "stuck" or number >= late_number(0)  # That is already offered.

        try:
            await self._transfers.fetch(peer, (False, number), size, path, patience, is_awake)
        except FetchError as error:
            return str(error)
        return None

    async def copy_state(self, order: Order, path: str) -> str | None:
        """Copies the run's state to a file. Returns None, or what is wrong with the donor."""
        generation = self._run_record.record and self._run_record.record.generation

        def is_awake(lease: PeerLease) -> bool:
            record = self._run_record.record
            return record is not None and not record.is_last and record.is_followed_by(lease)

        async def while_of_use() -> None:
            while (x := self._run_record.record) and x.generation == generation and not x.result:
                await asyncio.sleep(RENEW_SECONDS)
            raise FetchError("the run has ended, or has resumed from another state")

        def tell(text: str, is_warning: bool) -> None:
            self._emit(events.Note(text, is_warning))

        try:
            with open(path, "w+b") as file:
                copy = StateCopy(order, file.fileno(), self._transfers, is_awake, tell)
                await first_of(copy.run(), while_of_use())
        except (FetchError, MessageError) as error:
            return str(error)
        return None

    async def ends_within(self, path: str, seconds: float) -> bool:
        """Predicts whether the running fetch to a file ends within `seconds`."""
        download = self._transfers.running.get(path)
        return download is not None and download.ends_within(seconds)

    async def deliver(self, job: Sharing) -> float | None:
        """Gets this peer's update into a round. See `UpdateLog.deliver`."""
        return await self._updates.deliver(job)

    async def release(self, job: Sharing, mark: UpdateDeclaration) -> None:
        """Lets a delivery begin. See `UpdateLog.release`."""
        self._updates.release(job, mark)

    async def withdraw(self) -> collections.Counter[int]:
        """Ends the deliveries of this peer's updates. See `UpdateLog.withdraw`."""
        return self._updates.withdraw()

    async def share(self, job: Sharing) -> Tally | None:
        """Takes part in a round of updates. See `UpdateLog.share`."""
        return await self._updates.share(job)

    async def download(self, stored: Stored, size: int, path: str) -> str | None:
        """Downloads a checkpoint or the final model. Returns None, or what is wrong with it."""
        try:
            await self._models.download(stored, size, path)
        except MessageError as error:
            await self._run_record.refresh()  # A newer file may have replaced it.
            return str(error)
        return None

    async def upload(
        self,
        path: str,
        step: int,
        is_result: bool,
        common: Sequence[ByteSpan] = (),
        round_: int = 0,
    ) -> bool:
        """Uploads a checkpoint or the final model, and deletes the file. See `StoredModels`."""
        upload = Upload(f"{step}-{self._new_name()}", self._id, self._lease.generation)
        try:
            return await self._models.save(upload, path, step, is_result, common, round_)
        finally:
            os.remove(path)

    async def contribute_to_checkpoint(self, round_: int, path: str) -> None:
        """Uploads a share of the checkpoint that follows a round, and deletes the file."""
        try:
            if (upload := await self._models.announced(round_)) is not None:
                await self._models.contribute(upload, self._id, path)
        finally:
            os.remove(path)

    async def contribute(self, upload: Upload, path: str) -> None:
        """Uploads a share of the final model, and deletes the file. See `StoredModels`."""
        try:
            await self._models.contribute(upload, self._id, path)
        finally:
            os.remove(path)

    async def leave(self) -> bool:
        """Stops being a member, and returns whether no other peer keeps up with the run."""
        await self.report(phase="leaving")
        await self._record_work()
        await self._renew()
        others = await self.others()
        record = self._run_record.record
        return record is not None and not any(map(record.is_followed_by, others))

    async def vacate(self) -> None:
        """Records that all peers have left, so that the next one resumes without waiting."""
        own = self._lease

        def change(old: RunState | None) -> RunState | None:
            is_same = old and old.generation == own.generation and old.members
            return dataclasses.replace(old, members=()) if old and is_same else None

        await self._run_record.swap(change)


# A new generation keeps these fields of the record.
_KEPT_FIELDS = "entries", "entry", "uploads", "origin", "usual_update", "timing"
