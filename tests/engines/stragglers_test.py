"""A slow asynchronous worker stays in the run, and neither its data nor its schedule lags."""

import itertools
import re
import types
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from configs import adpsgd_imagenet
from jaxdec.config.validate import validate
from jaxdec.engines.asynchronous import build, shardings, trace, trainer
from jaxdec.engines.asynchronous.replica import Events
from jaxdec.engines.asynchronous.worker import Tickets, Worker
from jaxdec.engines.mpi import result as mpi_result
from jaxdec.run.processes import JAX_PROCESSES
from jaxdec.trainer import arguments
from tests import ROOT
from tests.support import runs
from tests.support.asynchronous_workers import make_replicas, make_workers
from tests.support.host_jobs import start
from tests.support.waiting import wait_until

__all__ = ["start"]  # A fixture.


X = np.arange(32, dtype=np.float32)
MODEL = np.zeros((), np.float32)
FIELDS = dict(engine="async", topology="ring", nodes=4, batch_size=8, steps=50, train=X)
RATE = optax.linear_schedule(1.0, 0.0, 10)


def loss(model, x):
    return (model - x.mean()) ** 2


def make_run(model=MODEL, loss=loss, **fields):
    return arguments.parse(model, loss, **FIELDS | fields).build(JAX_PROCESSES)


def taken(run, worker, count, first=0, rotates=True):
    batches = build.batches(run.data, worker, first, rotates=rotates)
    return np.array([np.array(x) for x in itertools.islice(batches, count)])


@pytest.mark.slow
def test_a_busy_worker_stays_and_declines_and_a_hung_one_is_lost_with_a_warning(tmp_path, start):
    job = start(2, "tests.programs.busy_worker", str(tmp_path))
    out, err = job.communicate(timeout=runs.HANGS)
    assert "lost by a hang: 1" in out, out + err
    assert err.count("warning: worker 1 is lost: it has been silent") == 1
    assert runs.summary(tmp_path)["workers_lost"] == 0
    assert "abandon" in {x.kind for x in trace.load(tmp_path / "trace_00000000.npz").events[0]}


def test_a_worker_that_is_declined_asks_another_neighbour():
    worker, *_ = make_workers(make_replicas(4, optax.sgd(0.1)), jaxdec.topology.ring(4))
    worker.endpoint.ask = mock.Mock(return_value=None)
    worker.compute(Tickets(1))
    worker._ask((1, 3))
    assert sorted(call.args[0] for call in worker.endpoint.ask.call_args_list) == [1, 3]


def test_each_worker_draws_from_all_data_and_equal_workers_use_it_once_per_epoch():
    run = make_run()
    drawn = np.array([taken(run, worker, 160) for worker in range(4)])
    assert [set(own.ravel()) for own in drawn] == [set(X)] * 4
    np.testing.assert_array_equal(np.sort(drawn.swapaxes(0, 1).reshape(40, 32)), [X] * 40)
    np.testing.assert_array_equal(taken(run, 1, 5, first=7), drawn[1, 7:12])


@pytest.mark.slow
def test_data_workers_read_the_same_batches():
    run = make_run(train=[np.array(x) for x in X], data={"workers": 4})
    np.testing.assert_array_equal(taken(run, 1, 9, first=2), taken(make_run(), 1, 9, first=2))


@pytest.mark.slow
def test_unequal_shares_of_private_data_are_reported(monkeypatch, unpaced):
    tickets = Tickets(200)
    monkeypatch.setattr(trainer, "Tickets", lambda total, first: tickets)
    exchanges, exchange = [], Worker._exchange_with
    monkeypatch.setattr(Worker, "_exchange_with", lambda *x: exchanges.append(exchange(*x)) or True)

    def slow(factor):
        """Holds worker 0 until the end, and the others' second gradients until an exchange."""
        if factor > 1:
            return lambda _: wait_until(lambda: tickets.applied == 199)
        gradients = itertools.count()
        return lambda _: next(gradients) and wait_until(lambda: exchanges)

    monkeypatch.setattr(build, "_slow", slow)
    fields = dict(train=jaxdec.each_node(lambda node: X), asynchronous={"slow_factor": 2.0})
    with pytest.warns(UserWarning, match=r"shares of the gradients range from 0\..0% \(worker"):
        result = jaxdec.fit(MODEL, loss, **FIELDS | fields)
    shares = result.summary["gradient_share_workers"]
    assert shares[0] <= 1 / 200
    assert sum(shares) == pytest.approx(1)
    averages = result.summary["averages_per_step"]
    assert averages == 2 * result.summary["exchanges"] / 200
    assert 0 < np.mean([*result.history["averages_per_step"].values()]) <= averages + 1e-9


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "schedule", "steps", "moved"),
    [
        (optax.adam(RATE), "global", [4, 8], 0.6 + 0.2),
        (optax.adam(RATE), "local", [4, 8], 1.0 + 0.9),
        (optax.inject_hyperparams(optax.sgd)(RATE), "global", [4, 8], 0.6 + 0.2),
        (optax.MultiSteps(optax.sgd(RATE), 2), "global", [0, 1, 6, 12], 1.0 + 0.4),
    ],
    ids=["adam", "local", "injected", "MultiSteps"],
)
def test_optax_schedules_follow_the_run(optimizer, schedule, steps, moved):
    """For a constant gradient, Adam moves by the rate only with the right bias correction."""
    run = make_run(
        nnx.Linear(2, 1, rngs=nnx.Rngs(0)),
        lambda model, x: model(x).sum(),
        optimizer=optimizer,
        asynchronous={"schedule": schedule},
    )
    sharding = shardings.on(jax.devices()[0])
    update = build.make_update_fn(run.program)
    replica = build.replica(run.settings, update, run.program.initial_state(), 0, 0, sharding)
    before, _, statistics = replica.model
    for number, step in enumerate(steps):
        replica.apply(jax.tree.map(jnp.ones_like, before), statistics, number, step)
    for change in jax.tree.leaves(jax.tree.map(jnp.subtract, before, replica.model.params)):
        np.testing.assert_allclose(change, moved, rtol=1e-4)


def test_a_counter_that_may_hide_a_schedule_is_named():
    with pytest.warns(UserWarning, match="does not reach a schedule in ProdigyState"):
        build.make_update_fn(make_run(optimizer=optax.contrib.prodigy(RATE)).program)


def test_a_checkpoint_writes_only_the_new_events(tmp_path):
    writer, path = trace.TraceWriter(tmp_path), tmp_path / "trace_00000000.npz"
    times, sizes = np.random.default_rng(0).random((12, 500)), []
    for i, each in enumerate(times):
        events = Events([0] * 500, range(500), [i] * 500, each)
        writer.append(trace.Trace({}, 0, [0], [events], [trace.Mark(i, i, ["a"])], []))
        sizes.append(path.stat().st_size)
    assert max(sizes) < 1.1 * min(sizes)
    whole = trace.load(path)
    np.testing.assert_array_equal(whole.events[0].times, times.ravel())
    assert [mark.step for mark in whole.marks] == list(range(12))
    (tmp_path / "traces/00000000_3.npz").unlink()
    with pytest.raises(ValueError, match=r"00000000_3.npz, which is missing"):
        trace.load(path)
    whole.save(tmp_path)  # The pieces of an earlier attempt do not count.
    assert trace.load(path).marks == whole.marks


def test_a_stored_trace_in_pieces_opens():
    whole = trace.load(ROOT / "tests/workdirs/trace_pieces/trace_00000000.npz")
    assert len(whole.marks) > 1
    assert whole.rotates
    assert sum(event.kind == "apply" for own in whole.events for event in own) == 2 * 200


def test_a_result_that_may_not_fit_is_announced(monkeypatch):
    program = make_run(np.zeros(1000, np.float32), lambda w, x: w.sum()).program
    hosts = [(f"host{rank // 4}", rank) for rank in range(128)]
    monkeypatch.setattr(mpi_result.limits, "host_memory", lambda: 4e6)
    with pytest.warns(UserWarning, match="128 models .* 0.0041 GB .* on host1; pass a workdir"):
        mpi_result.warn_if_too_large(program, types.SimpleNamespace(rank=4, size=128, hosts=hosts))
    mpi_result.warn_if_too_large(program, types.SimpleNamespace(rank=0, size=8, hosts=hosts[:8]))


@pytest.mark.parametrize("steps", [2, 50])
def test_the_recipe_accepts_a_short_trial(steps):
    config = adpsgd_imagenet.get_config()
    config.update(steps=steps, nodes=4)
    assert validate(config, abstract=True)[0].steps == steps


def test_documented_commands_leave_the_workers_unbound():
    files = [ROOT / "README.md", *ROOT.glob("docs/*.md"), *ROOT.glob("configs/*.py")]
    lines = (line for path in files for line in path.read_text().splitlines())
    commands = [line for line in lines if re.search(r"(?<!=)mpirun -", line) and " jaxdec " in line]
    assert commands
    assert [line for line in commands if "--bind-to none" not in line] == []
