"""Predicts how long the eighth peer of `pretrain:1b` takes to join, on the simulation's clock.

Run: python -m experiments.peers.large_join     It writes large_join.jsonl.

The protocol's code runs with the model and the links scaled down alike. The time for writing and
loading the state is not simulated. The figures do not depend on the machine.
"""

import pathlib
from typing import Any

from configs import pretrain
from experiments.study import write_lines
from jaxdec.contrib.peers.protocol import dense, pacing
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.records import Speed, Timing
from jaxdec.contrib.peers.protocol.tasks import now
from tests.contrib.peers.simulation import clock
from tests.contrib.peers.simulation.world import World

HERE = pathlib.Path(__file__).parent
PARAMETERS = 1_100_000_000
PEERS = 8
STEP_SECONDS = 6.0
UPLINK = 20e6 / 8  # Bytes per second. Downlinks are five times as fast.
LATENCY = 0.025
WIDTH = 12_800  # Values of 8 bytes per fragment.
ENDLESS = 10**6


async def _measure() -> dict[str, Any]:
    update = dense.DenseCodec("int2").size(PARAMETERS)
    blocked, background = pacing.host_seconds("exact", PARAMETERS)
    speed = Speed(STEP_SECONDS, blocked, UPLINK, 5 * UPLINK, 2 * LATENCY, background)
    shares = [1 / (count + 1) for count in range(pacing.MAX_FRAGMENTS)]
    work = pacing.Workload("exact", PEERS, ENDLESS, update, shares)
    pace = pacing.choose(work, speed, 1e9 * pretrain.HUB_GB_PER_HOUR)
    timing = Timing(pace.local_steps, pace.delay)
    lengths = Plan(ENDLESS, PEERS, 1, (1,) * pace.fragments).with_timing(timing).lengths
    plan = {"lengths": lengths, "delay": pace.delay, "steps": ENDLESS, "checkpoint_every": ENDLESS}
    ballast = round((8 * PARAMETERS / update - 1) * 6 / 5)  # Five sixths of it are common.
    link = {"rate": UPLINK * 8 * WIDTH * pace.fragments / update, "latency": LATENCY}
    async with World(
        "exact", width=WIDTH, ballast=ballast, nodes=PEERS, join_warmup_steps=0, **plan
    ) as world:
        members = [world.add(step_seconds=STEP_SECONDS, **link) for _ in range(PEERS - 1)]
        for member in members:
            member.start(min_peers=len(members))
        await world.until(lambda: world.record and world.record.round > 2 * pace.fragments)
        began = now()
        steps = sum(x.audit.steps for x in members)
        late = world.add(step_seconds=STEP_SECONDS, initial=1.0, **link).start()
        await world.until(lambda: late.events, 10_000)
        copied = now()
        await world.until(lambda: late.audit.steps, 10_000)
        steps = sum(x.audit.steps for x in members) - steps
        return {
            "local_steps": pace.local_steps,
            "copy_minutes": round((copied - began) / 60, 1),
            "first_step_minutes": round((now() - began) / 60, 1),
            "members_computing": round(steps * STEP_SECONDS / len(members) / (now() - began), 3),
        }


def main() -> None:
    print(line := clock.run(_measure()))
    write_lines(HERE, [line], "large_join.jsonl")


if __name__ == "__main__":
    main()
