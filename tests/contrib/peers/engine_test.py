"""engine="peers", with a real server on loopback and on emulated hosts."""

import dataclasses
import itertools
import json
import os
import shutil
import signal
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx

import jaxdec
from experiments.peers import node as study
from experiments.peers import trial
from experiments.peers.trial import journal
from jaxdec.config.validate import validate
from jaxdec.contrib.peers.engine import tuning
from jaxdec.contrib.peers.engine.dense_replica import DenseReplica
from jaxdec.contrib.peers.protocol import invitation
from jaxdec.contrib.peers.protocol.plan import Plan
from jaxdec.contrib.peers.protocol.records import RunState, Speed, Timing, Tuning
from jaxdec.data import split
from jaxdec.data.dataset import NodeBatches
from jaxdec.data.indexed import ArraySource
from jaxdec.errors import ConfigError, TrainingInterruptedError
from jaxdec.run import schedules
from tests.contrib.peers.conftest import HERE
from tests.programs import peer as program
from tests.programs.peer import B1, B2
from tests.references.local_steps import sparsified
from tests.support import peer_replicas as replicas
from tests.support import runs
from tests.support.cluster import HOME, Process, until
from tests.support.internet import Internet
from tests.support.wheels import install, python, wheel  # noqa: F401
from tests.workdirs.muon_0_3 import programs as muon

# ruff: noqa: F811 (the imported fixtures)

RATE, DECAY, KEEP = 0.8, 0.5, 0.7
SPARSE = {"name": "sparseloco", "learning_rate": RATE, "momentum": DECAY, "keep": KEEP}
EXACT = {"name": "diloco", "learning_rate": RATE, "momentum": DECAY}


def count(folder, event):
    return sum(x["event"] == event for x in journal(folder))


def members(folder):
    return [x["members"] for x in journal(folder) if x["event"] == "round"][-1]


def replayed(folder, shared, is_exact, is_fresh):
    """Repeats a peer's journal in float64, and yields whenever it needs another peer's result."""
    data = ArraySource({"x": program.X, "y": program.Y}, "train")
    parts = split("iid", data.groups, program.NODES, 0)
    groups, pending, late = [np.array([0, 1, 1, 1.0]), np.array([1, 0, 0, 0.0])], {}, {}
    x, z, outer, mu, nu, t = (*np.zeros((5, 4)), 0)  # The entries are b and w.

    def wait_for(*key):
        while key not in shared:
            yield
        return shared[key]

    for e in journal(folder):
        match e["event"]:
            case "connected":
                me = e["peer"]
            case "step":
                batch = NodeBatches(data, parts, program.ROWS, 0, 0, [e["node"]])[e["index"]]
                inputs = np.c_[np.ones(program.ROWS), batch["x"][0]]
                g = 2 * inputs.T @ (inputs @ x - batch["y"][0]) / program.ROWS
                mu, nu, t = B1 * mu + (1 - B1) * g, B2 * nu + (1 - B2) * g * g, t + 1
                direction = mu / (1 - B1**t) / (np.sqrt(nu / (1 - B2**t)) + 1e-8)
                x = x - e.get("scale", 1) * program.rate(e["step"]) * direction
            case "round":
                now = e["round"]
                shared["model", me, now] = x + sum(pending.values())
            case "outer_step":
                group = groups[e["fragment"]]
                outer = np.where(group, e["momentum"] * outer + z - x, outer)
                z = z - group * 0.7 * (z - x + e["momentum"] * outer)
                pending[e["fragment"]], shared["sent", me, now] = group * (z - x), z
            case "late":
                shared["late", me, e["round"]] = groups[e["fragment"]] * (x - z)
            case "added":
                delta = e["weight"] * (yield from wait_for("late", e["partner"], e["round"]))
                x, z = x + delta, z + delta
            case "settled":
                x = x + pending.pop(e["fragment"])
            case "mixed":
                theirs = yield from wait_for("sent", e["partner"], e["round"])
                delta = (
                    groups[e["fragment"]] * e["weight"] * (theirs - shared["sent", me, e["round"]])
                )
                x, z = x + delta, z + delta
                outer = outer * (1 - groups[e["fragment"]] * (e["weight"] == 1))
            case "encoded" if is_exact:
                pending[e["fragment"]] = groups[e["fragment"]] * (z - x)
                update = pending[e["fragment"]] + late.pop(e["fragment"], 0)
                shared["sent", me, e["round"], e["fragment"]] = update
            case "returned":
                late[e["fragment"]] = pending[e["fragment"]]
                x = x + pending.pop(e["fragment"])
            case "applied" if is_exact:
                updates, group = [], groups[e["fragment"]]
                for key in zip(e["peers"], e["origins"], strict=True):
                    updates.append((yield from wait_for("sent", *key, e["fragment"])))
                if updates:
                    mean = np.average(updates, axis=0, weights=e["weights"])
                    outer = np.where(group, e["momentum"] * outer + mean, outer)
                    change = mean if e["is_last"] else group * RATE * (mean + e["momentum"] * outer)
                    x, z = x - change, z - change
            case "encoded":  # `outer` is the error buffer, and each fragment is one array.
                own = groups[e["fragment"]] > 0
                outer, sent = np.where(own, DECAY * outer + z - x, outer), np.zeros(4)
                sent[own] = sparsified(outer[own], KEEP)
                outer, shared["sent", me, e["round"]] = outer - sent, sent
                pending[e["fragment"]] = own * (z - x)
            case "applied":
                updates = [np.zeros(4)]
                for key in zip(e["peers"], e["origins"], strict=True):
                    updates.append((yield from wait_for("sent", *key)))
                weights = np.array([0, *e["weights"]]) / max(e["weights"], default=1)
                delta = (
                    -RATE * (weights @ updates) / np.maximum(weights @ np.not_equal(updates, 0), 1)
                )
                x, z = x + delta, z + delta
            case "copied" | "saved":
                key = e["event"], e.get("number", e.get("step"))
                shared[key] = x + sum(pending.values()), z, outer, mu, nu, t
            case "joined":
                (x, z, outer, mu, nu, t), pending = (yield from wait_for("copied", e["number"])), {}
                late.clear()
                if is_fresh:
                    x, mu, nu, t = z, 0 * mu, 0 * nu, 0
            case "revived" if e["checkpoint"] is not None:
                x, z, outer, mu, nu, t = yield from wait_for("saved", e["checkpoint"])
            case "evaluated":
                shared["evaluated", folder, e["step"]] = x
            case "averaged" if is_exact:
                shared["final",] = z
            case "averaged":
                models = []
                for member in e["members"]:
                    models.append((yield from wait_for("model", member, e["round"])))
                shared["final",] = np.mean(models, axis=0)


def replay(folders, is_exact=False, is_fresh=False):
    shared = {}
    peers = [replayed(folder, shared, is_exact, is_fresh) for folder in folders]
    while peers:
        before = len(shared), len(peers)
        peers = [each for each in peers if next(each, "done") != "done"]
        assert (len(shared), len(peers)) != before, "a peer has used what no other has made"
    return shared


def flat(model):
    return np.r_[model["b"], model["w"]]


def assert_evaluated_models(folders, expected, atol):
    for folder in folders:
        steps = [x["step"] for x in journal(folder) if x["event"] == "evaluated"][:-1]
        found = [flat(np.load(folder / f"model_{step}.npz")) for step in steps]
        assert found
        wanted = [expected["evaluated", folder, x] for x in steps]
        np.testing.assert_allclose(found, wanted, rtol=0, atol=atol)


@pytest.fixture
def internet(wheel, python, tmp_path, plots):
    """Hosts behind NAT, with 100 ms round trips. They run jaxdec from its wheel."""
    install(wheel, python)
    with Internet(python=python, shared=[tmp_path]) as made:
        yield made


@pytest.mark.hosts
@pytest.mark.release
def test_a_replay_matches_a_run_with_a_join_a_kill_and_restarts(internet):
    options = dict(steps=30_000, eval_every=6, checkpoint_every=18, log_every=6)
    homes = [internet.home(2, 20, is_reachable=i == 0) for i in range(3)]
    folders, line = [home.host.path(f"{HOME}/run") for home in homes], internet.start_hub()

    def start(home):
        command = internet.python, program.__file__, "run", json.dumps(options)
        return home.host.start(*command, env={"JAXDEC_HUB": line} | home.variables)

    def mixes(folder, *running):
        before = count(folder, "mixed")
        until(lambda: count(folder, "mixed") > before + 3, *running)

    a = start(homes[0])
    until(lambda: count(folders[0], "step") > 8, a)
    a.send_signal(signal.SIGSTOP)  # So that the run stays short, however slowly b starts.
    b = start(homes[1])
    until(lambda: count(folders[1], "connected"), a, b)
    a.send_signal(signal.SIGCONT)
    mixes(folders[1], a, b)
    until(lambda: all(count(each, "evaluated") > 1 for each in folders[:2]), a, b)
    internet.kill_hub()
    internet.start_hub()
    until(lambda: "connected to the hub again" in b.output(), a, b)
    mixes(folders[1], a, b)
    b.send_signal(signal.SIGSTOP)  # It misses rounds, and has to catch up.
    before = count(folders[0], "round")
    until(lambda: count(folders[0], "round") > before + 3, a)
    b.send_signal(signal.SIGCONT)
    until(lambda: any(x.get("weight") == 1 for x in journal(folders[1])), a, b)
    before = count(folders[1], "evaluated")  # Only a current model is evaluated.
    until(lambda: count(folders[1], "evaluated") > before + 1, a, b)
    mixes(folders[1], a, b)
    a.send_signal(signal.SIGSTOP)
    until(lambda: "did not reach this round in time" in b.output(), b)
    a.kill()
    until(lambda: len(members(folders[1])) == 1, b)
    b.terminate()
    assert "SIGTERM at step" in b.finish(1)
    (folders[2].parent / "stop").touch()
    assert "from the hub's checkpoint" in start(homes[2]).finish()

    expected = replay(folders)
    final = flat(np.load(folders[2] / "final.npz"))
    np.testing.assert_allclose(final, expected["final",], atol=1e-5)
    assert_evaluated_models(folders[:2], expected, atol=1e-5)
    assert {x["momentum"] for x in journal(folders[0]) if x["event"] == "outer_step"} == {0.75}
    loaded = jaxdec.load(folders[2], program.MODEL)
    assert np.array_equal(flat(loaded.model), final)
    assert set(loaded.history["peers"].values()) == {1, 2}
    assert min(loaded.history["train/loss"]) < 60
    assert (folders[2] / "plots" / "members.png").exists()
    assert np.isfinite(flat(jaxdec.load(folders[1], program.MODEL).model)).all()
    secret = invitation.read(line, "").password
    written = b"".join(x.read_bytes() for each in folders for x in each.rglob("*") if x.is_file())
    assert secret.encode() not in written
    assert line.encode() not in written


@pytest.mark.hosts
def test_sparse_peers_match_a_replay_and_keep_equal_anchors(internet):
    """One peer joins, is late for a while, and outlives a restart of the hub and the other peer."""
    outer = SPARSE | {"weights": "work"}
    options = dict(steps=30_000, eval_every=6, outer=outer, topology="complete")
    homes = [internet.home(2, 20) for _ in range(2)]
    folders = [home.host.path(f"{HOME}/run") for home in homes]
    variables = {"JAXDEC_HUB": internet.start_hub(), "JAX_ENABLE_X64": "1"}

    def start(home):
        command = internet.python, program.__file__, "run", json.dumps(options)
        return home.host.start(*command, env=variables | home.variables)

    def applied(folder):
        return [x for x in journal(folder) if x["event"] == "applied"]

    def until_counted(peers, *running):
        before = len(applied(folders[1]))
        until(
            lambda: sum(len(x["peers"]) == peers for x in applied(folders[1])[before:]) > 2,
            *running,
        )

    def has_counted_late():
        return any(min(x["origins"], default=x["round"]) < x["round"] for x in applied(folders[1]))

    a = start(homes[0])
    until(lambda: len(applied(folders[0])) > 2, a)
    b = start(homes[1])
    until_counted(2, a, b)
    (late := folders[1].parent / "late").touch()
    until(has_counted_late, a, b)
    late.unlink()
    internet.kill_hub()
    internet.start_hub()
    until(lambda: "connected to the hub again" in b.output(), a, b)
    until_counted(2, a, b)
    until(lambda: all(count(each, "evaluated") > 1 for each in folders), a, b)
    a.kill()
    until_counted(1, b)
    (folders[1].parent / "stop").touch()
    b.finish()

    expected = replay(folders)
    assert_evaluated_models(folders, expected, atol=1e-10)
    final = flat(np.load(folders[1] / "final.npz"))
    np.testing.assert_allclose(final, expected["final",], rtol=0, atol=1e-10)
    first, second = ({x["round"]: x for x in applied(folder)} for folder in folders)
    assert len(common := first.keys() & second.keys()) >= 5
    assert all(first[round_] == second[round_] for round_ in common)  # With the anchors' hashes.
    assert count(folders[1], "joined") == 1


async def _record(documents):
    return (await documents.read(RunState, "record"))[0]


@pytest.mark.slow
@pytest.mark.weekly(reason="other tests here replay a join and a kill, and average exactly")
@pytest.mark.release
@pytest.mark.parametrize("warmup", [None, 4])
def test_an_exact_average_matches_a_replay_through_a_join_and_a_kill(warmup, hub, tmp_path):
    outer = EXACT | {"join_warmup_steps": warmup, "checkpoint_minutes": 0.01}
    options = json.dumps(dict(steps=300_000, eval_every=12, outer=outer, topology="complete"))
    folders, processes = [tmp_path / str(i) for i in range(4)], []
    variables = os.environ | {"JAXDEC_HUB": hub.options().hub, "JAXDEC_MIN_PEERS": "3"}

    def until_counted(condition, *running):
        before = len(journal(folders[3]))
        until(lambda: sum(map(condition, journal(folders[3])[before:])) > 2, *running)

    for folder in folders:
        if folder == folders[3]:
            until(lambda: count(folders[0], "applied") > 2, *processes)
        command = [sys.executable, "-m", program.__name__, str(folder), options]
        processes.append(hub.stack.enter_context(Process(command, env=variables)))
        hub.stack.enter_context(processes[-1].log)
        hub.stack.callback(processes[-1].kill)
    until_counted(lambda x: bool(x.get("owners")), *processes)
    until(lambda: hub.with_documents(_record).checkpoints, *processes)
    processes[0].kill()
    until_counted(lambda x: len(x.get("members", ())) == 3, *processes[1:])
    (tmp_path / "stop").touch()
    for process in processes[1:]:
        process.finish()

    expected = replay(folders, is_exact=True, is_fresh=bool(warmup))
    for folder in folders[1:]:
        np.testing.assert_allclose(
            flat(np.load(folder / "final.npz")), expected["final",], atol=1e-5
        )
    assert count(folders[3], "joined") == 1
    scales = [x.get("scale", 1) for x in journal(folders[3]) if x["event"] == "step"]
    assert scales[:4] == ([0.25, 0.5, 0.75, 1] if warmup else [1] * 4)


@pytest.mark.slow
@pytest.mark.weekly("None*", "bfloat16*")
@pytest.mark.parametrize(
    ("wire", "error"), [(None, 1e-6), ("bfloat16", 0.01), ("int8", 0.02)], ids=str
)
def test_a_late_update_moves_its_reader_by_its_weight(wire, error):
    slow, reader = (replicas.replica_of("nesterov", wire) for _ in range(2))
    start = replicas.flat(slow.model())
    slow.train(0, 0, 0)
    for fragment in range(2):
        update = replicas.copies(slow.late_update(5, fragment))
        reader.mix(fragment, [np.zeros_like(x) for x in update], update, 0.25)
    wanted = 0.25 * (replicas.flat(slow.model()) - start)
    found = replicas.flat(reader.model()) - start
    assert np.linalg.norm(found - wanted) < (error + 1e-4) * np.linalg.norm(wanted)


def test_the_outer_momentum_of_gossip_follows_the_timing_unless_it_is_given():
    replica = replicas.replica_of("nesterov")
    plan = Plan(100, 8, 1, (4, 4), tuning=Tuning(1, 0.5, sets_momentum=True))
    rates = [replica.outer_rates(plan.with_timing(Timing(16, delay))) for delay in (0, 16)]
    assert rates == [(replicas.RATE, 0.45), (replicas.RATE, 0.23)]
    assert replica.outer_rates(dataclasses.replace(plan, tuning=Tuning(1, 0.5)))[1] == 0.5
    start = replicas.flat(replica.model())
    replica.train(0, 0, 0)
    update = replicas.flat(replica.model()) - start
    for fragment in range(2):
        replica.start_exchange(2, fragment, momentum=0.23)
    wanted = start + replicas.RATE * 1.23 * update
    np.testing.assert_allclose(replicas.flat(replica.model()), wanted, atol=1e-5)


@pytest.mark.slow
@pytest.mark.in_ci
def test_a_lone_peer_with_an_exact_average_matches_the_simulation(monkeypatch):
    """It has two devices, an empty array and a mask."""
    monkeypatch.delenv("JAXDEC_HUB", raising=False)
    model = program.MODEL | {"mask": np.float32([0, -np.inf]), "empty": np.zeros(0, "f")}
    options = dict(model=model, outer=EXACT, topology="complete", delay=2, steps=23, eval_every=8)
    one = options | dict(nodes=1, mesh={"data": 2})
    found, simulated = (program.fit(engine=x, **one).model for x in ("peers", "spmd"))
    jax.tree.map(lambda *x: np.testing.assert_allclose(*x, atol=1e-5), found, simulated)
    rounded = flat(program.fit(wire_dtype="int8", **one).model)
    assert 1e-6 < np.abs(rounded - flat(found)).max() < 5e-3


@pytest.mark.slow
@pytest.mark.weekly("int8", "int4")
@pytest.mark.parametrize("wire", ["int8", "int4", "int2"])
def test_an_exact_average_that_rounds_resumes_and_is_restored(wire, tmp_path, monkeypatch):
    monkeypatch.delenv("JAXDEC_HUB", raising=False)
    model = program.MODEL | {"mask": np.float32([0, -np.inf]), "empty": np.zeros(0, "f")}
    options = dict(model=model, topology="complete", delay=2, steps=60, eval_every=8)
    options |= dict(wire_dtype=wire, outer=EXACT | {"weights": "equal"})
    stop = [lambda _: signal.raise_signal(signal.SIGTERM)]
    with pytest.raises(TrainingInterruptedError):
        program.fit(workdir=tmp_path, callbacks=stop, **options)
    result = program.fit(workdir=tmp_path, **options)
    assert result.summary["local_steps_taken"] == 2 * (60 - 6)
    further = program.fit(engine="spmd", restore=tmp_path, **options | dict(steps=66))
    for each in (result, further):
        np.testing.assert_allclose(flat(each.model), [1, 1, -2, 0.5], atol=0.5)


@pytest.mark.slow
@pytest.mark.release
def test_automatic_local_steps_are_chosen_once_and_kept(hub, tmp_path, monkeypatch, capsys):
    """The second peer takes them from the hub, and the first resumes without that hub."""
    monkeypatch.setenv("JAXDEC_HUB", hub.options().hub)
    options = dict(outer={"name": "diloco", "momentum": 0.25}, topology="complete", nodes=1)
    options |= dict(steps=100, eval_every=50, local_steps="auto", delay=0, fragments=1)
    speed = Speed(1.0, 0.0, uplink=6e3, downlink=1e4, round_trip=0.1)

    def survey_once(*arguments, survey=tuning.survey.speeds):
        monkeypatch.setattr(tuning.survey, "speeds", None)
        assert all(dataclasses.astuple(*survey(*arguments)))
        return [speed]

    monkeypatch.setattr(tuning.survey, "speeds", survey_once)
    stop = [lambda _: signal.raise_signal(signal.SIGTERM)]
    with pytest.raises(TrainingInterruptedError):
        program.fit(workdir=tmp_path / "a", callbacks=stop, **options)
    chosen = "3 local steps per exchange: outer optimizer diloco, delay=3, fragments=1"
    assert f"{chosen}, learning_rate=1.0, momentum=0.25" in (out := capsys.readouterr().out)
    assert "per hour" in out
    batches = ({"x": program.X[:8], "y": program.Y[:8]} for _ in itertools.count())
    assert program.fit(train=batches, **options).summary["local_steps_taken"] < 60
    assert chosen in capsys.readouterr().out

    monkeypatch.delenv("JAXDEC_HUB")
    resumed = program.fit(workdir=tmp_path / "a", **options)
    assert chosen in capsys.readouterr().out
    np.testing.assert_array_equal(
        flat(jaxdec.load(tmp_path / "a", program.MODEL).model), flat(resumed.model)
    )


@pytest.mark.slow
def test_measuring_the_steps_leaves_the_model_and_a_restored_state_alone(tmp_path, monkeypatch):
    monkeypatch.delenv("JAXDEC_HUB", raising=False)
    options = dict(outer="diloco", topology="complete", nodes=1, steps=40, wire_dtype="int8")
    program.fit(engine="spmd", workdir=tmp_path / "a", **options)
    batch = {"x": program.X[:8], "y": program.Y[:8]}
    options |= dict(restore=tmp_path / "a", steps=80, delay=1, fragments=1, local_steps="auto")
    found = program.fit(train=itertools.repeat(batch), workdir=tmp_path / "b", **options)
    saved = json.loads((tmp_path / "b" / "config.json").read_text())
    fields = {name: saved["outer"][name] for name in ("name", "learning_rate", "momentum")}
    given = options | dict(local_steps=saved["local_steps"], outer=fields)
    expected = program.fit(train=itertools.repeat(batch), **given)
    np.testing.assert_allclose(flat(found.model), flat(expected.model), atol=1e-5)


@pytest.mark.slow
@pytest.mark.release
def test_a_lone_sparse_peer_matches_the_simulation_and_saves_an_update_in_flight(
    tmp_path, monkeypatch
):
    """It has two devices, an empty array and a mask with ∞."""
    monkeypatch.delenv("JAXDEC_HUB", raising=False)
    model = program.MODEL | {"mask": np.float32([0, -np.inf]), "empty": np.zeros(0, "f")}
    options = dict(model=model, outer=SPARSE, topology="complete", nodes=1, fragments=1, delay=4)
    options |= dict(steps=23, eval_every=8, mesh={"data": 2})
    found, simulated = (program.fit(engine=x, **options).model for x in ("peers", "spmd"))
    jax.tree.map(lambda *x: np.testing.assert_allclose(*x, atol=1e-5), found, simulated)

    def stop(_):
        signal.raise_signal(signal.SIGTERM)

    with pytest.raises(TrainingInterruptedError):  # At step 8, after the first update of step 6.
        program.fit(workdir=tmp_path, callbacks=[stop], **options)
    with ocp.StandardCheckpointer() as reader:
        (fragment,) = reader.restore(tmp_path / "checkpoints/8/state")["opt_state"]["fragments"]
    unsent = jax.tree.map(np.squeeze, fragment["outer"]["inner"]["unsent"])
    alone = program.fit(engine="spmd", **options | dict(steps=6, outer="local_sgd", delay=0))
    np.testing.assert_allclose(flat(unsent), -flat(alone.model), atol=1e-6)


@pytest.mark.weekly(
    reason="a long study on a real clock of faults that tests/contrib/peers simulates"
)
@pytest.mark.hosts
def test_a_run_survives_a_schedule_of_faults(internet):
    machines = [trial.Machine(0.1, uplink=4, is_reachable=i == 2) for i in range(5)]
    events = [(0, "join", 4), (2, "cut off", 0), (3, "kill", 1), (5, "freeze", 2), (9, "thaw", 2)]
    events += [(12, "kill hub", 0), (13, "start hub", 0), (18, "reconnect", 0)]
    found = trial.trial(internet, machines, events, nodes=4, steps=240)
    del found[1]
    assert len({peer["model"] for peer in found}) == 1
    simulated = study.fit(4, 240, 0).summary["eval/loss"]
    alone = study.fit(4, 240, 0, topology="isolated", allow_unstable=True, outer="local_sgd")
    assert found[0]["loss"] < (simulated + min(alone.summary["eval/loss_nodes"])) / 2


@pytest.mark.slow
def test_a_lone_peer_trains_as_one_simulated_node_and_refuses_others(hub, tmp_path, monkeypatch):
    monkeypatch.setenv("JAXDEC_HUB", hub.options().hub)

    def fit(loss=program.loss, frozen=1.0, **options):
        model = nnx.Dict(w=nnx.Param(jnp.zeros(3)), b=nnx.LoRAParam(jnp.zeros(())))
        model["w"][...] += frozen
        settings = dict(model=model, trainable=nnx.LoRAParam, nodes=1, fragments=1, steps=22)
        return program.fit(loss, **settings | options)

    result = fit(workdir=tmp_path / "first")
    assert result.summary["local_steps_taken"] == 22
    simulated = fit(engine="spmd")
    np.testing.assert_allclose(result.model["b"][...], simulated.model["b"][...], atol=1e-5)
    late = fit(train={"x": 2 * program.X, "y": program.Y}, check_workdir=False)
    assert (late.summary["local_steps_taken"], late.model["b"][...]) == (0, result.model["b"][...])
    assert late.history["train/loss"] == result.history["train/loss"]
    for changed, message in [
        (dict(steps=23), "differ in steps: 22 vs. 23"),
        (dict(trainable=nnx.Param), "the model's w"),
        (dict(frozen=1.1), "the frozen parameter w"),
        (dict(loss=lambda *given: 2 * program.loss(*given)), r"the loss or model \(its"),
        (dict(optimizer=optax.adam(0.05)), r"the optimizer \(the arrays"),
        (dict(optimizer=optax.adam(program.rate, 0.8, B2)), r"the optimizer \(its updates"),
    ]:
        with pytest.raises(ConfigError, match=message):
            fit(workdir=tmp_path / "refused", **changed)
    assert not (tmp_path / "refused").exists()
    hub.kill()
    assert fit(workdir=tmp_path / "first").model["b"][...] == result.model["b"][...]
    assert runs.call("export", str(tmp_path / "first"), str(tmp_path / "out")).returncode == 0


@pytest.mark.slow
def test_without_a_hub_a_run_resumes_from_its_workdir(hub, tmp_path, monkeypatch, capsys):
    monkeypatch.delenv("JAXDEC_HUB", raising=False)

    class Model(nnx.Module):
        def __init__(self, rngs):
            self.norm, self.drop = nnx.BatchNorm(3, rngs=rngs), nnx.Dropout(0.1, rngs=rngs)
            self.linear = nnx.Linear(3, 1, rngs=rngs)

    def loss(model, batch):
        return jnp.mean((model.linear(model.drop(model.norm(batch["x"])))[:, 0] - batch["y"]) ** 2)

    def fit(**options):
        test = {"x": program.X, "y": program.Y}
        train = [{name: x[i : i + 8] for name, x in test.items()} for i in range(0, 64, 8)] * 20
        settings = dict(steps=60, eval_every=20, wire_dtype="int8", mesh={"data": 2}, test=test)
        settings |= dict(
            model=Model(nnx.Rngs(0)), train=iter(train), optimizer="decentralized_adamw"
        )
        return program.fit(loss, **{"algorithm": {"learning_rate": 0.05}} | settings | options)

    with pytest.raises(TrainingInterruptedError):
        fit(workdir=tmp_path / "run", callbacks=[lambda _: signal.raise_signal(signal.SIGTERM)])
    result = fit(workdir=tmp_path / "run")
    assert "to add a peer on this machine" in capsys.readouterr().out
    assert result.summary["local_steps_taken"] == 2 * (60 - 18)
    assert result.summary["eval/loss"] < 0.4 * program.Y.var()
    # Without a learning rate and outer momentum, further steps must leave the restored model alone.
    still = dict(algorithm={"learning_rate": 0.0}, outer={"name": "nesterov", "momentum": 0.0})
    further = fit(restore=tmp_path / "run", steps=72, **still)
    assert further.summary["local_steps_taken"] == 2 * 12
    trained, restored = (nnx.state(each.model, nnx.Param) for each in (result, further))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), trained, restored)


@pytest.mark.slow
@pytest.mark.in_ci
def test_unfinished_runs_of_protocol_1_continue(hub, tmp_path, monkeypatch, capsys):
    """Commit 1263c9c has stopped both runs at step 24. Only the first had a workdir."""
    line = hub.invitation_file().read_text()
    hub.adopt("store_1_unfinished")
    shutil.copytree(HERE / "store_1_unfinished" / "workdir", tmp_path / "old")
    monkeypatch.setenv("JAXDEC_HUB", line)
    for name, options, source in [
        ("gossip", dict(workdir=tmp_path / "old"), "this peer's own state"),
        ("sparse", dict(outer="sparseloco", topology="complete"), "the hub's checkpoint"),
    ]:
        monkeypatch.setenv("JAXDEC_RUN", name)
        result = program.fit(steps=48, eval_every=24, **options)
        assert f"resuming at step 24 from {source}" in capsys.readouterr().out
        assert result.summary["local_steps_taken"] == 48
        assert min(result.history["train/loss"].keys()) < 24
        np.testing.assert_allclose(flat(result.model), [1, 1, -2, 0.5], atol=0.6)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [3, 4])
@pytest.mark.in_ci
def test_unfinished_exact_averages_continue(protocol, hub, tmp_path, monkeypatch, capsys):
    """Commit 640ccc7 or 6236e3f has stopped both runs at step 24. Only the first had a workdir."""
    line = hub.invitation_file().read_text()
    hub.adopt(f"store_{protocol}_unfinished")
    shutil.copytree(HERE / f"store_{protocol}_unfinished" / "workdir", tmp_path / "old")
    monkeypatch.setenv("JAXDEC_HUB", line)
    exact = dict(outer="diloco", wire_dtype="int8", local_steps="auto", workdir=tmp_path / "old")
    for name, options, source in [
        ("exact", exact, "this peer's own state"),
        ("sparse", dict(outer="sparseloco"), "the hub's checkpoint"),
    ]:
        monkeypatch.setenv("JAXDEC_RUN", name)
        result = program.fit(steps=48, eval_every=24, topology="complete", **options)
        assert f"resuming at step 24 from {source}" in capsys.readouterr().out
        assert (result.summary["local_steps_taken"], result.summary["local_steps_dropped"]) == (
            48,
            0,
        )
        np.testing.assert_allclose(flat(result.model), [1, 1, -2, 0.5], atol=0.6)
    assert json.loads((tmp_path / "old" / "run.json").read_text())["protocol"] == protocol


@pytest.mark.slow
@pytest.mark.in_ci
def test_an_unfinished_run_continues_with_the_corrected_muon(hub, tmp_path, monkeypatch, capsys):
    """Commit 640ccc7 has stopped it at step 4. Its Muon mistook attention's kernels and biases."""
    monkeypatch.setenv("JAXDEC_HUB", hub.invitation_file().read_text())
    options = dict(engine="peers", outer="diloco", topology="complete", eval_every=2, verbose=True)
    old = shutil.copytree(HERE / "store_3_muon" / "workdir", tmp_path / "old")
    starts, train = {}, DenseReplica.train

    def noted(replica, *arguments):
        starts.setdefault(replica, replicas.flat(replica.state({"common"})))
        train(replica, *arguments)

    monkeypatch.setattr(DenseReplica, "train", noted)
    hub.adopt("store_3_muon")
    muon.fit("muon", workdir=old, **options)
    said = capsys.readouterr()
    assert "began before jaxdec corrected how Muon finds matrices" in said.err
    assert "resuming at step 4 from this peer's own state" in said.out
    hub.adopt("store_3_muon")
    muon.fit("muon", **options)
    said = capsys.readouterr()
    assert "resuming at step 4 from the hub's checkpoint" in said.out
    assert "from before a correction of the inner optimizer" in said.err
    from_workdir, from_hub = starts.values()  # The anchors and the outer momenta.
    assert np.count_nonzero(from_hub) > 0.9 * from_hub.size
    np.testing.assert_array_equal(from_hub, from_workdir)


@pytest.mark.slow
def test_weights_by_examples_need_a_dataset_with_a_size(monkeypatch):
    monkeypatch.delenv("JAXDEC_HUB", raising=False)
    options = dict(outer={"name": "diloco", "weights": "examples"}, topology="complete", steps=12)
    assert [*program.fit(**options).summary["work_shares"].values()] == [1.0]
    with pytest.raises(ConfigError, match="train is an iterator"):
        program.fit(train=itertools.repeat({"x": program.X[:8], "y": program.Y[:8]}), **options)
    with pytest.raises(ConfigError, match="needs engine='peers'"):
        program.fit(engine="spmd", **options)


@pytest.mark.slow
def test_float16_is_refused_unless_the_user_scales_the_loss(hub, monkeypatch):
    monkeypatch.setenv("JAXDEC_HUB", hub.options().hub)
    options = dict(train=np.ones(128, np.float32), engine="peers", local_steps=2, nodes=2, steps=4)
    task = np.zeros((), np.float16), lambda w, x: (w * x).mean()
    with pytest.raises(ConfigError, match="float16, but peers do not scale the loss"):
        jaxdec.fit(*task, **options | {"steps": 6})  # It must not define the run on the hub.
    assert jaxdec.fit(*task, **options, scale_float16_loss=False).model < 0


@pytest.mark.slow
def test_runs_are_told_apart(hub, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("JAXDEC_HUB", hub.options().hub)

    def fit(name, workdir, **options):
        monkeypatch.setenv("JAXDEC_RUN", name)
        settings = dict(workdir=tmp_path / workdir, steps=24, verbose=False) | options
        return program.fit(**settings).summary, capsys.readouterr().err

    parts = jaxdec.each_node(lambda node: {"x": program.X, "y": program.Y})
    _, said = fit("first", "a", train=parts, log_every=6)
    assert "no peer trains on part 1 of each_node" in said
    assert "has ended without training on part 1" in said
    with pytest.raises(ConfigError, match="'first' on the hub has already ended; to train another"):
        fit("first", "b")
    assert not (tmp_path / "b/run.json").exists()
    assert fit("first", "b", check_workdir=False)[0]["local_steps_taken"] == 0
    for name in ("summary.json", "checkpoints"):  # As if this peer had died early in the run.
        (tmp_path / "a" / name).rename(tmp_path / name)
    assert fit("first", "a", train=parts, log_every=6)[0]["local_steps_taken"] == 0
    assert fit("", "b")[0]["steps"] == 24
    with pytest.raises(ConfigError, match=r"JAXDEC_RUN='second', but the workdir .* 'first'"):
        fit("second", "b")
    longer = dict(steps=36, restore=tmp_path / "b")
    with pytest.raises(ConfigError, match="JAXDEC_RUN=NAME, a new workdir, and restore="):
        fit("first", "c", **longer)
    summary, said = fit("second", "c", **longer)
    assert (summary["local_steps_taken"], said) == (2 * 12, "")


@pytest.mark.slow
def test_peers_may_have_rows_of_different_lengths(hub, monkeypatch):
    monkeypatch.setenv("JAXDEC_HUB", hub.options().hub)

    def fit(length, scale=1):
        def loss(table, tokens):
            assert tokens.shape[1] <= length
            return scale * jnp.mean(table[tokens] ** 2)

        options = dict(model=np.ones(2, "f"), optimizer="dsgd", fragments=1, steps=12)
        return program.fit(loss, train=np.ones((16, length), int), check_workdir=False, **options)

    assert np.array_equal(fit(64).model, fit(16).model)
    with pytest.raises(ConfigError, match=r"the loss or model \(its"):
        fit(16, scale=2)


CLASSES = """
import sys, jaxdec, numpy as np, optax
digits = jaxdec.data.load("digits")
train, test = (x.take(np.arange(len(x))) for x in (digits.train, digits.test))

def load(node):
    return {name: x[train["labels"] % 2 == node] for name, x in train.items()}

def loss(w, batch):
    logits, labels = batch["inputs"].reshape(-1, 64) @ w, batch["labels"]
    value = optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()
    return value, {"accuracy": (logits.argmax(-1) == labels).mean()}

result = jaxdec.fit(
    np.zeros((64, 10), "f"), loss, train=jaxdec.each_node(load), test=test, workdir=sys.argv[1],
    optimizer=optax.sgd(0.1), nodes=2, local_steps=5, steps=300, eval_every=300, wire_dtype="int8",
)
result.export(sys.argv[1] + "/model.safetensors")
"""


@pytest.mark.slow
def test_launched_peers_with_private_classes_learn_them_all(hub, tmp_path):
    (tmp_path / "script.py").write_text(CLASSES)
    words = ["launch", "--processes=2", "--devices=1", "--engine=peers", "script.py", "run"]
    environment = {k: v for k, v in os.environ.items() if k != "JAXDEC_HUB"}
    process = Process([sys.executable, "-m", "jaxdec.cli", *words], cwd=tmp_path, env=environment)
    with process, process.log:
        try:
            process.finish()
        finally:
            process.terminate()
    folders = tmp_path / "run", tmp_path / "run" / "peers" / "1"
    first, second = (jaxdec.load(each, np.zeros((64, 10), "f")) for each in folders)
    assert np.array_equal(first.model, second.model)
    assert first.summary["eval/accuracy"] > 0.8  # Either half of the classes gives at most 0.52.


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (dict(local_steps=None), "set config.local_steps"),
        (dict(outer="noloco"), "use 'nesterov', 'local_sgd', 'diloco' or 'sparseloco'"),
        (dict(outer="diloco", topology="one_peer_exponential"), "use the topology 'complete'"),
        (dict(weights="equal"), "outer.weights='equal' with config.outer.name='nesterov'"),
        (dict(join_warmup_steps=-1), "outer.join_warmup_steps=-1 must be 0 or more"),
        (dict(checkpoint_minutes=0.0), "outer.checkpoint_minutes=0.0 must be positive"),
        (dict(topology="ring"), "topology.name='ring' is not supported.*'one_peer_exponential'"),
    ],
)
def test_what_needs_fixed_members_is_refused(options, message):
    config = jaxdec.default_config()
    config.engine, config.local_steps = "peers", options.get("local_steps", 5)
    config.outer.name = options.get("outer", "nesterov")
    for name in ("weights", "join_warmup_steps", "checkpoint_minutes"):
        config.outer[name] = options.get(name)
    config.topology.name = options.get("topology", config.topology.name)
    with pytest.raises(ConfigError, match=message):
        validate(config)


@pytest.mark.parametrize(
    ("make", "step"),
    [
        (lambda rate: optax.sgd(rate), 40),
        (lambda rate: optax.inject_hyperparams(optax.sgd)(rate), 40),
        (lambda rate: optax.partition({"a": optax.sgd(rate)}, "a"), 40),
        (lambda rate: optax.MultiSteps(optax.sgd(rate), 2), 20),
    ],
)
def test_schedules_follow_the_step_of_the_run(make, step):
    tx, one = make(lambda count: 1.0 * count), jnp.ones(())
    state = tx.init(one)
    for taken in range(4):
        state = schedules.at_step(state, jnp.int32(37 + taken), jnp.int32(taken))
        update, state = tx.update(one, state, one)
    assert update == -step


@pytest.mark.slow
def test_a_stopped_peer_without_a_workdir_says_that_the_hub_keeps_the_run(hub, monkeypatch):
    monkeypatch.setenv("JAXDEC_HUB", hub.options().hub)
    options = dict(nodes=1, steps=60, eval_every=30)
    with pytest.raises(TrainingInterruptedError, match="the hub or other peers keep the run"):
        program.fit(callbacks=[lambda _: signal.raise_signal(signal.SIGTERM)], **options)
    assert program.fit(**options).summary["local_steps_taken"] < 60
