"""A hub, its machines, the faults that can befall them, and the invariants."""

import asyncio
import contextlib
import dataclasses
import random

from jaxdec.contrib.peers.protocol import documents, records
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.tasks import now
from tests.contrib.peers.simulation.machine import WIDTH, Machine
from tests.contrib.peers.simulation.memory_hub import MemoryHub

KINDS = {"gossip": {}, "sparse": {"is_sparse": True}, "exact": {"is_exact": True}}
ENDS_WITHIN = 3000.0  # Virtual seconds. A run without faults takes about 150.


class World(contextlib.AbstractAsyncContextManager):
    """Checks the invariants on exit.

    With `measures`, the local steps follow the group. `ballast` enlarges the state by so many
    updates, and `width` is the number of values in a fragment. `outer` has η and μ for an
    exact average.

    Attributes:
      errors: The invariants that were broken, and unexpected exceptions.
    """

    def __init__(
        self,
        kind="gossip",
        seed=0,
        limit=None,
        measures=False,
        wire="float64",
        ballast=0,
        width=WIDTH,
        outer=(1.0, 0.0),
        **plan,
    ):
        self.ballast, self.width, self.outer = ballast, width, outer
        self.kind, self.measures, self.wire = kind, measures, wire
        self.random, self.hub = random.Random(seed), MemoryHub(limit)
        usual = dict(steps=140, nodes=2, node_batch_size=1, lengths=(4,), checkpoint_every=30)
        self.plan = Plan(**usual | KINDS[kind] | plan)
        if measures:
            size = 8 * width * self.plan.fragments
            tuning = records.Tuning(size, share=1 / self.plan.fragments)
            self.plan = dataclasses.replace(self.plan, tuning=tuning)
        self.longest_cycle = self.plan.local_steps
        self.tallied = set()  # The generation, the origin and the peer of each counted update.
        self.ended = set()  # The generations that have stored a final model.
        self.late_generations = {}  # Those of gossip's late updates, by their round and peer.
        self.hub.on_write = self._note_tally
        self.machines, self.errors, self.trace = [], [], []
        self.batches, self.anchors, self._results = {}, {}, {}

    @property
    def gap(self):
        """The steps by which a current model may seem older than the run: those of four rounds."""
        return 4 * self.longest_cycle * max(len(self.machines) / self.plan.nodes, 1)

    def steps_on_their_way(self, machine):
        """Returns the run's steps that other live peers have taken, and no tally has named yet."""
        others = [x.rounds for x in self.machines if x is not machine and x.is_running and x.events]
        steps = sum(x.taken - x.account.counted - x.account.dropped for x in others)
        return 0 if self.kind == "gossip" else steps / self.plan.nodes

    def _note_tally(self, subject, content):
        if subject.endswith(".record"):
            record = records.parse(records.RunState, content)
            if record.timing:
                self.longest_cycle = max(self.longest_cycle, record.timing.local_steps)
            if record.result:
                self.ended.add(record.generation)
        if subject.endswith(".all") and not (self.record and self.record.result):
            generation, round_ = map(int, subject.split(".")[-2].split("-"))
            tally = records.parse(records.Tally, content)
            for peer in tally.peers:
                self.note_counted(generation, tally.origin(peer, round_), peer)

    def note_counted(self, *update):
        if update in self.tallied:
            self.errors.append(AssertionError(f"the update {update} has counted twice"))
        self.tallied.add(update)

    def add(self, name=None, **traits):
        self.machines.append(Machine(self, name or f"m{len(self.machines)}", **traits))
        return self.machines[-1]

    def log(self, *words):
        self.trace.append((now(), *words))

    @property
    def record(self):
        stored = self.hub.streams.get(documents.RUNS.name)
        found = stored and stored.messages.get("$KV.jaxdec_runs.default.record")
        return records.parse(records.RunState, found.content) if found else None

    def newest_checkpoint(self):
        return max((x.step for x in self.record.checkpoints), default=0) if self.record else 0

    def finished(self, machine):
        """Peers return one model, unless the hub has lost a finished run between their ends."""
        step, (model, ages) = machine.outcome
        machine.audit.check(machine.rounds.account, self)
        machine.require(ages.min(), self.plan.steps, "returned a model")
        if step != self.plan.steps:
            self.errors.append(AssertionError(f"{machine.name} returned step {step}"))
        if (
            self._results.setdefault(machine.peer.ended_generation, model.tobytes())
            != model.tobytes()
        ):
            self.errors.append(AssertionError(f"{machine.name} returned another model"))

    async def until(self, condition, seconds=ENDS_WITHIN):
        deadline = now() + seconds
        while not (self.errors or condition()):
            assert now() < deadline, f"what was awaited did not happen within {seconds} s"
            await asyncio.sleep(0.5)
        if self.errors:
            raise self.errors[0]

    async def ends(self, or_until=lambda: False):
        """Allows for copying a large state over the slowest uplink, and for a slow peer alone."""
        size = 8 * self.ballast * self.width * self.plan.fragments
        copies = (len(self.machines) + 3) * size / min(x.link.rate for x in self.machines)
        slowest = max(x.step_seconds for x in self.machines)
        seconds = ENDS_WITHIN + copies + self.plan.steps * self.plan.nodes * slowest
        await self.until(
            lambda: not any(x.is_running for x in self.machines) or or_until(), seconds
        )

    async def __aexit__(self, kind, error, traceback):
        for machine in self.machines:
            machine.hangs = 0
            machine.kill()
        while any(x.is_running for x in self.machines):
            await asyncio.sleep(1)
        if error is None and self.errors:
            raise self.errors[0]

    async def hang(self, machine, seconds):
        """The training loop stops, while the side process renews its lease."""
        machine.disturb(seconds)
        machine.hangs += 1
        await asyncio.sleep(seconds)
        machine.hangs = max(machine.hangs - 1, 0)

    async def cut(self, machine, seconds):
        machine.disturb(seconds)
        machine.link.cuts += 1
        machine.link.cut()
        await asyncio.sleep(seconds)
        machine.link.cuts -= 1

    async def blip(self, machine, seconds):
        await self.cut(machine, 0.01)

    async def sleep(self, machine, seconds):
        await asyncio.gather(self.hang(machine, seconds), self.cut(machine, seconds))

    async def slow(self, machine, seconds):
        """It slows a link only once, since a message keeps the delay with which it was queued."""
        if machine.is_slowed:
            return
        machine.disturb(seconds)
        machine.is_slowed = True
        machine.link.rate /= 30
        await asyncio.sleep(seconds)
        machine.link.rate *= 30
        machine.is_slowed = False

    async def kill(self, machine, seconds):
        machine.kill()
        await self._restart(machine, seconds)

    async def crash(self, machine, seconds):
        """Unlike a kill, it leaves the lease behind."""
        await asyncio.gather(self.cut(machine, 3), self.kill(machine, seconds))

    async def leave(self, machine, seconds):
        machine.leaves = True
        await self._restart(machine, seconds)

    async def _restart(self, machine, seconds):
        await asyncio.sleep(seconds)
        await self.until(lambda: not (machine.is_running and (machine.leaves or machine.is_ending)))
        machine.start(min_peers=1)

    async def restart_hub(self, machine, seconds, loses_store=False):
        for each in self.machines:
            each.disturb(seconds / 4)
        self.hub.stop(loses_store)
        await asyncio.sleep(seconds / 4)
        self.hub.is_up = True

    async def lose_store(self, machine, seconds):
        await self.restart_hub(machine, seconds, loses_store=True)

    async def fill_disk(self, machine, seconds):
        """As with `jaxdec hub`, the server is restarted when there is space again."""
        for each in self.machines:
            each.disturb(seconds)
        self.hub.is_full = True
        await asyncio.sleep(seconds)
        self.hub.is_full = False
        await self.restart_hub(machine, 2)
