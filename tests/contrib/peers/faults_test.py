"""Faults in the simulation: random schedules, and single ones with their expected results."""

import asyncio
import dataclasses

import numpy as np
import pytest

from jaxdec.contrib.peers.commands import status
from jaxdec.contrib.peers.protocol import disk, overview, run_record
from jaxdec.contrib.peers.protocol.connection import HubConnection
from jaxdec.contrib.peers.protocol.documents import Documents
from jaxdec.contrib.peers.protocol.joining import Joiner
from jaxdec.contrib.peers.protocol.records import RunId
from jaxdec.contrib.peers.protocol.session import HubFullError
from jaxdec.contrib.peers.protocol.tasks import first_of, now, spawn
from jaxdec.errors import ConfigError
from tests.contrib.peers.simulation import clock
from tests.contrib.peers.simulation.machine import Model
from tests.contrib.peers.simulation.memory_hub import Link
from tests.contrib.peers.simulation.regressions import REGRESSIONS
from tests.contrib.peers.simulation.schedules import play, simulate
from tests.contrib.peers.simulation.world import KINDS, World
from tests.support.seeds import first_seed
from tests.support.simulated_peers import (
    ENDLESS,
    MODEL,
    kinds,
    said,
    shown,
    simulated,
    started,
    step_of,
)

SCHEDULES, GROUPS = 200, 10


@pytest.mark.slow
@kinds
@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 15), marks=pytest.mark.weekly)])
@pytest.mark.release
def test_fixed_schedules_of_faults_break_no_invariant(kind, seeds):
    for seed in seeds:
        simulate(kind, seed)


@pytest.mark.slow
@pytest.mark.weekly(reason="repeats the test above with 200 more seeds")
@pytest.mark.parametrize("group", range(GROUPS))
def test_schedules_of_faults_break_no_invariant(group):
    for seed in range(first_seed() + group, first_seed() + SCHEDULES, GROUPS):
        simulate([*KINDS][seed // GROUPS % len(KINDS)], seed)


@pytest.mark.slow
@pytest.mark.parametrize("name", REGRESSIONS)
@pytest.mark.release
def test_a_schedule_that_has_broken_the_protocol_passes(name):
    play(REGRESSIONS[name])


@pytest.mark.slow
def test_a_seed_repeats_its_schedule():
    first, second = [], []
    simulate("gossip", 3, first)
    simulate("gossip", 3, second)
    assert first == second
    assert any(x[1] == "FAULT" for x in first)


async def _rollback(kind, stop):
    async with World(kind, steps=ENDLESS, checkpoint_every=ENDLESS) as world:
        stuck, worker = await started(world, 2)
        stuck.hangs += 1
        stuck.disturb(ENDLESS)
        worker.step_seconds = 0.1
        await world.until(lambda: step_of(worker) >= 100)
        await stop(world, worker, 1)
        await asyncio.sleep(6)
        stuck.hangs = 0
        await world.until(lambda: min(step_of(stuck), step_of(worker)) >= 140, 100)


@pytest.mark.slow
@kinds
@pytest.mark.parametrize("stop", [World.leave, World.kill, World.crash])
def test_a_stuck_peer_does_not_roll_the_run_back(kind, stop):
    clock.run(_rollback(kind, stop))


def test_the_invariants_notice_a_rollback(monkeypatch):
    """Peers that trust any live lease copy the stuck peer's state."""

    def poll(joiner, poll=Joiner.poll):
        record, others, _ = poll(joiner)
        return record, others, [x for x in others if x.is_current]

    monkeypatch.setattr(Joiner, "poll", poll)
    monkeypatch.setattr(Joiner, "_tolerance", lambda *_: ENDLESS)
    with pytest.raises(AssertionError, match="replaced its state by one of step"):
        clock.run(_rollback("gossip", World.kill))


@simulated
async def test_a_stuck_peer_holds_up_no_join_and_is_shown():
    async with World(steps=ENDLESS) as world:
        stuck, _ = await started(world, 2)
        spawn(world.hang(stuck, 200))
        for newcomer in [world.add().start() for _ in range(3)]:
            await world.until(lambda: step_of(newcomer), 30)  # noqa: B023
        await asyncio.sleep(15)
        assert (await shown(world))[1]["m0"] == "behind"
        await asyncio.sleep(50)
        run, states = await shown(world)
        assert (states["m0"], states["m1"]) == ("stuck", "training")
        line = status.headline(run._replace(batch_size=2))
        assert 3.5 <= float(line.split(" examples/s")[0].split()[-1]) <= 4  # Four peers at 1/s.
        assert "days" in line


@pytest.mark.parametrize(("step_seconds", "limit"), [(1, 60), (20, 200)])
@simulated
async def test_a_lone_peer_is_stuck_after_a_minute_or_ten_steps(step_seconds, limit):
    async with World(steps=ENDLESS, checkpoint_every=ENDLESS) as world:
        (alone,) = await started(world, 1, step=40, step_seconds=step_seconds)
        hang = spawn(world.hang(alone, limit + 60))
        await asyncio.sleep(limit - step_seconds - 2)
        assert (await shown(world))[1] == {"m0": "training"}
        await asyncio.sleep(step_seconds + 5)
        assert (await shown(world))[1] == {"m0": "stuck"}
        newcomer = world.add(step_seconds=5).start()
        await world.until(lambda: said(newcomer, "warning: the run had reached step"), 30)
        await hang
        await world.until(lambda: step_of(newcomer) > 40, 100)
        assert said(alone, "warning: the other peers have only reached step")


@pytest.mark.slow
@kinds
@pytest.mark.parametrize("keeps_running", [False, True])
@simulated
async def test_a_run_continues_after_its_store_is_lost(kind, keeps_running):
    async with World(kind, steps=200) as world:
        (old,) = await started(world, 1, step=100)
        away = spawn(world.sleep(old, 40) if keeps_running else world.leave(old, 40))
        await asyncio.sleep(5)
        await world.lose_store(old, 1)
        fresh = world.add().start()
        await away
        await world.until(lambda: step_of(fresh) > 100, 30)
        await world.ends()


@simulated
async def test_a_peer_that_wakes_in_the_last_round_does_not_supply_the_final_model():
    async with World() as world:
        stuck, worker = await started(world, 2, rate=MODEL / 4)
        stuck.hangs += 1
        stuck.disturb(ENDLESS)
        await world.until(lambda: world.record.is_last)
        worker.kill()
        stuck.hangs = 0
        await world.ends()
        assert stuck.outcome[1][1].min() > 130


@simulated
async def test_a_download_and_an_upload_go_on_across_cuts():
    async with World(steps=ENDLESS, checkpoint_every=ENDLESS) as world:
        (first,) = await started(world, 1, step=30, rate=MODEL / 30)

        async def cut_often(machine):
            while True:
                await asyncio.sleep(45 if machine is first else 9)
                machine.link.cut()

        first.leaves, began, cuts = True, now(), spawn(cut_often(first))
        await world.ends()
        assert now() > began + 90
        second = world.add(rate=MODEL / 30).start()
        more_cuts = spawn(cut_often(second))
        await world.until(lambda: step_of(second) > 30, 200)
        assert said(second, "from the hub's checkpoint")
        assert said(second, "lost the connection")
        cuts.cancel()
        more_cuts.cancel()


@simulated
async def test_a_damaged_checkpoint_is_named_and_the_older_one_is_used():
    async with World(steps=ENDLESS) as world:
        (first,) = await started(world, 1, step=70)
        first.kill()
        older, newer = world.record.checkpoints
        messages = world.hub.streams["OBJ_jaxdec_models_default"].messages
        piece = messages[subject := f"$O.jaxdec_models_default.C.{newer.name}.1"]
        messages[subject] = piece._replace(content=bytes(len(piece.content)))
        second = world.add().start()
        await world.until(lambda: said(second, f"resuming at step {older.step} from the hub"))
        assert said(second, f"checkpoint of step {newer.step} is unusable, because it is damaged")


@pytest.mark.slow
@pytest.mark.parametrize(("models", "kept"), [(8, 2), (4, 1), (2, 0)])
@simulated
async def test_a_small_hub_keeps_fewer_checkpoints_and_warns(models, kept):
    async with World(limit=disk.RESERVE + models * MODEL) as world:
        (machine,) = await started(world, 1, step=130)
        assert [x.step // 30 for x in world.record.checkpoints] == [3, 4][2 - kept :]
        assert said(machine, "warning: the hub has room for") == (kept < 2)
        await world.ends()
        assert machine.outcome[0] == 140


@pytest.mark.slow
@simulated
async def test_old_updates_are_kept_by_bytes():
    async with World("sparse", limit=disk.RESERVE + 60 * MODEL, steps=400) as world:
        machines, most = await started(world, 2), 0
        while machines[0].is_running:
            most = max(most, world.hub.streams["jaxdec_updates_default"].size)
            await asyncio.sleep(1)
        assert 13 * MODEL < most < 20 * MODEL
        assert not any(said(x, "warning") for x in machines)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sparse", "exact"])
@simulated
async def test_a_group_that_outgrows_its_hub_gives_up_closed_rounds_and_ends(kind):
    async with World(kind, limit=disk.RESERVE + 12 * MODEL) as world:
        machines = await started(world, 7)
        await world.ends()
        assert [x.outcome[0] for x in machines] == [140] * 7


@simulated
async def test_a_run_whose_final_model_cannot_fit_is_refused_before_it_trains():
    async with World(limit=disk.RESERVE + MODEL // 2) as world:
        machine = world.add().start()
        await world.ends()
        assert isinstance(machine.outcome, ConfigError)
        assert "for this run's final model" in str(machine.outcome)
        assert (machine.events, (await overview.read(Link(world.hub)))[0]) == ([], [])


@pytest.mark.slow
@kinds
@simulated
async def test_a_full_disk_is_named_and_loses_nothing(kind):
    async with World(kind) as world:
        machines = await started(world, 2)
        full = spawn(world.fill_disk(None, 100))
        await world.until(lambda: all(said(x, f"warning: {disk.FULL}") for x in machines), 15)
        with pytest.raises(HubFullError, match="disk is full"):
            await shown(world)
        await full
        await world.ends()
        assert len(world.batches) == 280


@simulated
async def test_a_full_disk_is_named_though_the_server_hangs_at_each_write():
    async with World() as world:
        machines = await started(world, 2)
        world.hub.hangs = True
        full = spawn(world.fill_disk(None, 100))
        await world.until(lambda: all(said(x, f"warning: {disk.FULL}") for x in machines), 15)
        await full
        await world.ends()


@simulated
async def test_a_deleted_run_frees_its_name_and_no_workdir_brings_it_back():
    async with World(steps=ENDLESS) as world:
        (old,) = await started(world, 1, step=50)
        with pytest.raises(ConfigError, match=r"live peers \(m0\)"):
            await overview.delete(Link(world.hub), "default")
        old.leaves = True
        await world.ends()
        assert await overview.delete(Link(world.hub), "default") > 6 * MODEL
        assert world.hub.used() < 100
        (new,) = await started(world, 1, step=2)
        old.start()
        await world.until(lambda: not old.is_running)
        assert "was deleted" in str(old.outcome)
        assert step_of(new) < 20


@pytest.mark.parametrize("step", [100, 4])
@simulated
async def test_a_restored_state_neither_replaces_a_run_nor_is_dropped(step):
    async with World(steps=ENDLESS) as world:
        await started(world, 1, step=20)
        other = world.add()
        (model := Model(other)).x[:2], model.ages[:] = 1, step
        other.saved, other.is_restored = (step, model.state()), True
        other.start()
        await world.until(lambda: "another model than that of restore=" in str(other.outcome), 30)


@simulated
async def test_cloned_machines_get_distinct_indices_and_a_crashed_one_gets_its_own_back():
    async with World(steps=ENDLESS) as world:
        clones = [world.add("clone").start(former_node=0) for _ in range(3)]
        await world.until(lambda: all(map(step_of, clones)))
        nodes = [x.peer.node for x in clones]
        assert sorted(nodes) == [0, 1, 2]
        clones[nodes.index(0)].kill()
        await world.crash(last := clones[nodes.index(2)], 4)
        await asyncio.sleep(10)
        assert last.peer.node == 2


@pytest.mark.parametrize("protocol", [1, 2, 3])
@simulated
async def test_older_peers_must_stop_before_their_run_continues(protocol):
    async with World(steps=ENDLESS) as world:
        (machine,) = await started(world, 1)
        await (connection := HubConnection(Link(world.hub))).open()
        documents = Documents(connection, "default")
        old = dataclasses.replace((await documents.leases())[0], name="old", protocol=protocol)
        machine.kill()
        await world.ends()
        await documents.write("protocol", protocol)
        await documents.renew(old)
        with pytest.raises(ConfigError, match=r"older jaxdec \(old\)"):
            await run_record.RunRecord(documents, "id", print).register()
        await asyncio.sleep(20)
        await run_record.RunRecord(documents, "id", print).register()
        assert (await documents.read(int, "protocol"))[0] == 5


@pytest.mark.slow
@pytest.mark.weekly(
    "*-always-2-*",
    "*-midway-3-*",
    "*-at the end-2-*",
    "opens rounds-always-3-*",
    "opens rounds-midway-2-sparse",
    "opens rounds-midway-2-exact",
    "opens rounds-at the end-3-gossip",
    "opens rounds-at the end-3-exact",
    "follows-always-3-gossip",
    "follows-always-3-sparse",
    "follows-midway-2-gossip",
    "follows-midway-2-exact",
    "follows-at the end-3-sparse",
    "follows-at the end-3-exact",
)
@kinds
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("step", [0, 60, 137], ids=["always", "midway", "at the end"])
@pytest.mark.parametrize("step_seconds", [0.9, 1.1], ids=["opens rounds", "follows"])
@simulated
async def test_updates_that_are_far_too_large_are_left_out(kind, count, step, step_seconds):
    async with World(kind, nodes=count) as world:
        wrong = world.add("wrong", step_seconds=step_seconds).start(min_peers=count)
        healthy = [world.add().start(min_peers=count) for _ in range(count - 1)]
        await world.until(lambda: step_of(healthy[0]) >= step - 3)
        wrong.target = 1e4
        await world.ends()
        for machine in healthy:
            np.testing.assert_allclose(machine.outcome[1][0], 1, atol=0.01)
        assert any(said(x, "the updates of wrong") for x in healthy) or said(wrong, "of this peer")


@pytest.mark.slow
@pytest.mark.weekly("4-*")
@kinds
@pytest.mark.parametrize("count", [2, 4])
@simulated
async def test_a_newcomer_with_other_data_moves_a_model_that_has_converged(kind, count):
    async with World(kind, nodes=count, steps=400) as world:
        await started(world, count - 1, step=150)
        world.add(target=-4.0).start()
        await world.ends()
        assert not any(said(x, "left out") for x in world.machines)
        assert abs(world.machines[0].outcome[1][0].mean() - (1 - 5 / count)) < 0.3


@pytest.mark.slow
@kinds
@simulated
async def test_a_fast_peer_among_slow_ones_is_no_outlier(kind):
    async with World(kind, nodes=3, lengths=(40,), delay=40, steps=200) as world:
        for step_seconds in (1, 21, 21):
            world.add(step_seconds=step_seconds).start(min_peers=3)
        await world.ends()
        assert not any(said(x, "left out") for x in world.machines)


@pytest.mark.parametrize("seconds", range(9))
@simulated
async def test_a_run_is_registered_although_the_hub_loses_its_store_meanwhile(seconds):
    hub = World().hub
    await (connection := HubConnection(Link(hub, latency=0.5))).open()  # A call takes a second.
    documents = Documents(connection, "default")

    async def lose_store():
        await asyncio.sleep(seconds + 0.25)
        hub.stop(loses_store=True)
        hub.is_up = True
        await connection.keep()

    await asyncio.wait_for(
        first_of(run_record.RunRecord(documents, "a", print).refresh(), lose_store()), 60
    )
    assert connection.opened == 2
    assert (await documents.read(RunId, "id"))[0] == RunId("a")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sparse", "exact"])
@simulated
async def test_nobody_waits_for_members_that_skip_a_round(kind):
    async with World(kind, lengths=(2, 2), delay=2, steps=ENDLESS) as world:
        fast = world.add(latency=0.02).start(min_peers=3)
        slow = [world.add(step_seconds=3).start(min_peers=3) for _ in range(2)]
        await asyncio.sleep(30)
        await asyncio.gather(*(world.hang(x, 12) for x in slow))  # That puts them out of step.
        await asyncio.sleep(200)
        for machine in (fast, *slow):
            seconds, waited = machine.rounds.seconds
            assert waited < 0.15 * seconds
