"""Runs tests in the peers' simulation, and reads the state of its machines."""

import functools

import pytest

from jaxdec.contrib.peers.commands import status
from jaxdec.contrib.peers.protocol import overview
from tests.contrib.peers.simulation import clock
from tests.contrib.peers.simulation.machine import WIDTH
from tests.contrib.peers.simulation.memory_hub import Link
from tests.contrib.peers.simulation.world import KINDS

MODEL = 8 * WIDTH  # Bytes. A state has three times as many.
ENDLESS = 10**6
kinds = pytest.mark.parametrize("kind", KINDS)


def simulated(test):
    @functools.wraps(test)
    def run(*args, **kwargs):
        clock.run(test(*args, **kwargs))

    return run


def step_of(machine):
    return machine.rounds.step if machine.events and machine.is_running else 0


def said(machine, text):
    return any(text in note for note in machine.notes)


async def started(world, count, step=10, **traits):
    machines = [world.add(**traits).start(min_peers=count) for _ in range(count)]
    await world.until(lambda: min(map(step_of, machines)) >= step)
    return machines


async def shown(world):
    (run,), _ = await overview.read(Link(world.hub))
    return run, {x.name: status.state_of(run.record, x) for x in run.leases}


LONG = dict(steps=ENDLESS, checkpoint_every=ENDLESS)
tallied_kinds = pytest.mark.parametrize("kind", ["sparse", "exact"])
