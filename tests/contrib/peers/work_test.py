"""Unequal peers in the simulation: whose work counts, who waits, and what everyone is told."""

import asyncio

import numpy as np
import pytest

from jaxdec.contrib.peers.protocol import disk, member, tallied_averaging, tallies
from jaxdec.contrib.peers.protocol.connection import HubConnection
from jaxdec.contrib.peers.protocol.documents import Documents
from jaxdec.contrib.peers.protocol.tallies import Closing, Sharing, UpdateDeclaration
from jaxdec.contrib.peers.protocol.update_log import UpdateLog
from jaxdec.contrib.peers.protocol.update_store import UpdateStore
from jaxdec.contrib.peers.protocol.work import Account
from tests.contrib.peers.simulation.memory_hub import Link
from tests.contrib.peers.simulation.world import World
from tests.support.peer_rounds import applied, replay
from tests.support.simulated_peers import (
    ENDLESS,
    LONG,
    MODEL,
    kinds,
    said,
    shown,
    simulated,
    started,
    step_of,
    tallied_kinds,
)


def waiting(machine):
    seconds, waited = machine.rounds.seconds
    return waited / seconds


@pytest.mark.slow
@tallied_kinds
@pytest.mark.parametrize(
    ("lengths", "slow"), [((4,), dict(rate=MODEL / 8)), ((2, 2), dict(step_seconds=25))], ids=str
)
@simulated
async def test_a_slow_peers_work_counts_and_delays_nobody(kind, lengths, slow):
    """Only the slow peer moves the model above 1."""
    async with World(kind, lengths=lengths, delay=2, **LONG) as world:
        (fast,) = await started(world, 1)
        friend = world.add(target=3.0, **slow).start()
        await asyncio.sleep(300)
        account = friend.rounds.account
        assert account.dropped == 0
        assert friend.audit.tallied(world) >= account.counted >= 0.75 * friend.rounds.taken > 5
        assert fast.model.x[1].min() > 1.005
        assert waiting(fast) < 0.03
        assert not any(said(x, "warning") for x in world.machines)


@pytest.mark.slow
@pytest.mark.parametrize("lengths", [(4,), (2, 2)], ids=str)
@simulated
async def test_a_gossiping_peer_that_misses_rounds_counts_and_pulls_nobody_back(lengths):
    """The fast peer's data says nothing, so its model is the sum of the late updates."""
    async with World(lengths=lengths, delay=2, **LONG) as world:
        (fast,) = await started(world, 1, gain=0.0)
        friend = world.add(target=1e6, gain=1e-7, step_seconds=15.3).start()
        await asyncio.sleep(50)
        expected, before = fast.model.x[1, :, 0].copy(), len(fast.events)
        await asyncio.sleep(350)
        account = friend.rounds.account
        assert account.dropped == 0
        assert account.counted >= 0.8 * friend.rounds.taken > 15
        assert friend.audit.tallied(world) == pytest.approx(account.counted, abs=1)
        for event, fields in fast.events[before:]:
            if event == "added":
                assert 0 < fields["weight"] <= 0.5
                steps = friend.audit.steps_of(world.record.generation, fields)
                expected[fields["fragment"]] += 0.1 * steps * fields["weight"]
        assert expected.min() > 0.3
        assert waiting(fast) < 0.05
        np.testing.assert_allclose(fast.model.x[1, :, 0], expected, rtol=1e-4)
        assert not any(said(x, "warning") for x in world.machines)


@pytest.mark.slow
@simulated
async def test_a_slow_partner_does_not_keep_a_peer_from_catching_up():
    """Sending the model takes that partner a minute."""
    async with World(delay=2, **LONG) as world:
        _, paused = await started(world, 2)
        slow = world.add().start()
        await world.until(lambda: step_of(slow))
        for _ in range(8):
            await world.hang(paused, 20)
            slow.link.rate = MODEL / 60
            taken = paused.rounds.taken
            await world.until(lambda: paused.rounds.taken > taken + 1, seconds=30)  # noqa: B023
            slow.link.rate = 1e9
            await asyncio.sleep(70)


@pytest.mark.slow
@simulated
async def test_a_peer_trains_although_its_partners_model_takes_longer_than_a_round():
    """The partner gets this peer's model at once, and so it opens one round after another."""
    async with World(delay=0, **LONG) as world:
        machines = [world.add(rate=x).start(min_peers=2) for x in (1e9, MODEL / 5)]
        await asyncio.sleep(200)
        assert min(x.rounds.taken for x in machines) > 130
        assert all(sum(event == "mixed" for event, _ in x.events) > 15 for x in machines)


@simulated
async def test_the_invariants_notice_work_that_vanishes(monkeypatch):
    """A late update is discarded, and its peer takes it for counted."""

    async def discard(self, job, delivery):
        await delivery.tally

    monkeypatch.setattr(UpdateLog, "_deliver", discard)
    monkeypatch.setattr(Account, "drop", lambda self, steps: self.count(steps, 1))
    with pytest.raises(AssertionError, match="have counted, but it reports"):  # noqa: PT012
        async with World("exact", steps=40) as world:
            world.add().start(min_peers=2)
            world.add(rate=MODEL / 8).start(min_peers=2)
            await world.ends()


@pytest.mark.slow
@simulated
async def test_a_replay_gives_the_anchor_with_late_updates_in_slices():
    async with World("exact", nodes=5, delay=2, **LONG) as world:
        traits = [dict(rate=MODEL / 9), dict(step_seconds=11), {}, {}, {}]
        machines = [world.add(target=i - 2.0, **x).start(min_peers=5) for i, x in enumerate(traits)]
        await world.until(lambda: len(applied(machines[2])) > 20)
        rounds = applied(machines[2])
        assert any(x["owners"] and min(x["origins"]) < x["round"] for x in rounds)
        expected = replay(machines)[rounds[-1]["round"]]
        np.testing.assert_allclose(machines[2].model.x[1], expected, rtol=1e-10)


def test_stale_updates_weigh_less_and_stay_within_their_share():
    def weights(stale_share, **since):
        job = Sharing(1, 21, 2, 5, 0, 8, "", Closing(1.0), stale_share=stale_share)
        marks = {x: UpdateDeclaration("", 1.0, 1.0, 8, origin=21, since=since[x]) for x in since}
        return tallies.tally_of(job, marks, None).weights

    assert weights(1, a=19, b=17, c=13) == (8, 6, 5)
    assert weights(0.2, a=19, b=17, c=17) == pytest.approx((8, 1, 1))
    assert weights(0.2, b=17) == (6,)


@pytest.mark.slow
@simulated
async def test_a_large_momentum_does_not_make_stale_updates_overshoot():
    """The fast peer's data says nothing about the weight that the slow one teaches."""
    async with World("exact", outer=(0.7, 0.9), **LONG) as world:
        fast = world.add(gain=0.0).start(min_peers=2)
        world.add(rate=MODEL / 60, gain=0.5).start(min_peers=2)
        seen = []
        for _ in range(100):
            await asyncio.sleep(5)
            seen.append(fast.model.x[1].mean())
        assert max(seen) < 1.3
        assert seen[-1] == pytest.approx(1, abs=0.1)


@simulated
async def test_the_last_round_includes_an_update_that_was_late():
    async with World("exact", steps=40) as world:
        world.add().start(min_peers=2)
        slow = world.add(rate=MODEL / 3.2).start(min_peers=2)
        await world.ends()
        assert any(event == "returned" for event, _ in slow.events)
        assert [x.rounds.account.dropped for x in world.machines] == [0, 0]


@pytest.mark.slow
@tallied_kinds
@pytest.mark.parametrize("has_room", [True, False])
@simulated
async def test_a_joiner_gets_in_after_a_long_copy_or_is_told_why_not(kind, has_room, monkeypatch):
    """The state is 75 times as large as an update, and takes five times the usual history."""
    monkeypatch.setattr(tallied_averaging, "MIN_KEPT", 6)
    limit = None if has_room else disk.RESERVE + 30 * MODEL
    monkeypatch.setattr(tallied_averaging, "KEPT_UPDATES", 0)
    async with World(kind, delay=4, ballast=72, limit=limit, **LONG) as world:
        await started(world, 1, rate=0.8 * MODEL)
        late = world.add().start()
        await world.until(lambda: late.events)
        await world.until(lambda: late.audit.steps or said(late, "cannot join"), 300)
        assert said(late, "warning: this peer cannot join, because the hub") != has_room
        if has_room:
            assert sum(event == "joined" for event, _ in late.events) == 1
            await asyncio.sleep(40)
            assert world.hub.streams["jaxdec_updates_default"].size < 2 * 9 * 1.1 * MODEL


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gossip", "exact"])
@simulated
async def test_dropped_work_is_reported_and_does_not_use_up_the_steps(kind):
    """The peer's updates are too large. With gossip it also misses rounds."""
    async with World(kind, nodes=3, steps=200) as world:
        healthy = [world.add().start(min_peers=3) for _ in range(2)]
        odd = dict(target=1e4, step_seconds=14 if kind == "gossip" else 1)
        other = world.add("odd", **odd).start(min_peers=3)
        await world.ends()
        assert other.rounds.account.dropped > 0.8 * other.rounds.taken
        assert sum(x.rounds.account.counted for x in world.machines) >= 600 - 3 * 4
        warning = "warning: most work of " if kind == "gossip" else "warning: the updates of "
        assert all(said(x, f"{warning}odd") for x in healthy)
        assert said(other, f"{warning}this peer")


@kinds
@simulated
async def test_the_check_of_a_peers_updates_can_be_switched_off(kind):
    async with World(kind, nodes=3, steps=60) as world:
        healthy = [world.add().start(min_peers=3) for _ in range(2)]
        world.add(target=1e4).start(min_peers=3, is_checked=False)
        await world.ends()
        assert not any(said(x, "the updates of m2") for x in healthy)
        assert healthy[0].outcome[1][0].min() > 2e3


@pytest.mark.slow
@tallied_kinds
@simulated
async def test_peers_count_by_their_examples_and_everyone_sees_the_shares(kind):
    async with World(kind, steps=200, counts_work=False, counts_examples=True) as world:
        small = world.add("small", examples=100, target=0.0).start(min_peers=2)
        large = world.add("large", examples=300, target=4.0).start(min_peers=2)
        await world.until(lambda: step_of(small) > 150)
        assert small.model.x[1].mean() == pytest.approx(3, abs=0.01)
        assert said(small, "this peer: 100 examples, large: 300 examples), and count by size: 25%")
        await world.ends()
        for work in (small.shares, large.shares, (await shown(world))[0].work):
            shares = {name: x.weight for (_, name), x in work.items()}
            assert shares == pytest.approx({"small": 0.25, "large": 0.75}, abs=0.01)


@pytest.mark.slow
@kinds
@simulated
async def test_the_local_steps_follow_a_slow_link_that_comes_and_goes(kind):
    async with World(kind, measures=True, lengths=(1, 1), delay=1, **LONG) as world:
        (first,) = await started(world, 1)
        friend = world.add(rate=MODEL / 6, latency=0.02).start()
        await world.until(lambda: step_of(friend))
        timing = world.record.timing
        assert 12 < timing.local_steps < 24
        assert timing.since % 2 == 1
        await asyncio.sleep(150)
        assert world.record.timing == timing
        assert max(map(waiting, world.machines)) < 0.1
        assert friend.rounds.account.counted > 0.75 * friend.rounds.taken
        friend.leaves = True
        await world.until(lambda: world.record.timing.local_steps == 2, 100)
        assert said(first, f"the run takes {timing.local_steps} local steps per exchange")


@simulated
async def test_a_peer_with_an_old_record_does_not_close_a_round_of_a_finished_run(monkeypatch):
    """The end of a run deletes its tallies, which a peer that catches up has yet to read."""
    monkeypatch.setattr(member, "POLL_SECONDS", 1000)
    async with World("sparse", steps=40) as world:
        first, second = await started(world, 2)
        second.hangs = 1
        second.disturb(ENDLESS)
        await world.until(lambda: step_of(first) > 30)
        for handlers in world.hub.handlers.values():  # The announcements of records stop.
            for session in [x for x in handlers if x.link is second.link]:
                del handlers[session]
        await world.until(lambda: not first.is_running)
        second.hangs = 0
        await world.ends()


@simulated
async def test_given_local_steps_stay():
    async with World("exact", **LONG) as world:
        await started(world, 2, rate=MODEL / 6)
        assert world.record.timing is None


@simulated
async def test_a_gossiping_peer_that_misses_rounds_in_every_step_still_saves_checkpoints():
    async with World(delay=2, **LONG) as world:
        (fast,) = await started(world, 1)
        slow = world.add(step_seconds=25).start()
        await asyncio.sleep(200)
        assert slow.saved[0] > fast.rounds.step / 2 > 40


@pytest.mark.parametrize("digests", ["ab", "ba"])
@simulated
async def test_a_last_update_replaces_the_late_one_that_its_peer_has_taken_back(digests):
    """The hub lists marks in the order of their digests. A peer waits until its own is listed."""
    await (connection := HubConnection(Link(World().hub))).open()
    await (documents := Documents(connection, "default")).create()
    store = UpdateStore(documents)
    late, last = (UpdateDeclaration(x, 1.0, 1.0, 1.0, i, i) for i, x in enumerate(digests, start=4))
    for mark in (late, last):
        await store.mark("1-5", "member.0123abcd", mark)
    assert (await store.listed("1-5")).marks == {"member.0123abcd": last}
