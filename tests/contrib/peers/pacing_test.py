"""local_steps="auto": what peers measure, and whether they keep computing with their choice."""

import json

import numpy as np
import pytest

import jaxdec
from jaxdec.algorithms import outer_rates
from jaxdec.config import automatic
from jaxdec.contrib.peers.protocol import pacing
from jaxdec.contrib.peers.protocol.dense import DenseCodec
from jaxdec.contrib.peers.protocol.records import Speed
from jaxdec.errors import ConfigError
from tests.contrib.peers.simulation.world import World
from tests.support import runs
from tests.support.simulated_peers import ENDLESS, MODEL, kinds, simulated, step_of

WORK = pacing.Workload("exact", peers=8, steps=10**5, size=10**6, shares=(1, 0.5, 0.4))
SPEED = Speed(1.0, 0.01, uplink=1e5, downlink=5e5, round_trip=0.1)


async def waiting(kind, link, local_steps, delay):
    """Returns the share of their time that five peers wait, with two fragments."""
    lengths = local_steps // 2, local_steps - local_steps // 2
    plan = dict(nodes=5, lengths=lengths, delay=delay, steps=ENDLESS, checkpoint_every=ENDLESS)
    async with World(kind, **plan) as world:
        first, *_ = [world.add(**link).start(min_peers=5) for _ in range(5)]
        await world.until(lambda: step_of(first) > 4 * local_steps)
        seconds, waited = first.rounds.seconds
        return waited / seconds


@pytest.mark.slow
@kinds
@simulated
async def test_peers_keep_computing_with_their_choice_but_not_with_half_of_it(kind):
    link = dict(rate=MODEL / 6, latency=0.05)
    async with World(kind, measures=True, nodes=5, lengths=(4, 4), steps=ENDLESS) as world:
        machines = [world.add(**link).start(min_peers=5) for _ in range(5)]
        await world.until(lambda: any(x.pace for x in machines))
        first = next(x for x in machines if x.pace)
    np.testing.assert_allclose([x.uplink for x in first.speeds], [link["rate"]] * 5, rtol=0.05)
    np.testing.assert_allclose([x.downlink for x in first.speeds], 5 * link["rate"], rtol=0.05)
    every, delay, *_ = first.pace
    assert await waiting(kind, link, every, delay) < 0.03
    assert await waiting(kind, link, every // 2, delay // 2) > 0.03


@simulated
async def test_a_peer_that_hangs_does_not_hold_up_the_choice():
    async with World(measures=True, steps=ENDLESS) as world:
        stuck, other = world.add(), world.add()
        stuck.hangs = 1
        stuck.start(), other.start()
        await world.until(lambda: step_of(other) > 4, seconds=60)
        assert len(other.speeds) == 1
        stuck.hangs = 0
        await world.until(lambda: step_of(stuck) > 4)
        assert stuck.pace is None


@pytest.mark.slow
@simulated
async def test_the_delay_covers_the_work_beside_the_steps():
    """Encoding a fragment and preparing its outer step take three steps each."""
    link = dict(rate=100 * MODEL, latency=0.01, host_seconds=3.0)
    work = pacing.Workload("exact", 5, ENDLESS, MODEL, shares=(1, 0.5))
    speed = Speed(1.0, 0.0, link["rate"], 5 * link["rate"], 0.02, background_seconds=12.0)
    every, delay, *_ = pacing.choose(work, speed, fragments=2)
    assert (every, delay) == (15, 7)
    assert await waiting("exact", link, every, delay) < 0.03
    assert await waiting("exact", link, every, delay // 2) > 0.03


def test_a_billion_parameters_need_few_local_steps_on_a_home_link():
    count = 1_100_000_000
    work = pacing.Workload(
        "exact", 8, 10**5, DenseCodec("int2").size(count), [1 / n for n in range(1, 9)]
    )
    blocked, background = pacing.host_seconds("exact", count)
    pace = pacing.choose(work, Speed(6.0, blocked, 2.5e6, 12.5e6, 0.05, background))
    assert pace.local_steps <= 32
    assert blocked < 0.05 * 6 * pace.local_steps


def test_one_slow_link_does_not_lengthen_the_rounds():
    slow = Speed(3.0, 0.01, uplink=1e3, downlink=1e3, round_trip=1.0)
    assert pacing.typical([SPEED, slow, SPEED]) == SPEED


def test_the_limit_on_traffic_holds_and_a_short_run_has_twenty_rounds():
    free, limited = pacing.choose(WORK, SPEED), pacing.choose(WORK, SPEED, limit=1e9)
    assert free.hub_bytes_per_hour == pytest.approx(8 * 2e6 * 3600 / free.local_steps)
    assert 0.98e9 < limited.hub_bytes_per_hour <= 1e9 < free.hub_bytes_per_hour
    short = pacing.choose(WORK._replace(steps=100), SPEED)
    assert (short.local_steps, short.delay <= 5, short.needed) == (5, True, free.local_steps)
    assert pacing.choose(WORK._replace(steps=100), SPEED, limit=1e9)[:3] == limited[:3]
    assert pacing.choose(WORK, SPEED, delay=30, fragments=2)[:3] == (30, 30, 2)


@pytest.mark.slow
def test_other_engines_take_a_fixed_number_and_a_workdir_keeps_it(tmp_path):
    def fit(**options):
        options = dict(batch_size=16, steps=60, local_steps="auto", verbose=False) | options
        train, loss = np.ones(16, "f"), lambda w, x: ((w - x) ** 2).mean()
        return jaxdec.fit(np.zeros((), "f"), loss, train=train, **options)

    exact = dict(outer="diloco", topology="complete", workdir=tmp_path, nodes=4)
    trained, chosen = fit(**exact), json.loads((tmp_path / "config.json").read_text())
    rates = chosen["outer"]["learning_rate"], chosen["outer"]["momentum"]
    assert (chosen["local_steps"], rates) == (3, outer_rates.suggested(4, every=3))
    config = jaxdec.default_config()
    config.local_steps, config.outer.momentum = "auto", 0.1
    assert automatic.resolve_automatic(config).local_steps == 16
    saved = automatic.as_saved(config, chosen)
    assert (saved.local_steps, saved.outer.momentum) == (3, 0.1)
    assert fit(**exact).model == trained.model
    with pytest.raises(ConfigError, match=r"hub_gb_per_hour=1.0 .* needs local_steps='auto'"):
        fit(local_steps=5, outer={"hub_gb_per_hour": 1.0})


@pytest.mark.slow
def test_the_flag_takes_auto(tmp_path):
    flags = (
        "--config=quickstart",
        "--config.local_steps=auto",
        "--config.steps=40",
        "--config.lift=simulate",
    )
    done = runs.call("train", *flags, "--config.schedule.warmup_steps=0", f"--workdir={tmp_path}")
    assert "2 local steps per exchange" in done.stdout, done.stderr
