"""The exact average, in the simulation."""

import asyncio
import collections

import numpy as np
import pytest

from jaxdec.contrib.peers.protocol import dense, slices
from jaxdec.contrib.peers.protocol.tasks import now
from tests.contrib.peers.simulation.machine import WIDTH, Machine
from tests.contrib.peers.simulation.world import World
from tests.support.peer_rounds import applied, replay
from tests.support.simulated_peers import ENDLESS, MODEL, shown, simulated, started, step_of


@pytest.mark.parametrize(
    ("wire", "error"),
    dict(int4=0.5 / 7, int8=0.5 / 127, bfloat16=2**-8, float16=2**-11, float32=0).items(),
)
def test_each_block_is_rounded_to_the_nearest_value(wire, error):
    x = np.random.default_rng(0).uniform(-1, 1, 700).astype("f") * np.repeat([0, 1, 64], 256)[:700]
    codec = dense.DenseCodec(wire)
    message, size = codec.encode(x), codec.block.itemsize
    blocks = [codec.decode(message[i : i + size]) for i in range(0, message.size, size)]
    for block, start, largest in zip(blocks, (0, 256, 512), (0, 1, 64), strict=True):
        wanted = x[start : start + 256]
        assert np.abs(block[: len(wanted)] - wanted).max() <= error * largest * 1.001
    assert not np.isfinite(codec.decode(codec.encode(np.float32([1, np.inf])))).all()


def test_int2_decodes_as_its_layout_says():
    codec = dense.DenseCodec("int2")
    message = np.random.default_rng(0).integers(64, size=3 * 68).astype(np.uint8)
    message.reshape(3, 68)[:, 4:] *= 4 + np.arange(64, dtype=np.uint8) % 3
    expected = []
    for block in message.view(codec.block):
        small, large = block["magnitudes"].astype("f")
        for shift in (0, 2, 4, 6):
            expected += [(small, large, -small, -large)[x >> shift & 3] for x in block["values"]]
    np.testing.assert_array_equal(codec.decode(message), expected)


@pytest.mark.parametrize("wire", ["int2", "int4", "int8", "bfloat16", "float32"])
@pytest.mark.parametrize("value", [1.0, np.inf, np.nan])
def test_a_mean_is_known_to_be_finite_without_decoding_it(wire, value):
    codec = dense.DenseCodec(wire)
    messages = [codec.encode(np.float32([*range(300), x])) for x in (0, value)]
    assert dense.Mean(codec, messages, [1, 1]).is_finite == np.isfinite(value)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_the_checksum_reveals_the_last_bit_of_any_entry(dtype):
    x = np.ones(dense.CHUNK + 2, dtype)
    found = {dense.checksum([x])}
    for i in (0, 1, dense.CHUNK - 1, dense.CHUNK, -1):
        changed = x.copy()
        changed[i] = np.nextafter(x[i], 2)
        found.add(dense.checksum([changed]))
    assert len(found) == 6


@simulated
async def test_a_replay_gives_the_anchor_through_a_join_a_kill_and_a_missing_slice(monkeypatch):
    provide, withheld = slices.Slices._provide, []

    async def forget(self, *arguments):
        if self._peer != machines[0].peer.id:
            return await provide(self, *arguments)
        return withheld.append(arguments)

    monkeypatch.setattr(slices.Slices, "_provide", forget)
    async with World("exact", nodes=5, delay=3, steps=ENDLESS) as world:
        traits = [dict(target=i + 1.0, step_seconds=1 + i // 4, latency=0.02) for i in range(5)]
        machines = [world.add(**each).start(min_peers=5) for each in traits]
        await world.until(lambda: step_of(machines[0]) > 12)
        machines.append(world.add(target=-3.0).start())
        await world.until(lambda: step_of(machines[-1]) > 28)
        machines[1].kill()
        await world.until(lambda: step_of(machines[-1]) > 44)
        last = applied(machines[-1])[-1]
        np.testing.assert_allclose(
            machines[-1].model.x[1], replay(machines)[last["round"]], rtol=1e-10
        )
        assert withheld
        assert len(last["owners"]) == 5
        assert len({weight for x in applied(machines[0]) for weight in x["weights"]}) > 1


@pytest.mark.slow
@pytest.mark.parametrize("counts_work", [True, False])
@simulated
async def test_a_slow_peer_counts_by_its_work_or_equally(counts_work):
    """The slow peer's target is 9 and the others' 1. It takes a third as many steps."""
    async with World(
        "exact", nodes=4, lengths=(6,), delay=6, steps=600, counts_work=counts_work
    ) as world:
        world.add(target=9.0, step_seconds=3).start(min_peers=4)
        fast = [world.add().start(min_peers=4) for _ in range(3)]
        await world.until(lambda: step_of(fast[0]) > 400)
        weights = sorted(applied(fast[0])[-1]["weights"])
        assert weights == ([2, 6, 6, 6] if counts_work else [1, 1, 1, 1])
        # In a round, k steps move a peer by 1 − 0.95^k of its distance from its target.
        pulls = np.array(weights) * (1 - 0.95 ** np.array([2, 6, 6, 6]))
        assert fast[0].model.x[1].mean() == pytest.approx(
            np.average([9, 1, 1, 1], weights=pulls), 0.15
        )


@pytest.mark.parametrize("wire", ["float16", "int2"])
@simulated
async def test_rounding_the_updates_and_their_mean_loses_nothing(wire, monkeypatch):
    """The anchor and the error buffers add up to the peers' steps, however coarse the format."""
    journal, moved, held = Machine.journal, {}, collections.defaultdict(list)

    def account(self, event, **fields):
        _, z, unsent = self.model.x[:, 0]
        if event == "encoded":
            moved[self] = moved.get(self, 0) - self.model._pending[0]
        elif event == "applied":
            held[fields["round"]].append(z - unsent - moved[self])
        journal(self, event, **fields)

    monkeypatch.setattr(Machine, "journal", account)
    async with World("exact", nodes=4, delay=2, steps=ENDLESS, wire=wire) as world:
        targets = np.random.default_rng(0).normal(size=(4, WIDTH))
        machines = [world.add(target=x).start(min_peers=4) for x in targets]
        await world.until(lambda: len(held[6]) == 4)
    assert len(applied(machines[0])[-1]["owners"]) == 4
    assert np.abs(held[6][0] - held[6][1]).max() > 1
    assert np.abs(np.mean(held[6], 0)).max() < 1e-6  # Rounding errs by 1e-4 or more.


@pytest.mark.slow
@simulated
async def test_a_slow_uplink_owns_no_slice_and_delays_nobody():
    plan = dict(nodes=5, lengths=(8,), delay=6, steps=ENDLESS, checkpoint_every=ENDLESS)
    async with World("exact", **plan) as world:
        slow = world.add(rate=MODEL / 20).start(min_peers=5)
        fast = [world.add(rate=MODEL / 2, latency=0.05).start(min_peers=5) for _ in range(4)]
        await world.until(lambda: step_of(fast[0]) > 40)
        before = fast[0].rounds.seconds
        await world.until(lambda: step_of(fast[0]) > 140)
        seconds, waited = np.subtract(fast[0].rounds.seconds, before)
        assert waited < 0.03 * seconds
        assert not any(slow.peer.id in x["owners"] for x in applied(fast[0]))
        assert any(slow.peer.id in x["peers"] for x in applied(fast[0]))


@simulated
async def test_the_last_round_averages_all_fragments_in_slices():
    """The run ends in the middle of a round. The peers' targets differ, and so do their models."""
    async with World("exact", nodes=4, lengths=(3, 3), delay=2, steps=8) as world:
        machines = [world.add(target=i + 1.0).start(min_peers=4) for i in range(4)]
        await world.ends()
    opener = max(machines, key=lambda x: len(applied(x)))
    assert [x["fragment"] for x in applied(opener)[-2:]] == [0, 1]
    np.testing.assert_allclose(opener.outcome[1][0], 2.5 * (1 - 0.95**8), rtol=1e-12)
    assert len(applied(opener)[-1]["owners"]) == 4


@pytest.mark.slow
@pytest.mark.parametrize("trouble", [None, "kill", "slow", "other bits", "kill the opener"])
@simulated
async def test_members_share_the_upload_of_the_final_model(trouble, monkeypatch):
    """The model has 15 pieces. An upload of it all takes 12 s."""
    async with World("exact", nodes=4, lengths=(1,) * 12, delay=4, steps=24) as world:
        machines = [world.add(target=i + 1.0, rate=MODEL).start(min_peers=4) for i in range(4)]
        await world.until(lambda: world.record and world.record.is_last)
        opener, *_, other = sorted(machines, key=lambda x: x.peer.id != world.record.opener)
        if trouble == "other bits":
            monkeypatch.setattr(
                other.model, "model", lambda: [other.model.x[0] + 1, other.model.ages]
            )
        await world.until(lambda: world.record.uploads)
        began = now()
        if trouble == "slow":
            other.link.rate /= 10
        elif trouble in ("kill", "kill the opener"):
            (other if trouble == "kill" else opener).kill()
        await world.until(lambda: world.record.result)
        seconds = now() - began
        await world.ends()
        assert world.hub.used() < 1.2 * world.record.result.size
    models = [x.outcome[1][0] for x in machines if isinstance(x.outcome, tuple)]
    assert len(models) == (3 if "kill" in str(trouble) else 4)
    for model in models:
        np.testing.assert_array_equal(model, machines[machines[0] is opener].model.x[1])
    assert seconds < {None: 5, "kill the opener": 30}.get(trouble, 10)


@simulated
async def test_one_fast_link_does_not_shut_out_the_others():
    async with World("exact", nodes=4, steps=ENDLESS) as world:
        fast = world.add().start(min_peers=4)
        for _ in range(3):
            world.add(rate=MODEL / 5).start(min_peers=4)
        await world.until(lambda: len(applied(fast)) > 10)
        assert min(len(x["peers"]) for x in applied(fast)) >= 2


@pytest.mark.slow
@pytest.mark.parametrize("count", [4, 16])
@simulated
async def test_traffic_does_not_grow_with_the_group(count):
    plan = dict(nodes=count, lengths=(8,), delay=6, steps=ENDLESS, checkpoint_every=ENDLESS)
    async with World("exact", **plan) as world:
        machines = await started(world, count, step=96)
        await asyncio.sleep(3)
        run, _ = await shown(world)
        size = sum(x == "encoded" for x, _ in machines[0].events) * machines[0].model.update_bytes(
            0
        )
        sent, received = (
            np.array([getattr(x, k) for x in run.leases]) / size for k in ("sent", "received")
        )
        assert 1 < sent.mean() <= 1.01 + 1 / count
        assert sent.max() <= 1.41
        assert received.mean() <= 2.01 - 2 / count
        assert world.hub.used() < size * (1 + count / 2)  # Of old rounds, only the mean is kept.
