"""Measures sixteen unequal peers on the simulation's virtual clock.

Run: python -m experiments.peers.unequal [SEEDS]

They start at different times, the first one beside the hub, and use `local_steps="auto"`. Links
and the model are scaled down alike. Writes unequal.jsonl; the figures do not depend on the machine.
"""

import asyncio
import pathlib
import random
import sys
from typing import Any

from experiments.study import write_lines
from jaxdec.algorithms import outer_rates
from jaxdec.contrib.peers.protocol import pacing
from jaxdec.contrib.peers.protocol.records import Speed
from jaxdec.contrib.peers.protocol.tasks import now
from tests.contrib.peers.simulation import clock
from tests.contrib.peers.simulation.world import World

HERE = pathlib.Path(__file__).parent
UPLINKS = 5, 5, 10, 10, 20, 20, 20, 20, 20, 50, 50, 100, 100, 200, 500  # Mbit/s.
STEP_SECONDS = 1, 1, 1, 1, 1.2, 1.5, 1.5, 2, 2, 3, 3, 5, 5, 10, 10
FRAGMENTS = 4
WIDTH = 12_800  # Values per fragment. The model stands for one of 40 MB.
SCALE = 8 * WIDTH * FRAGMENTS / 40e6
LATENCY = 0.025
ENDLESS = 10**6


async def _measure(seed: int, seconds: float) -> dict[str, Any]:
    draw = random.Random(seed)
    plan = {"lengths": (1,) * FRAGMENTS, "delay": 1, "steps": ENDLESS, "checkpoint_every": ENDLESS}
    traits = {
        "measures": True,
        "width": WIDTH,
        "nodes": 16,
        "outer": outer_rates.suggested(16, 30, 8),
    }
    async with World("exact", seed, **traits, **plan) as world:
        world.add(rate=SCALE * 500e6 / 8, latency=0.001).start()
        for uplink, step in zip(UPLINKS, draw.sample(STEP_SECONDS, 15), strict=True):
            world.add(step_seconds=step, rate=SCALE * uplink * 1e6 / 8, latency=LATENCY)
        for machine in draw.sample(world.machines[1:], 15):
            await asyncio.sleep(draw.uniform(5, 25))
            machine.start()
        await world.until(lambda: all(x.events and x.rounds.taken for x in world.machines))
        began, first = now(), world.record.round
        await asyncio.sleep(seconds)
        cycle = FRAGMENTS * (now() - began) / (world.record.round - first)
        return _figures(world, cycle)


def _figures(world: World, cycle: float) -> dict[str, Any]:
    works = [x.rounds.account.work(x.rounds.taken) for x in world.machines]
    steps = sum(work.steps for work in works)
    weight = sum(work.weight for work in works)
    alone = sum(x.rounds.seconds[0] / x.step_seconds for x in world.machines)
    median = SCALE * 20e6 / 8
    speed = Speed(1.0, 0.0, median, 5 * median, 2 * LATENCY)
    work = pacing.Workload("exact", 16, ENDLESS, 8 * WIDTH * FRAGMENTS, [1 / FRAGMENTS] * FRAGMENTS)
    needed = pacing.choose(work, speed, fragments=FRAGMENTS).needed
    return {
        "least_counted": min(x.audit.tallied(world) / x.audit.steps for x in world.machines),
        "dropped": sum(work.dropped for work in works),
        "least_weight": min(work.weight / weight / (work.steps / steps) for work in works),
        "steps_of_alone": steps / alone,
        "round_of_needed": cycle / needed,
    }


def measure(seed: int, seconds: float = 900.0) -> dict[str, Any]:
    """Returns the figures `seconds` after the last peer has begun to train."""
    return clock.run(_measure(seed, seconds))


def main(seeds: str = "3") -> None:
    lines = []
    for seed in range(int(seeds)):
        lines.append({"seed": seed} | {name: round(x, 3) for name, x in measure(seed).items()})
        print(lines[-1], flush=True)
    write_lines(HERE, lines, "unequal.jsonl")


if __name__ == "__main__":
    main(*sys.argv[1:])
