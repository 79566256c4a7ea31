"""Schedules of faults: what one consists of, how a seed draws one, and how it is played."""

import asyncio
import random
from typing import NamedTuple

from jaxdec.contrib.peers.protocol.messenger import LeavingError
from jaxdec.contrib.peers.protocol.tasks import now, spawn
from jaxdec.errors import PeerTimeoutError
from tests.contrib.peers.simulation import clock
from tests.contrib.peers.simulation.machine import WIDTH, Killed
from tests.contrib.peers.simulation.world import World

UPDATE = 8 * WIDTH  # Bytes.
# The names of methods of `World`. "join" starts a new machine, and "preempt" is drawn as several.
FAULTS = ["hang", "preempt", "leave", "kill", "crash", "join"] * 2
FAULTS += ["cut", "blip", "sleep", "slow", "restart_hub", "lose_store", "fill_disk"]


class Traits(NamedTuple):
    """The arguments of a `Machine`, and the `min_peers` with which it starts."""

    step_seconds: float
    target: float
    has_workdir: bool
    latency: float
    rate: float
    min_peers: int = 1
    host_seconds: float = 0.0


class Fault(NamedTuple):
    """Begins at the time `at`, but not before the first round, and lasts for `seconds`."""

    at: float
    name: str
    machine: int
    seconds: float


class Schedule(NamedTuple):
    """The arguments of a `World`, its machines, and the faults in the order of their times."""

    world: dict
    machines: list[Traits]
    faults: list[Fault]


def _traits(draw, min_peers=1):
    return Traits(
        step_seconds=draw.choice([1, 1, 1, 0.7, 2, 5]),
        target=draw.uniform(0.5, 2),
        has_workdir=draw.random() < 0.8,
        latency=draw.choice([0.001, 0.02, 0.1]),
        rate=UPDATE * draw.choice([100, 2, 0.5]),
        min_peers=min_peers,
    )


def _unequal(draw, traits):
    """Speeds and uplinks differ by 100 times."""
    step_seconds = draw.choice([0.3, 1, 1, 3, 30])
    return traits._replace(step_seconds=step_seconds, rate=UPDATE * draw.choice([20, 2, 2, 0.2]))


def _preemption(draw, at, machine, seconds, count):
    """All other machines are stopped while one hangs or sleeps."""
    yield Fault(at, draw.choice(["hang", "sleep"]), machine, seconds)
    later = at + seconds * draw.uniform(0.3, 1)
    stop, away = draw.choice(["leave", "kill"]), draw.choice([2, 10, 60])
    yield from (Fault(later, stop, i, away) for i in range(count) if i != machine)


def drawn(kind, seed):
    """Returns the schedule of a seed."""
    draw = random.Random(seed)
    lengths = draw.choice([(4,), (4,), (2, 2)])
    state = 3 * UPDATE * len(lengths)
    limit = draw.choice([None, None, 2**18 + round(state * draw.uniform(5, 12))])
    peers = draw.choice([1, 2, 2, 3, 4, 5] if kind == "exact" else [1, 2, 2, 2, 3, 3, 4])
    if kind != "gossip" and seed % 20 == 1:  # The hub just suits two peers.
        limit = 2**18 + UPDATE * (11 + 2 * len(lengths))
        peers = draw.choice([5, 6, 7])
    is_unequal = seed % 3 == 2 and seed % 20 != 1
    if is_unequal:
        limit = None
        peers = draw.choice([2, 3, 3, 4, 4, 6, 8, 16])
    world = dict(kind=kind, seed=seed, lengths=lengths, delay=draw.choice([0, 2, 4]), limit=limit)
    world |= dict(measures=seed % 5 == 0, wire="float16" if seed % 4 == 3 else "float64")
    machines = [_traits(draw, draw.choice([1, peers])) for _ in range(peers)]
    if is_unequal:
        machines = [_unequal(draw, traits) for traits in machines]
        world |= dict(nodes=max(peers // 2, 2), ballast=draw.choice([0, 0, 72]))
    if seed % 2:  # Encoding and the outer step take up to a few steps.
        machines = [x._replace(host_seconds=0.3 * 2 ** (i % 4)) for i, x in enumerate(machines)]
    if seed % 7 < 3:  # As in the recipes of real sizes.
        world |= dict(join_warmup_steps=3, checkpoint_seconds=25.0)
    if seed % 7 in (2, 3) and limit is None:  # Large enough for the members to share its upload.
        world.setdefault("ballast", 64)
    faults, at = [], 5.0
    for _ in range(draw.randint(2, 7)):
        at += draw.uniform(0, 28)
        name, machine = draw.choice(FAULTS), draw.randrange(len(machines))
        seconds = draw.choice([2, 10, 40, 70, 100]) * draw.uniform(0.5, 1.5)
        if name == "preempt":
            faults += _preemption(draw, at, machine, seconds, len(machines))
        elif name == "join":
            faults.append(Fault(at, name, len(machines), seconds))
            machines.append(_traits(draw))
        else:
            faults.append(Fault(at, name, machine, seconds))
    return Schedule(world, machines, sorted(faults, key=lambda x: x.at))


def _lacks_peers(world):
    """Returns whether the first round waits for more peers than are left."""
    running = [x for x in world.machines if x.is_running]
    if world.record is None or world.record.round:
        return False
    has_trained = any(event == "step" for x in running for event, _ in x.events)
    return not has_trained and all(x.options.min_peers > len(running) for x in running)


async def _play(world, schedule):
    def start(traits):
        fields = traits._asdict()
        min_peers = fields.pop("min_peers")
        world.add(**fields).start(min_peers=min_peers)

    joins = sum(fault.name == "join" for fault in schedule.faults)
    for traits in schedule.machines[: len(schedule.machines) - joins]:
        start(traits)
    await world.until(lambda: world.record and world.record.round)
    running = []
    for at, name, index, seconds in schedule.faults:
        await asyncio.sleep(at - now())
        world.log("FAULT", name, f"m{index}", f"{seconds:.0f} s")
        if name == "join":
            start(schedule.machines[index])
        else:
            running.append(spawn(getattr(world, name)(world.machines[index], seconds)))
    await asyncio.gather(*running)
    await world.ends(or_until=lambda: _lacks_peers(world))
    for machine in world.machines:  # A peer that starts during a long outage gives up.
        if isinstance(machine.outcome, PeerTimeoutError | Killed | LeavingError):
            machine.start(min_peers=1)
    await world.ends()
    for machine in world.machines:
        assert isinstance(machine.outcome, tuple), f"{machine.name}: {machine.outcome!r}"


def play(schedule, trace=None):
    """Runs a schedule, and raises an error if it breaks an invariant."""

    async def main():
        async with World(**{"steps": 100} | schedule.world) as world:
            world.trace = world.trace if trace is None else trace
            world.log("PLAN", schedule.world, *schedule.machines)
            await _play(world, schedule)

    clock.run(main())


def simulate(kind, seed, trace=None):
    """Plays the schedule of a seed. An error says how to repeat it."""
    try:
        play(drawn(kind, seed), trace)
    except Exception as error:
        error.add_note(f"repeat it with: python -m tests.contrib.peers.simulation {kind} {seed}")
        raise
