"""A schedule that falls on plateaus follows the nodes' mean loss, and is the same on all."""

import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from jaxdec.engines.asynchronous import trace
from jaxdec.trainer import arguments
from tests.contrib.peers.conftest import hub  # noqa: F401
from tests.support import replays, runs
from tests.support.host_jobs import start  # noqa: F401

TARGETS, COUNTS = np.float32([0, 0, 1, 4]), np.float32([1, 5, 2, 1])
TRACE = "trace_00000000.npz"
PLATEAU = optax.contrib.reduce_on_plateau(0.5, patience=2, rtol=0.02, accumulation_size=2)


def loss(w, batch):
    return ((w - batch["y"]) ** 2).mean()


def options(**fields):
    train = jaxdec.each_node(lambda i: {"y": TARGETS[[i, i]], "n": COUNTS[[i, i]]})
    usual = dict(train=train, optimizer=optax.chain(optax.sgd(0.05), PLATEAU), topology="ring")
    return usual | dict(nodes=4, batch_size=8, steps=50, log_every=1) | fields


def fit(model=None, loss=loss, **fields):
    model = np.float32(-3) if model is None else model
    return jaxdec.fit(model, loss, verbose=False, **options(**fields))


def assert_follows(result, losses, nodes=4):
    """Compares each node's schedule with one that has seen `losses`."""
    expected = PLATEAU.init(np.float32(0))
    for value in losses:
        _, expected = PLATEAU.update(np.float32(0), expected, value=value)
    assert expected.scale < 1
    for i in range(nodes):
        for field, x in expected._asdict().items():
            found = optax.tree.get(result.optimizer_state(i), field)
            np.testing.assert_allclose(found, x, rtol=1e-5, err_msg=field)


@pytest.mark.parametrize("lift", ["simulate", pytest.param("mesh", marks=pytest.mark.slow)])
@pytest.mark.parametrize("inner", [optax.sgd(0.05), optax.polyak_sgd(0.1)], ids=["sgd", "polyak"])
def test_the_schedule_gets_the_mean_loss_and_a_polyak_step_its_own(inner, lift):
    tx = optax.chain(inner, PLATEAU)
    result = fit(optimizer=tx, lift=lift)
    W = sum(np.roll(np.eye(4), shift, 0) for shift in (-1, 0, 1)) / 3
    x, schedule = np.full(4, -3, "f"), PLATEAU.init(np.float32(0))
    for _ in range(50):
        losses, grads, mixed = (x - TARGETS) ** 2, 2 * (x - TARGETS), W @ x
        steps = [
            inner.update(g, inner.init(g), g, value=v)[0]
            for g, v in zip(grads, losses, strict=True)
        ]
        steps, schedule = PLATEAU.update(np.float32(steps), schedule, value=losses.mean())
        x = np.float32(mixed + steps)
    assert schedule.scale < 1
    np.testing.assert_allclose([result.node(i) for i in range(4)], x, rtol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        dict(participation=0.5),
        dict(local_steps=3, outer="fedavg", topology="complete"),
        dict(algorithm="allreduce"),
        dict(loss=lambda w, batch: (loss(w, batch), {"weight": batch["n"].sum()})),
        dict(
            model=nnx.Linear(1, 1, rngs=nnx.Rngs(0)),
            loss=lambda model, batch: loss(model(batch["n"][:, None])[:, 0], batch),
            optimizer=optax.chain(optax.sgd(0.005), PLATEAU),
        ),
    ],
    ids=["absent", "local steps", "all-reduce", "weights", "module"],
)
def test_all_nodes_follow_the_logged_loss(fields):
    result = fit(**fields)
    assert_follows(result, result.history["train/loss"].values())


def logged(result):
    """Repeats each logged loss until the schedule has decided."""
    return np.repeat(list(result.history["train/loss"].values()), 2)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*gradients")  # Threads may get unequal shares.
def test_asynchronous_workers_follow_the_logged_loss_and_replay(tmp_path):
    fields = dict(engine="async", steps=150, log_every=5, workdir=tmp_path)
    result = fit(**fields)
    seen = sum(event.kind == "loss" for event in trace.load(tmp_path / TRACE).events[0]) - 1
    assert_follows(result, logged(result)[: 2 * seen])
    del fields["workdir"]
    run = arguments.parse(np.float32(-3), loss, **options(**fields)).build()
    assert not replays.differences(run, [trace.load(tmp_path / TRACE)])


@pytest.mark.slow
@pytest.mark.weekly("*-step_loop")
@pytest.mark.parametrize("disable_passes", ["", "step_loop"])
@pytest.mark.parametrize("method", ["ad_psgd", "wait_free"])
def test_workers_on_the_virtual_clock_follow_the_logged_loss(method, disable_passes):
    fields = dict(clock={"method": method}, steps=150, log_every=5, disable_passes=disable_passes)
    result = fit(**fields)
    assert_follows(result, logged(result))


@pytest.mark.slow
def test_a_peer_follows_the_logged_loss(hub, monkeypatch):  # noqa: F811
    monkeypatch.setenv("JAXDEC_HUB", hub.options().hub)
    fields = dict(engine="peers", nodes=1, batch_size=2, topology={}, local_steps=5, log_every=5)
    result = fit(optimizer=optax.chain(optax.sgd(0.0), PLATEAU), **fields)
    assert_follows(result, logged(result), nodes=1)


@pytest.mark.slow
def test_mpi_processes_share_their_schedules_and_scores(start, tmp_path):  # noqa: F811
    job = start(2, "tests.programs.common_scores", str(tmp_path))
    out, err = job.communicate(timeout=runs.HANGS)
    assert job.returncode == 0, out + err
    assert out.count("checked") == 2


def test_only_such_a_run_averages_its_loss():
    def all_reduces(optimizer):
        run = arguments.parse(
            np.float32(0), loss, **options(optimizer=optimizer, lift="mesh")
        ).build()
        return run.program.lower(0).as_text().count("stablehlo.all_reduce")

    assert all_reduces(optax.chain(optax.sgd(0.1), PLATEAU)) == 1
    assert all_reduces(optax.polyak_sgd()) == 0
