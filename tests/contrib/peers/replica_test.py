"""What a peer keeps on its device and on its host, and how it divides and exchanges a model."""

import gc
import hashlib
import itertools
import json
import signal
import threading

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.algorithms.local_updates import SyncSchedule
from jaxdec.contrib.peers.engine import (
    dense_fragment,
    dense_replica,
    fragments,
    store,
    trainer,
)
from jaxdec.contrib.peers.protocol import PROTOCOL, dense
from jaxdec.contrib.peers.protocol.learner import OuterStep
from jaxdec.errors import CheckpointError, ConfigError, TrainingInterruptedError
from jaxdec.planning.audit import audit, report, targets
from jaxdec.run import device_memory
from jaxdec.run.build import build, model_of
from jaxdec.workdir import streaming
from tests.support import runs
from tests.support.cluster import until
from tests.support.peer_replicas import MOMENTUM, RATE, ROWS, copies, flat, loss, model, replica_of


def sent(replica, fragment, path):
    replica.send(2, [fragment], path).result()
    return np.fromfile(path, np.uint8)


@pytest.mark.parametrize("count", range(1, 9))
@pytest.mark.parametrize("sizes", [[38_633_472] + [768, 7_077_888] * 12, [10**9] + [7] * 8])
def test_fragments_are_even_and_hold_every_entry_once(sizes, count):
    params = [jax.ShapeDtypeStruct((x,), "f") for x in sizes]
    assert fragments.largest_share(params, count, cuts=True) <= 1.05 / count
    spans = sorted(itertools.chain(*fragments.divide(params, count, cuts=True)))
    for array, size in enumerate(sizes):
        starts, stops = zip(*(x[1:] for x in spans if x.array == array), strict=True)
        assert (*starts, size) == (0, *stops)
        assert not any(start % dense.BLOCK for start in starts)
    whole = fragments.divide(params, count, cuts=False)
    owners = {span.array: i for i, each in enumerate(whole) for span in each}
    assert owners == SyncSchedule(count, 0, count).assign(params)


@pytest.mark.slow
def test_an_outer_step_is_the_same_however_early_it_is_prepared(tmp_path, monkeypatch):
    """A second peer's update is minus half of this one's."""
    monkeypatch.setattr(dense_replica, "COPIED_ENTRIES", 10**5)
    found = []
    for early in ("no", "yes", "and copied", "without its own update"):
        replica = replica_of()
        z = flat(replica.model())
        m = np.zeros_like(z)
        for step in (0, 2):
            replica.train(0, step, step)
            x0 = flat(replica.model())
            updates = [sent(replica, i, tmp_path / "update") for i in (0, 1)]
            replica.train(0, step + 1, step + 1)
            x = flat(replica.current.params.values())
            for i, update in enumerate(updates):
                other = (update.view("f") / -2).view(np.uint8)
                outer = OuterStep(dense.Mean(replica.codec, [update, other], [3, 1]), 0, MOMENTUM)
                if early != "no":
                    replica.preparer(i)(outer, early != "without its own update").result()
                if early == "and copied" and not i:
                    np.testing.assert_allclose(flat(replica.model()), x + z - x0, atol=1e-5)
                replica.settle(i)
                replica.apply_mean(i, outer)
            d = (3 - 1 / 2) / 4 * (z - x0)
            m = MOMENTUM * m + d
            z = z - RATE * (d + MOMENTUM * m)
            np.testing.assert_allclose(flat(replica.model()), x + z - x0, atol=1e-5)
            assert np.isinf(replica.current.params["mask"][0, 1])
            if not step:
                found.append([replica.anchor_digest(i) for i in (0, 1)])
    assert found == found[:1] * 4
    digests = [replica.anchor_digest(i) for i in (0, 1)]
    replica.load_state(copies(replica.state()))  # A joiner hashes what it has copied.
    assert [replica.anchor_digest(i) for i in (0, 1)] == digests
    assert len({*found[0]}) == 2


def test_catching_up_and_the_last_round_take_one_buffer(tmp_path, monkeypatch):
    replica, buffers = replica_of(), []
    monkeypatch.setattr(
        dense_replica, "mapped_zeros", lambda *x: buffers.append(np.zeros(*x)) or buffers[-1]
    )
    z = flat(replica.model())
    steps = []
    for i in (0, 1):
        ones = np.ones(replica.update_bytes(i) // 4, "f").view(np.uint8)
        steps.append(OuterStep(dense.Mean(replica.codec, [ones]), 0, MOMENTUM))
        replica.preparer(i)(steps[i], False).result()
    for i in (0, 1):
        replica.apply_mean(i, steps[i])
    replica.send(4, [0, 1], tmp_path / "update").result()
    assert len(buffers) == 1
    assert (tmp_path / "update").stat().st_size == replica.update_bytes(0) + replica.update_bytes(1)
    np.testing.assert_allclose(
        flat(replica.model())[:-1], z[:-1] - RATE * (1 + MOMENTUM), atol=1e-5
    )


@pytest.mark.slow
def test_rounding_errors_and_returned_updates_are_sent_later(tmp_path):
    replica, path = replica_of(wire="int2"), tmp_path / "update"
    exact = replica_of()
    for each in (replica, exact):
        each.train(0, 0, 0)
    wanted = sent(exact, 0, path).view("f")
    first = replica.codec.decode(sent(replica, 0, path))
    assert 0.1 < np.linalg.norm(first - wanted) / np.linalg.norm(wanted) < 0.6
    replica.take_back(0, path)
    again = replica.codec.decode(sent(replica, 0, path))
    assert np.linalg.norm(again - first) < 0.01 * np.linalg.norm(first)
    replica.settle(0)
    replica.add_unsent(0, [(512, np.full(256, 9, "f"))])
    rest = wanted - again
    rest[512:768] += 9
    found = replica.codec.decode(sent(replica, 0, path))
    assert np.linalg.norm(found - rest) < 0.6 * np.linalg.norm(rest - 9 * (rest > 8))
    replica.settle(0, is_counted=False)
    assert np.abs(replica.codec.decode(sent(replica, 0, path))).max() < 1e-5


def test_steps_go_on_while_an_update_is_encoded(tmp_path, monkeypatch):
    has_stepped = threading.Event()

    def encode(*arguments, encode=dense_fragment.DenseFragment.encode):
        assert has_stepped.wait(runs.HANGS)
        return encode(*arguments)

    monkeypatch.setattr(dense_fragment.DenseFragment, "encode", encode)
    replica = replica_of()
    encoding = replica.send(2, [0], tmp_path / "update")
    replica.train(0, 0, 0)
    replica.metrics()
    has_stepped.set()
    assert encoding.result()[0].size == 0  # That of the parameters before the step.
    with pytest.raises(CheckpointError, match="set TMPDIR"):
        replica.send(2, [1], "/dev/full").result()


def test_a_run_of_an_earlier_protocol_keeps_its_fragments_and_checksum():
    old, new = replica_of(protocol=3), replica_of()
    embedding = model()["embedding"]
    assert old.anchor_digest(0) == hashlib.sha256(embedding).hexdigest()[:16]
    assert old.update_bytes(0) == old.codec.size(embedding.size)
    assert new.update_bytes(0) == pytest.approx(new.update_bytes(1), rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("outer", ["diloco", "sparseloco", "nesterov"])
def test_warming_up_changes_nothing_and_a_joiner_starts_from_the_anchor(outer):
    donor, joiner = replica_of(outer), replica_of(outer)
    start = copies(donor.model())
    donor.train(0, 0, 0)
    before = copies(donor.state())
    donor.warm_up()
    jax.tree.map(np.testing.assert_array_equal, copies(donor.state()), before)
    fresh = copies(joiner.state({"inner"}))
    joiner.load_state([x + 1 for x in before])
    joiner.load_outer_state(copies(donor.state({"common", "outer"})))
    jax.tree.map(np.testing.assert_array_equal, copies(joiner.model()), start)
    jax.tree.map(np.testing.assert_array_equal, copies(joiner.state({"inner"})), fresh)
    common = sum(x.nbytes for x in donor.state({"common"})) / sum(x.nbytes for x in start)
    assert common == {"diloco": 2, "sparseloco": 1, "nesterov": 0}[outer]


@pytest.mark.slow
@pytest.mark.weekly("sparseloco", "nesterov")
@pytest.mark.parametrize("outer", ["diloco", "sparseloco", "nesterov"])
def test_the_device_holds_one_model_throughout(outer, tmp_path, monkeypatch):
    """The run has plain SGD. It starts, stops, resumes, ends, and is restored by another."""
    monkeypatch.delenv("JAXDEC_HUB", raising=False)
    monkeypatch.setattr(store, "LARGE_BYTES", 0)
    monkeypatch.setattr(streaming, "CHUNK_BYTES", 2**17)
    size, seen = 2**16 + 4, []

    def live():
        gc.collect(0)  # Only then does JAX let go of the NumPy views that a call has read.
        return {x.unsafe_buffer_pointer() for x in jax.live_arrays() if x.size == size}

    def count():
        seen.append(len(live()) / 4)

    def count_after_update():
        until(lambda: len(live()) <= 4)  # XLA may release an input after the result is ready.
        count()

    def follow(owner, name, then):
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *x, **named: (method(*x, **named), then())[0])

    follow(trainer.Outputs, "journal", count_after_update)
    follow(store.PeerStore, "start", count)
    follow(store.Checkpoints, "save", count)

    def fit(**options):
        gc.collect()  # The error that has stopped a run refers to its state.
        options = dict(engine="peers", steps=16, outer=outer, verbose=False) | options
        options |= dict(nodes=1, batch_size=2, local_steps=4, delay=1, fragments=2, eval_every=6)
        options |= {} if outer == "nesterov" else dict(topology="complete")
        initial = {name: np.zeros(size, "f") for name in "abcd"}
        return jaxdec.fit(initial, loss, train=ROWS, test=ROWS, optimizer=optax.sgd(0.1), **options)

    with pytest.raises(TrainingInterruptedError):
        fit(workdir=tmp_path, callbacks=[lambda _: signal.raise_signal(signal.SIGTERM)])
    resumed = fit(workdir=tmp_path)
    assert json.loads((tmp_path / "run.json").read_text())["protocol"] == PROTOCOL
    assert resumed.summary["eval/loss"] < 0.8 * loss({"a": np.zeros(4 * size)}, ROWS)
    np.testing.assert_array_equal(
        resumed.optimizer_state(0).fragments[0].anchor["a"], resumed.model["a"]
    )
    del resumed
    fit(restore=tmp_path, steps=20)
    assert set(seen) == {1}


@pytest.mark.slow
def test_a_peers_step_is_audited_and_checked_without_its_outer_state(monkeypatch):
    """Momentum SGD has two models, and the other engines four more."""
    config = jaxdec.default_config()
    config.update(engine="peers", nodes=4, batch_size=8, local_steps=4, wire_dtype="int2")
    config.outer.update(name="diloco", delay=1)
    config.topology.name, config.algorithm.name = "complete", "dmsgd"
    config.data.name, config.model.name, config.model.hidden = "digits", "mlp", (512, 512)
    found = audit(config, targets.find("cpu:1"), all_stages=True)
    size = model_of(config)[1].bytes
    assert found.memory.state == pytest.approx(2 * size, rel=0.01)
    assert found.memory.peaks["initialization"] < 2.5 * size
    assert report.tables(found)
    with pytest.raises(ConfigError, match="a peer uses 1 of the 2 devices"):
        audit(config, targets.find("cpu:2"))

    run = build(config, abstract=True, processes=trainer.PeerProcess(None, None, 4))
    needed = device_memory.step_bytes(run.program)
    assert 2 * size < needed < 6 * size
    monkeypatch.setattr(device_memory, "limit", lambda: 0.9 * needed)
    with pytest.raises(ConfigError, match=r"set XLA_CLIENT_MEM_FRACTION=0\.9"):
        build(config, processes=run.processes)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["spmd", "peers", "async"])
def test_the_memory_of_a_users_own_model_is_checked(engine, monkeypatch):
    monkeypatch.delenv("JAXDEC_HUB", raising=False)
    monkeypatch.setattr(device_memory, "limit", lambda: 10**6)
    options = dict(nodes=2, batch_size=2, steps=4, optimizer=optax.sgd(0.1), engine=engine)
    options |= dict(local_steps=2) if engine == "peers" else {}
    with pytest.raises(ConfigError, match=r"may use 0\.001 GB.*try a larger accumulate"):
        jaxdec.fit({"w": np.ones(10**6, "f")}, loss, train=ROWS, **options)
