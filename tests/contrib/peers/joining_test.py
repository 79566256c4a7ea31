"""How the state reaches joiners and the hub in the simulation: who sends it, and how much."""

import asyncio

import numpy as np
import pytest

from jaxdec.contrib.peers.protocol import offers
from jaxdec.contrib.peers.protocol.member import Member
from jaxdec.contrib.peers.protocol.tasks import now, spawn
from tests.contrib.peers.simulation.world import World
from tests.support.simulated_peers import (
    ENDLESS,
    LONG,
    MODEL,
    kinds,
    said,
    simulated,
    started,
    tallied_kinds,
)

pytestmark = pytest.mark.slow

BALLAST = 72  # Of these updates' worth of the state, 60 are common, as is the anchor.
COMMON, WHOLE = 61 * MODEL, 75 * MODEL


def events(machine, name):
    return [fields for event, fields in machine.events if event == name]


@pytest.fixture
def sent(monkeypatch):
    """The bytes of states that each peer has sent to joiners."""
    found, read = {}, offers.Offers.read

    def counted(self, request):
        found[self] = found.get(self, 0) + request.length * request.is_state
        return read(self, request)

    monkeypatch.setattr(offers.Offers, "read", counted)
    return found.values()


async def joined(world, seconds=3000, **traits):
    """Adds a peer, and returns it when it has applied rounds with the anchor of the others."""
    late = world.add(**traits).start()
    await world.until(lambda: late.events and late.audit.steps > 8, seconds)
    assert not said(late, "copies the run's state again")
    return late


@tallied_kinds
@pytest.mark.parametrize("warmup", [None, 4])
@simulated
async def test_members_send_equal_shares_of_what_they_have_in_common(kind, warmup, sent):
    plan = dict(lengths=(8,), delay=4, join_warmup_steps=warmup, **LONG)
    async with World(kind, nodes=3, ballast=BALLAST, **plan) as world:
        await started(world, 3, rate=2 * MODEL)
        late = await joined(world, initial=1.0)
        size = COMMON if warmup else WHOLE
        assert size < sum(sent) < 1.05 * size
        assert len(sent) == 3
        assert min(sent) > 0.2 * COMMON
        scales = [x.get("scale", 1) for x in events(late, "step")]
        assert scales[:5] == ([0.25, 0.5, 0.75, 1, 1] if warmup else [1] * 5)


@pytest.mark.parametrize("trouble", ["slow", "kill", "hang", "donor asked too late"])
@simulated
async def test_a_copy_waits_for_no_helper(trouble, sent, monkeypatch):
    if trouble == "donor asked too late":
        number = offers.state_number
        monkeypatch.setattr(offers, "state_number", lambda x, round_: number(x, round_ - 3))
    async with World("exact", nodes=3, delay=4, ballast=BALLAST, **LONG) as world:
        members = await started(world, 3, step=20, rate=4 * MODEL)
        order = []
        copy = Member.copy_state
        monkeypatch.setattr(Member, "copy_state", lambda *x: order.append(x[1]) or copy(*x))
        joining = spawn(joined(world, seconds=80))
        await world.until(lambda: any(sent) if trouble == "kill" else order)
        helper = next(x for x in members if x.peer.id in order[0].helpers)
        if hasattr(world, trouble):
            spawn(getattr(world, trouble)(helper, ENDLESS))
        await joining
        assert len(order) == 1
        assert sum(sent) < 1.3 * WHOLE


@pytest.mark.weekly("8")
@pytest.mark.parametrize("ballast", [0, 8])
@simulated
async def test_a_joiner_gets_in_over_an_uplink_of_130_bytes_per_second(ballast):
    """The rounds are so long that the first peer's updates leave most of its uplink free."""
    async with World("exact", ballast=ballast, **LONG) as world:
        (first,) = await started(world, 1, step=4, step_seconds=200, rate=MODEL)
        first.link.rate = 130
        late = world.add().start()
        await world.until(lambda: said(late, "so this peer joins in about"), 400)
        await world.until(lambda: late.events, 2 * (3 + ballast) * MODEL / 130)
        assert len(events(first, "copied")) == 1


@simulated
async def test_a_copy_goes_on_when_the_uplink_collapses_and_warns_of_its_length(sent):
    async with World(ballast=BALLAST, **LONG) as world:
        (first,) = await started(world, 1, rate=MODEL / 5)
        late = world.add().start()
        await world.until(lambda: any(sent))
        first.link.rate = 130
        await world.until(lambda: said(late, "warning: the run's state of 1.5 MB arrives at"), 900)
        await asyncio.sleep(900)
        first.link.rate = MODEL
        await world.until(lambda: late.events, 300)
        assert len(events(first, "copied")) == 1
        assert sum(sent) < 1.1 * WHOLE


@simulated
async def test_a_long_copy_ends_when_the_run_resumes_from_another_state(sent):
    async with World(ballast=BALLAST, **LONG) as world:
        await started(world, 1, rate=MODEL / 5)
        late = world.add().start()
        await world.until(lambda: any(sent))
        await world.lose_store(None, 4)
        await world.until(lambda: said(late, "or has resumed from another state"), 30)


@simulated
async def test_a_joiner_leaves_a_very_slow_donor_for_a_faster_one(monkeypatch):
    async with World(ballast=BALLAST, **LONG) as world:
        members = await started(world, 2, step=4, step_seconds=50)
        copy = Member.copy_state

        def slow_first(member, order, path):
            if not any(events(x, "copied") for x in members):
                next(x for x in members if x.peer.id == order.donor).link.rate = 1000
            return copy(member, order, path)

        monkeypatch.setattr(Member, "copy_state", slow_first)
        late = world.add().start()
        await world.until(lambda: late.events, 300)
        assert said(late, "because it sends only")


@kinds
@simulated
async def test_a_peer_with_the_first_model_copies_nothing_in_the_first_round(kind, sent):
    async with World(kind, lengths=(20,), steps=80) as world:
        await started(world, 1, step=3)
        late = world.add().start()
        await world.ends()
        assert (events(late, "matched"), sum(sent)) == ([{"round": 1}], 0)


@tallied_kinds
@pytest.mark.parametrize(
    ("step", "initial", "copies"), [(30, 0, False), (30, 1, True), (100, 0, True)]
)
@simulated
async def test_a_fresh_joiner_applies_the_first_rounds_if_that_is_cheaper(
    kind, step, initial, copies, sent
):
    """The state has the size of two updates of each of 30 rounds."""
    async with World(kind, ballast=BALLAST, join_warmup_steps=4, **LONG) as world:
        await started(world, 1, step=step)
        late = world.add(initial=initial).start()
        await world.until(lambda: late.events and late.audit.steps > 8)
        assert bool(sum(sent)) == copies
        assert not said(late, "copies the run's state again")
        assert events(late, "step")[0]["scale"] == 0.25


@tallied_kinds
@pytest.mark.parametrize("trouble", [None, "kill", "other bits"])
@simulated
async def test_members_share_checkpoints_that_go_by_time(kind, trouble, monkeypatch):
    writers = []
    contribute = Member.contribute_to_checkpoint

    async def spoiled(member, round_, path):
        if not writers and trouble == "other bits":
            np.memmap(path, np.uint8)[5000] ^= 1
        if not writers and trouble == "kill":
            next(x for x in world.machines if x.peer.id == member._id).kill()
        writers.append(member)
        await contribute(member, round_, path)

    monkeypatch.setattr(Member, "contribute_to_checkpoint", spoiled)
    plan = dict(lengths=(8,), delay=4, join_warmup_steps=0, checkpoint_seconds=100, steps=ENDLESS)
    async with World(kind, nodes=3, ballast=BALLAST, **plan) as world:
        machines = await started(world, 3, rate=2 * MODEL)
        await world.until(lambda: world.record.uploads)
        assert 100 < now() < 120
        began = now()
        await world.until(lambda: world.record.checkpoints)
        (stored,) = world.record.checkpoints
        assert COMMON < stored.size < COMMON + 1000
        alone = COMMON / (2 * MODEL)
        assert now() - began < (0.85 if trouble else 0.5) * alone
        for machine in machines:
            machine.kill()
        late = await joined(world)
        assert said(late, f"resuming at step {stored.step} from the hub's checkpoint")
