"""The outputs, resumption and replay of asynchronous runs."""

import functools
import itertools
import json
import os
import signal
import threading
import time
import types
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec import limits, models
from jaxdec.config.validate import validate
from jaxdec.engines import node
from jaxdec.engines.asynchronous import build, runner, shardings, trace, trainer
from jaxdec.engines.asynchronous.group import Group
from jaxdec.engines.asynchronous.replica import Event, Events
from jaxdec.engines.asynchronous.worker import Cuts, Tickets
from jaxdec.errors import ConfigError, TrainingDivergedError, TrainingInterruptedError
from jaxdec.loop.reporting.metrics import RunLog
from jaxdec.run.build import build as build_run
from jaxdec.tools import replay
from jaxdec.topology import pairs as graph
from jaxdec.trainer.trainer import evaluate_checkpoint, train_and_evaluate
from jaxdec.workdir import stored
from tests.support import runs
from tests.support.asynchronous_configs import SGD, STEPS, WORKERS, asynchronous_config
from tests.support.asynchronous_workers import make_replicas, make_workers, summed
from tests.support.waiting import wait_until


def _replay(folder, capsys):
    (*_, last) = sorted(folder.glob("trace_*.npz"))
    code = replay.main(["replay", str(last)])
    return code, capsys.readouterr()


@pytest.mark.weekly("dmsgd-bfloat16")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "entry"),
    [({}, 4), (SGD | {"wire_dtype": "bfloat16"}, 2)],
    ids=["accumulated_adamw", "dmsgd-bfloat16"],
)
def test_a_run_writes_the_usual_outputs_and_replays(overrides, entry, tmp_path, capsys, plots):
    config = asynchronous_config(**overrides)
    summary = train_and_evaluate(config, tmp_path)
    assert {"metrics.jsonl", "summary.json", "plots", "checkpoints", "config.json"} <= {
        path.name for path in tmp_path.iterdir()
    }
    assert summary["eval/accuracy"] > 0.8
    assert summary["workers"] == WORKERS == len(summary["steps_per_second_workers"])
    assert 0 < summary["staleness_mean"] <= summary["staleness_max"]
    sent = 2 * summary["exchanges"] * entry * (64 * 16 + 16 + 16 * 10 + 10)
    np.testing.assert_allclose(summary["bytes_sent_per_node_per_step"], sent / WORKERS / STEPS)
    found = trace.load(tmp_path / "trace_00000000.npz")
    taken = [sum(event.kind == "apply" for event in own) for own in found.events]
    assert sum(taken) == WORKERS * STEPS
    averages = sum(event.kind == "average" for own in found.events for event in own)
    assert averages == 2 * summary["exchanges"]
    assert summary["workers_lost"] == 0
    train = [line for line in runs.records(tmp_path) if "train/loss" in line]
    assert [line["step"] for line in train] == list(range(10, STEPS + 1, 10))
    assert train[-1]["train/loss"] < 0.6 * train[0]["train/loss"]
    assert "NaN" not in (tmp_path / "metrics.jsonl").read_text()
    assert train_and_evaluate(config, tmp_path) == json.loads(
        (tmp_path / "summary.json").read_text()
    )  # finished
    code, printed = _replay(tmp_path, capsys)
    assert code == 0
    assert f"bitwise equal: {WORKERS} workers, {WORKERS * STEPS} gradients" in printed.out


@pytest.mark.slow
def test_a_replay_names_the_first_difference(tmp_path, capsys):
    train_and_evaluate(asynchronous_config(steps=20, log_every=5), tmp_path)
    path = tmp_path / "trace_00000000.npz"
    found = trace.load(path)
    found.marks[-1].hashes[2] = "0"
    found.save(tmp_path)
    code, printed = _replay(tmp_path, capsys)
    assert code == 1
    assert "the model of worker 2 differs" in printed.out
    steps = found.events[1].steps
    last = max(i for i, event in enumerate(found.events[1]) if event.kind == "apply")
    steps[last] += 1000  # another learning rate
    found.save(tmp_path)
    code, printed = _replay(tmp_path, capsys)
    assert code == 1
    assert "worker 1" in printed.out
    path.write_bytes(b"nothing")
    code, printed = _replay(tmp_path, capsys)
    assert code == 2
    assert "is not a trace of an asynchronous run" in printed.err


@pytest.mark.slow
def test_an_evaluation_has_the_step_of_the_models_that_it_scores(unpaced):
    """Each gradient adds 1 to the sum of the models, so their mean is the number of steps."""
    data = np.ones((4, 1), "f")
    fields = dict(train=data, test=data, batch_size=2, nodes=2, steps=10**6, eval_every=10)
    fields |= dict(optimizer=optax.sgd(1.0), engine="async", verbose=False)
    fields["callbacks"] = [lambda progress: len(progress.history["eval/loss"]) == 4]
    result = jaxdec.fit(np.zeros((), "f"), lambda w, x: -w * x.mean(), **fields)
    losses = result.history["eval/loss"]
    assert len(losses) == 4
    assert [int(0.25 - loss) for loss in losses.values()] == list(losses)


COUNTING = dict(train=np.ones((6, 1), "f"), test=np.ones((6, 1), "f"), batch_size=3, nodes=3)
COUNTING |= dict(optimizer=optax.sgd(1.0), engine="async", topology="star", verbose=False)


@pytest.mark.slow
def test_workers_go_on_during_a_report_but_pass_none_and_wait_for_no_slow_one(
    tmp_path, monkeypatch, unpaced
):
    tickets, has_reported = Tickets(3 * 50), threading.Event()
    monkeypatch.setattr(trainer, "Tickets", lambda total, first: tickets)
    monkeypatch.setattr(
        build, "_slow", lambda factor: lambda _: factor > 1 and has_reported.wait(runs.HANGS)
    )

    def slow_callback(progress):
        wait_until(lambda: tickets.applied >= 3 * min(progress.step // 10 * 10 + 9, 49))
        if progress.step >= 40:
            has_reported.set()

    fields = COUNTING | dict(steps=50, eval_every=10, checkpoint_every=100, keep_every=15)
    fields |= dict(callbacks=[slow_callback], asynchronous={"slow_factor": 2.0}, workdir=tmp_path)
    result = jaxdec.fit(np.zeros((), "f"), lambda w, x: -w * x.mean(), **fields)
    losses = result.history["eval/loss"]
    assert [step // 10 for step in losses] == [1, 2, 3, 4, 5]
    assert [int(0.1 - loss) for loss in losses.values()] == list(losses)
    assert {step // 15 for step in stored.steps(tmp_path)} == {1, 2, 3}
    assert result.summary["gradient_share_workers"][0] < 0.2


@pytest.mark.slow
def test_a_resumed_run_makes_the_evaluation_that_was_due(tmp_path, monkeypatch):
    fields = COUNTING | dict(steps=30, eval_every=10, checkpoint_every=10, workdir=tmp_path)
    fit = functools.partial(jaxdec.fit, np.zeros((), "f"), lambda w, x: -w * x.mean(), **fields)
    with monkeypatch.context() as patch:
        patch.setattr(RunLog, "evaluation", mock.Mock(side_effect=OSError("no room")))
        with pytest.raises(OSError, match="no room"):
            fit()
    assert [step // 10 for step in stored.steps(tmp_path)] == [1]
    assert [step // 10 for step in fit().history["eval/loss"]] == [1, 2, 3]


@pytest.mark.slow
def test_sigterm_saves_and_the_same_call_continues(tmp_path, capsys, monkeypatch):
    evaluation = RunLog.evaluation

    def terminated(log, step, metrics):
        evaluation(log, step, metrics)
        os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(RunLog, "evaluation", terminated)
    with pytest.raises(TrainingInterruptedError, match="run the same command to resume"):
        train_and_evaluate(asynchronous_config(steps=400), tmp_path)
    monkeypatch.undo()
    summary = train_and_evaluate(asynchronous_config(steps=400), tmp_path)
    segments = [trace.load(path) for path in sorted(tmp_path.glob("trace_*.npz"))]
    assert len(segments) == 2
    assert segments[0].start == 0 < segments[1].start < 400
    applied = [
        [sum(e.kind == "apply" for e in own) for own in segment.events] for segment in segments
    ]
    assert segments[1].gradients == applied[0]
    assert all(segment.rotates for segment in segments)
    assert np.sum(applied) == 400 * WORKERS
    averages = sum(
        e.kind == "average" for segment in segments for own in segment.events for e in own
    )
    assert summary["exchanges"] == averages / 2
    steps = [line["step"] for line in runs.records(tmp_path) if "train/loss" in line]
    assert steps == sorted(set(steps))
    assert _replay(tmp_path, capsys)[0] == 0


@pytest.mark.slow
def test_a_run_that_failed_resumes_from_a_consistent_cut(tmp_path, capsys, monkeypatch):
    """The second segment starts at a snapshot from before the end of the first."""
    evaluation = RunLog.evaluation

    def failing(log, step, metrics):
        evaluation(log, step, metrics)
        if list((tmp_path / "checkpoints").glob("[0-9]*")):
            raise OSError("no room")

    monkeypatch.setattr(RunLog, "evaluation", failing)
    config = asynchronous_config(steps=4000, eval_every=30, checkpoint_every=30)
    with pytest.raises(OSError, match="no room"):
        train_and_evaluate(config, tmp_path)
    monkeypatch.undo()
    (first,) = (trace.load(path) for path in tmp_path.glob("trace_*.npz"))
    monkeypatch.setattr(RunLog, "evaluation", _once_terminated(evaluation))
    with pytest.raises(TrainingInterruptedError):
        train_and_evaluate(config, tmp_path)
    second = trace.load(max(tmp_path.glob("trace_*.npz")))
    assert second.start in [mark.step for mark in first.marks[:-1]]
    assert sum(second.gradients) < sum(e.kind == "apply" for own in first.events for e in own)
    assert _replay(tmp_path, capsys)[0] == 0


@pytest.mark.slow
def test_devices_that_share_a_worker_give_its_gradient_and_replay(tmp_path, capsys, monkeypatch):
    monkeypatch.setitem(models.NAMES, "small_norm", runs.SmallNorm)
    fields = {"model.name": "small_norm", "model.hidden": None, "accumulate": 2}
    found = []
    for shared in (1, 2):
        config = asynchronous_config(**fields, **{"mesh.data": shared})
        run = build_run(config)
        (*_, sharding) = shardings.worker_shardings(jax.devices(), shared)
        state = run.program.initial_state()
        replica = build.replica(
            run.settings,
            build.make_update_fn(run.program),
            state,
            worker=3,
            gradients=0,
            sharding=sharding,
        )
        _, grads, statistics = node.make_gradient_fn(run.program)(
            3, replica.model, build.first_batch(run.data), 0
        )
        assert {x.sharding for x in jax.tree.leaves((grads, statistics))} == {sharding}
        assert sharding.device_set == set(jax.devices()[-shared:])
        found.append(jax.device_get((grads, statistics)))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-5, atol=1e-6), *found)
    assert train_and_evaluate(config, tmp_path)["eval/accuracy"] > 0.8
    assert _replay(tmp_path, capsys)[0] == 0


@pytest.mark.slow
def test_a_worker_that_fails_resumes_from_a_neighbours_model(tmp_path, capsys, monkeypatch):
    """All workers fail repeatedly during snapshots. Two failures in a row end the run."""
    make, failed = node.make_gradient_fn, set()

    def failing(run, again=False):
        succeeds = make(run)

        def gradient_fn(worker, model, batch, number):
            if number % 7 == 5 + worker % 2 and (again or (worker, number) not in failed):
                failed.add((worker, number))
                raise OSError("the disk is away")
            return succeeds(worker, model, batch, number)

        return gradient_fn

    monkeypatch.setattr(node, "make_gradient_fn", failing)
    summary = train_and_evaluate(asynchronous_config(eval_every=2), tmp_path / "well")
    assert summary["eval/accuracy"] > 0.8
    joined = len(failed)
    said = " ".join(capsys.readouterr().out.split())
    assert "worker 1 failed and restarts from the model of worker 0: OSError(" in said
    monkeypatch.setattr(node, "make_gradient_fn", functools.partial(failing, again=True))
    with pytest.raises(OSError, match="the disk is away"):
        train_and_evaluate(asynchronous_config(), tmp_path / "ill")
    monkeypatch.undo()
    (segment,) = (trace.load(path) for path in (tmp_path / "well").glob("trace_*.npz"))
    assert sum(event.kind == "join" for own in segment.events for event in own) == joined > 8
    assert _replay(tmp_path / "well", capsys)[0] == 0


def _once_terminated(evaluation):
    def terminated(log, step, metrics):
        evaluation(log, step, metrics)
        os.kill(os.getpid(), signal.SIGTERM)

    return terminated


@pytest.mark.slow
def test_cuts_keep_the_sum_while_workers_exchange():
    """Without gradients, the models of every global snapshot add up to the initial sum."""
    rng = np.random.default_rng(0)
    replicas = make_replicas(6, optax.sgd(0.0))
    group = Group(graph.pairs(jaxdec.topology.complete_bipartite(6)))
    cuts, tickets = Cuts(group), Tickets(10**9)
    before, found = summed(replicas), []
    delays = [itertools.cycle(rng.exponential(1e-3, 100).tolist()) for _ in replicas]

    def watch():
        if (parts := cuts.take()) is not None:
            found.append(list(parts.values()))
        if not cuts.is_open:
            cuts.ask()
        if len(found) == 20:
            tickets.close()

    workers = make_workers(
        replicas,
        group,
        hold=lambda worker: time.sleep(next(delays[worker])),
        cuts=cuts,
    )
    for worker in workers:
        worker.endpoint = _Slow(worker.endpoint, rng.exponential(2e-3, 100).tolist())
    runner.run(workers, tickets, watch)
    amid, events = 0, [Events() for _ in replicas]
    for parts in found:
        trees = [part.model.params for part in parts]
        total = jax.tree.map(lambda *x: np.sum(np.asarray(x, np.float64), axis=0), *trees)
        jax.tree.map(
            functools.partial(np.testing.assert_allclose, rtol=0, atol=2e-6 * 6 * 4), before, total
        )
        for own, part in zip(events, parts, strict=True):
            own.extend(part.events)
        kinds = [[event.kind for event in own] for own in events]
        amid += any(own.count("snapshot") > own.count("average") for own in kinds)
        assert [own[-1] for own in events] == [Event("cut", events[0][-1].number)] * 6
        assert [part.gradients for part in parts] == [own.count("apply") for own in kinds]
    assert amid > 0  # some cuts were made within an exchange


class _Slow:
    """An endpoint that delays its exchanges."""

    def __init__(self, endpoint, delays):
        self._endpoint, self._delays = endpoint, itertools.cycle(delays)

    def ask(self, *args):
        time.sleep(next(self._delays))
        answer = self._endpoint.ask(*args)
        time.sleep(next(self._delays))
        return answer

    def tend(self):
        return self._endpoint.tend()

    def next_request(self):
        request = self._endpoint.next_request()
        time.sleep(next(self._delays))
        return request


@pytest.mark.slow
def test_a_slow_worker_takes_fewer_gradients_and_batch_statistics_stay_with_workers(
    tmp_path, capsys, monkeypatch, unpaced
):
    monkeypatch.setitem(models.NAMES, "small_norm", runs.SmallNorm)
    tickets = Tickets(STEPS * WORKERS)
    monkeypatch.setattr(trainer, "Tickets", lambda total, first: tickets)

    def hold(factor):
        """Slows a worker by the others' gradients instead of by the clock."""

        def wait(seconds):
            until = min(tickets.applied + factor - 1, STEPS * WORKERS - 1)
            wait_until(lambda: tickets.applied >= until)

        return wait

    monkeypatch.setattr(build, "_slow", hold)
    fields = {"model.name": "small_norm", "model.hidden": None}
    config = asynchronous_config(
        **fields, **{"asynchronous.slow_factor": 100.0, "asynchronous.mode": "strict"}
    )
    summary = train_and_evaluate(config, tmp_path)
    slow, *others = summary["steps_per_second_workers"]
    assert slow < 0.05 * sum(others)
    assert summary["eval/accuracy"] > 0.8
    assert _replay(tmp_path, capsys)[0] == 0
    scores = evaluate_checkpoint(config, tmp_path)
    assert scores["step"] == STEPS
    assert scores["eval/loss"] == pytest.approx(summary["eval/loss"])


def test_a_slow_worker_sleeps_for_the_rest_of_its_time(monkeypatch):
    slept = []
    monkeypatch.setattr(build, "time", types.SimpleNamespace(sleep=slept.append))
    build._slow(4.0)(0.5)
    assert slept == [1.5]


@pytest.mark.parametrize(("schedule", "step"), [("global", 3), ("local", 0)])
def test_the_schedule_follows_the_global_or_local_step(schedule, step):
    """The first gradient of a worker, applied at global step 3."""
    fields = {"schedule.name": "steps", "schedule.boundaries": (1, 2, 3)}
    fields |= {"schedule.warmup_steps": 0}
    run = build_run(asynchronous_config(**SGD, **fields, **{"asynchronous.schedule": schedule}))
    state, (sharding, *_) = (
        run.program.initial_state(),
        shardings.worker_shardings(jax.local_devices()),
    )
    replica = build.replica(
        run.settings,
        build.make_update_fn(run.program),
        state,
        worker=0,
        gradients=0,
        sharding=sharding,
    )
    before, _, statistics = replica.model
    replica.apply(jax.tree.map(jnp.ones_like, before), statistics, number=0, step=3)
    change = jax.tree.map(lambda x, y: x - y, before, replica.model.params)
    rate = SGD["algorithm.learning_rate"] * 0.1**step
    jax.tree.map(lambda x: np.testing.assert_allclose(x, rate, rtol=1e-2), change)


@pytest.mark.slow
def test_divergence_is_named_and_ends_all(tmp_path):
    config = asynchronous_config(**SGD | {"algorithm.learning_rate": 1e20})
    with pytest.raises(TrainingDivergedError, match=r"of worker \d is not finite at its gradient"):
        train_and_evaluate(config, tmp_path)


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"nodes": 5, "batch_size": 80}, "odd cycle"),
        ({"topology.name": "complete"}, "odd cycle"),
        ({"nodes": 1, "topology.name": "complete"}, "at least two workers; set nodes=2"),
        ({"engine": "mpi"}, "config.engine='mpi' is unknown"),
        ({"asynchronous.mode": "eager"}, "config.asynchronous.mode='eager' is unknown"),
        ({"asynchronous.schedule": "own"}, "config.asynchronous.schedule='own' is unknown"),
        ({"asynchronous.slow_factor": 0.5}, "slow_factor=0.5 must be 1 or more"),
        (
            {"algorithm.order": "atc"},
            "config.algorithm.order='atc' is not supported by config.engine",
        ),
        ({"wire_dtype": "bf16"}, "wire_dtype='bf16' is not a wire format"),
        ({"mesh.local": 2}, "mesh.local"),
        (
            {"mesh.model": 2},
            "config.mesh.model=2 is not supported by config.engine='async'; set it to 1",
        ),
        ({"mesh.data": 16}, "16 devices per worker, but found 8; set it to 8 or fewer, or .*=16"),
        ({"topology.mean_every": 4}, "config.topology.mean_every=4 is not supported"),
        (
            SGD | {"algorithm.name": "decentlam"},
            "config.algorithm.name='decentlam' is not supported .* use one of accumulated_",
        ),
    ],
)
def test_bad_configs_are_refused(overrides, message):
    with pytest.raises(ConfigError, match=message):
        validate(asynchronous_config(**overrides))


def test_too_many_threads_are_refused(monkeypatch, tmp_path):
    monkeypatch.setattr(limits, "ON_A_HOST", limits.ON_A_HOST._replace(most=WORKERS - 1))
    with pytest.raises(ConfigError, match=f"nodes={WORKERS} exceeds .* clock.enabled=True"):
        train_and_evaluate(asynchronous_config(), tmp_path / "run")
    assert not (tmp_path / "run").exists()
