"""End-to-end tests of a run's outputs, its learning progress and its errors."""

import json
import math
import os
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.extend import core
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

import jaxdec
from configs import quickstart
from jaxdec import data, models, nodes
from jaxdec import topology as topologies
from jaxdec.config.factories import make_schedule
from jaxdec.config.settings import resolve
from jaxdec.config.validate import validate
from jaxdec.data.text import stdlib
from jaxdec.distributed.placement import Placement
from jaxdec.errors import ConfigError, TrainingDivergedError
from jaxdec.loop.reporting import plots
from jaxdec.loop.reporting.metrics import StepClock
from jaxdec.loop.run_context import keep_compiled
from jaxdec.planning.runtime.traces import step_seconds
from jaxdec.run.build import build
from jaxdec.run.compiled_step import TrainStep
from jaxdec.run.evaluation.by_batches import ByBatches
from jaxdec.run.evaluation.evaluate import Evaluation
from jaxdec.run.evaluation.tally import Pass
from jaxdec.run.node_step import make_node_step
from jaxdec.run.optimizer.algorithm import Algorithm
from jaxdec.run.tasks.classification import token_scores
from jaxdec.run.tasks.tracing import make_objective
from jaxdec.trainer.trainer import train_and_evaluate
from jaxdec.workdir import stored
from jaxdec.workdir.state import AXES, TrainState
from jaxdec.xla import compiler
from tests.support import hlo, runs

SUMMARY_KEYS = {
    "algorithm",
    "topology",
    "nodes",
    "lift",
    "steps",
    "steps_per_second",
    "eval/loss",
    "eval/accuracy",
    "eval/loss_nodes",
    "consensus_distance",
    "bytes_sent_per_node_per_step",
}


def _config(**fields):
    config = quickstart.get_config()
    short = {"steps": 24, "log_every": 6, "eval_every": 12, "model.hidden": (32,)}
    # A static graph needs only one compiled step.
    short |= {"topology.name": "ring", "algorithm.learning_rate": 3e-3}
    config.update_from_flattened_dict(short | fields)
    return config


PAIRS = {"topology.name": "one_peer_exponential"}
LINEAR = {"model.hidden": ()}  # Half as many arrays compile almost twice as fast.


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """The folder and the summary of a finished run under each lift, plots included."""
    folders = {lift: tmp_path_factory.mktemp(lift) for lift in ("simulate", "mesh")}
    with runs.drawing():
        return {
            lift: (folder, train_and_evaluate(_config(lift=lift), folder))
            for lift, folder in folders.items()
        }


DROPOUT_GPT = {
    "model.name": "gpt",
    "model.hidden": None,
    "model.layers": 1,
    "model.heads": 2,
    "model.width": 16,
    "model.dropout": 0.1,
    "batch_size": 16,
    "data.name": "stdlib",
    "data.context": 16,
}


@pytest.fixture(scope="session")
def corpus(tmp_path_factory):
    """A folder of data with a small text prepared in it."""
    source, prepared = (tmp_path_factory.mktemp(name) for name in ("source", "prepared"))
    for i in range(24):
        (source / f"module_{i}.py").write_text(f"def f_{i}(x):\n    return x + {i}\n\n" * 20)
    stdlib.prepare(prepared, source)
    return str(prepared)


@pytest.mark.parametrize("lift", ["simulate", "mesh"])
def test_a_run_writes_what_it_promises(lift, finished):
    folder, summary = finished[lift]
    assert summary.keys() >= SUMMARY_KEYS
    assert json.loads((folder / "summary.json").read_text()) == summary
    assert summary["lift"] == lift
    assert len(summary["eval/loss_nodes"]) == 8
    assert summary["eval/accuracy"] > 0.2
    assert summary["bytes_sent_per_node_per_step"] == 2 * 4 * (64 * 32 + 32 + 32 * 10 + 10)
    lines = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    train = [line for line in lines if "train/loss" in line]
    assert [line["step"] for line in train] == [6, 12, 18, 24]
    for line in train:
        assert line["train/loss"] == pytest.approx(np.mean(line["train/loss_nodes"]))
    assert train[-1]["train/loss"] < train[0]["train/loss"]
    tests = [line for line in lines if "eval/loss" in line]
    assert [line["step"] for line in tests] == [12, 24]
    assert tests[-1]["consensus_distance"] == summary["consensus_distance"]
    for name in ("loss", "consensus_distance", "topology"):
        assert (folder / "plots" / f"{name}.png").stat().st_size > 5_000
    events = EventAccumulator(str(folder))
    events.Reload()
    scalars = [event.value for event in events.Scalars("train/loss")]
    np.testing.assert_allclose(scalars, [line["train/loss"] for line in train], rtol=1e-6)


def test_simulation_and_mesh_agree(finished):
    (_, simulated), (_, meshed) = finished.values()
    assert (simulated["lift"], meshed["lift"]) == ("simulate", "mesh")
    execution = {"nodes": "shard_map", "steps": "single", "rounds": "static"}
    for key, value in (runs.untimed(simulated) | {"lift": "mesh", "execution": execution}).items():
        if isinstance(value, float | list):
            np.testing.assert_allclose(meshed[key], value, rtol=1e-4, atol=1e-6)
        else:
            assert meshed[key] == value


@pytest.mark.slow
def test_a_run_is_a_function_of_its_config(finished, tmp_path):
    folder, first = finished["simulate"]
    again, other = (
        train_and_evaluate(_config(lift="simulate", seed=seed), tmp_path / str(seed))
        for seed in (0, 1)
    )
    assert runs.untimed(first) == runs.untimed(again)
    assert first["eval/loss"] != other["eval/loss"]
    assert runs.records(folder) == runs.records(tmp_path / "0")


@pytest.mark.slow
def test_gossip_teaches_more_than_isolation(tmp_path):
    fields = {"lift": "simulate", "steps": 150, "eval_every": 150}
    together = train_and_evaluate(_config(**fields), tmp_path / "together")
    alone = train_and_evaluate(
        _config(**fields, **{"topology.name": "isolated", "allow_unstable": True}),
        tmp_path / "alone",
    )
    assert alone["bytes_sent_per_node_per_step"] == 0
    assert together["eval/accuracy"] > np.mean(alone["eval/accuracy_nodes"]) + 0.015
    assert together["consensus_distance"] < 0.01 * alone["consensus_distance"]


@pytest.mark.slow
@pytest.mark.weekly(
    "alternating_exponential_ring-2",
    "base_k-5-50",
    "allreduce-lamb",
    "slowmo",
    "d2_dmsgd-ring-True-int8",
    "5-bfloat16",
    "1-16-complete",
)
@pytest.mark.parametrize(
    "fields",
    [
        {"algorithm.name": "allreduce", "algorithm.optimizer": "lamb"},
        {"algorithm.name": "slowmo"},
        {"algorithm.name": "decentlam", "topology.name": "ring", "algorithm.nesterov": True},
        {
            "algorithm.name": "d2_dmsgd",
            "topology.name": "ring",
            "topology.lazy": True,
            "wire_dtype": "int8",
        },
        {"topology.name": "alternating_exponential_ring", "topology.local": 2},
        {
            "algorithm.name": "choco",
            "algorithm.consensus_rate": 0.1,
            "algorithm.compressor": "random_k",
            "algorithm.keep": 0.1,
            "topology.name": "hierarchical",
            "topology.outer": "star",
            "topology.local": 2,
        },
        {"topology.name": "base_k", "nodes": 5, "batch_size": 50},
        {"topology.mean_every": 5, "wire_dtype": "bfloat16"},
        {"data.partition": "dirichlet", "data.alpha": 0.3},
        {"data.partition": "by_class", "algorithm.clip_norm": 1.0},
        {"nodes": 1, "batch_size": 16, "topology.name": "complete"},
    ],
    ids=lambda fields: "-".join(map(str, fields.values())),
)
def test_any_algorithm_topology_and_partition_runs(fields, tmp_path):
    rate = {"algorithm.learning_rate": 0.02, "algorithm.weight_decay": 1e-4}
    summary = train_and_evaluate(_config(steps=14, **LINEAR, **rate, **fields), tmp_path)
    assert np.isfinite(summary["eval/loss"])


@pytest.mark.slow
def test_nothing_compiles_after_the_first_period(tmp_path):
    lowered = []

    def listen(event, seconds, **_):
        del seconds
        if event.endswith("jaxpr_to_mlir_module_duration"):
            lowered.append(event)

    jax.monitoring.register_event_duration_secs_listener(listen)
    counts = []
    for steps in (4, 12):
        lowered.clear()
        config = _config(steps=steps, nodes=4, lift="mesh", **LINEAR, **PAIRS)
        train_and_evaluate(config, tmp_path / str(steps))
        counts.append(len(lowered))
    jax.monitoring.unregister_event_duration_listener(listen)
    assert counts[0] > 3
    assert counts[1] <= counts[0]


@pytest.mark.slow
def test_the_trainers_step_holds_no_collective_but_gossip(corpus):
    """The step includes the loss, metrics, accumulation and dropout."""
    fields = DROPOUT_GPT | PAIRS | {"data.data_dir": corpus}
    run = build(_config(lift="mesh", accumulate=2, **fields))
    state, batch = (
        run.program.initial_state(),
        run.program.placement.put_batch(next(run.data.batches())),
    )
    model_bytes = sum(x.nbytes for x in jax.tree.leaves(run.program.model.params))
    text = run.program.train_step().lower(state, batch, phase=1).compile().as_text()
    assert hlo.collectives(text) == {"collective-permute": model_bytes}


@pytest.mark.slow
def test_gradient_checkpointing_moves_no_matrices(corpus):
    """Ordering the recomputed blocks must not transfer sharded matrices."""
    gathered = []
    for remat in (False, True):
        fields = DROPOUT_GPT | {"model.remat": remat, "data.data_dir": corpus}
        run = build(_config(nodes=4, mesh={"model": 2}, model_parallel="tensor", **fields))
        moved = hlo.collectives(run.program.lower(0).compile().as_text())
        gathered.append(moved.get("all-gather", 0))
    assert gathered[0] == gathered[1]


class Dropping(nnx.Module):
    """A linear model with dropout on its inputs."""

    def __init__(self, input_shape, classes, *, rngs):
        self.dropout = nnx.Dropout(0.1)
        self.linear = nnx.Linear(math.prod(input_shape), classes, rngs=rngs)

    def __call__(self, batch, rngs=None):
        return self.linear(self.dropout(batch.reshape(len(batch), -1), rngs=rngs))


@pytest.mark.weekly("devices that share matrices", "devices that share a batch")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "mesh"),
    [
        (
            {
                "topology.name": "alternating_exponential_ring",
                "topology.local": 2,
                "algorithm.name": "awc_dmsgd",
                "model.name": "dropping",
                "model.hidden": None,
            },
            {"node": 4, "local": 2},
        ),
        ({"nodes": 4, "accumulate": 2}, {"data": 2}),
        ({"nodes": 4, "model_parallel": "tensor", **DROPOUT_GPT}, {"model": 2}),
        (
            {
                "nodes": 4,
                "topology.name": "alternating_exponential_ring",
                "topology.local": 2,
                "accumulate": 2,
            },
            {"node": 2, "local": 2, "model": 2},
        ),
    ],
    ids=[
        "hosts that gossip as one",
        "devices that share a batch",
        "devices that share matrices",
        "hosts whose devices share parameters",
    ],
)
def test_a_mesh_of_any_shape_is_the_same_run(fields, mesh, corpus, monkeypatch):
    """Dropout is on. Adam is avoided because it amplifies rounding errors in zero gradients."""
    monkeypatch.setitem(models.NAMES, "dropping", Dropping)
    if "data.name" in fields:
        fields = fields | {"data.data_dir": corpus}
    _is_the_same_run({"algorithm.name": "dmsgd"} | fields, {"node": 4} | mesh)


def _is_the_same_run(fields, mesh):
    found = []
    for lift in ("simulate", "mesh"):
        run = build(_config(lift=lift, mesh=mesh, **{"algorithm.learning_rate": 0.1} | fields))
        state, step, batches = (
            run.program.initial_state(),
            run.program.train_step(),
            run.data.batches(),
        )
        for phase in run.program.phases[:2] * 2:
            state, metrics = step(
                state, run.program.placement.put_batch(next(batches)), phase=phase
            )
        leaves = jax.tree.leaves((state.params, metrics))
        found.append([run.program.placement.fetch(leaf) for leaf in leaves])
        assert step.lifted._cache_size() <= len(set(run.program.phases[:2]))
    assert dict(run.program.placement.mesh.shape) == mesh
    for ours, theirs in zip(*found, strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=2e-6 * max(1.0, np.abs(ours).max()))
    return run, step


ADAM = {
    "algorithm.name": "decentralized_adamw",
    "algorithm.eps": 0.01,
    "algorithm.weight_decay": 0.1,
    "algorithm.clip_norm": 1.0,
}


# Each case lists its microbatch counts: 1, 2 (unrolled) or 5 (a loop).
MIXED = {
    "ring": (ADAM, {"node": 8}, (1, 5)),
    "pairs": (ADAM | PAIRS, {"node": 8}, (2,)),
    "more neighbours": (
        {"topology.name": "symmetric_exponential", "algorithm.name": "decentlam"},
        {"node": 8},
        (5,),
    ),
    "exact means": ({"topology.mean_every": 2}, {"node": 8}, (2,)),
    "devices that share a batch": ({"nodes": 4}, {"node": 4, "data": 2}, (5,)),
    "devices that share parameters": (ADAM | {"nodes": 4}, {"node": 4, "model": 2}, (1, 5)),
    "hosts": (
        ADAM | {"topology.name": "alternating_exponential_ring", "topology.local": 2},
        {"node": 4, "local": 2},
        (5,),
    ),
}


@pytest.mark.slow
@pytest.mark.weekly(
    "hosts-5",
    "devices that share parameters-5",
    "ring-5",
    "devices that share a batch-5",
    "pairs-2",
    "more neighbours-5",
    "exact means-2",
    "devices that share parameters-1",
)
@pytest.mark.parametrize(
    ("name", "accumulate"),
    [(name, parts) for name, (*_, counts) in MIXED.items() for parts in counts],
)
def test_a_model_mixed_in_place_makes_the_same_run(name, accumulate, monkeypatch):
    """With five microbatches, most leaves do not split into equal chunks."""
    fields, mesh, _ = MIXED[name]
    monkeypatch.setattr(compiler, "PARTS", {"cpu": 3})
    monkeypatch.setattr(compiler, "SMALLEST", 1)
    given = {"algorithm.name": "awc_dmsgd", "accumulate": accumulate, "batch_size": 80}
    order = {"algorithm.order": "awc"} if fields.get("algorithm.name") == "decentlam" else {}
    run, step = _is_the_same_run(given | fields | order, mesh)
    jaxpr = step.trace(run.program.abstract_state(), run.program.abstract_batch(), phase=0).jaxpr
    sent = _permutes(jaxpr)
    in_loop = accumulate == 5 and "model" not in mesh
    assert _permutes(jaxpr, "scan") == (sent if in_loop else 0)
    assert sent > 0


def _permutes(jaxpr, inside=None):
    """Counts the ppermutes in a jaxpr, or only those inside a given primitive."""
    found = 0
    for each in jaxpr.eqns:
        found += inside is None and each.primitive.name == "ppermute"
        within = None if each.primitive.name == inside else inside
        found += sum(_permutes(inner, within) for inner in core.jaxprs_in_params(each.params))
    return found


def test_a_finished_run_is_left_as_it_is(finished, capsys):
    folder, summary = finished["mesh"]
    before = (folder / "metrics.jsonl").stat().st_mtime_ns
    assert train_and_evaluate(_config(lift="mesh"), folder) == summary
    assert (folder / "metrics.jsonl").stat().st_mtime_ns == before
    assert "nothing to do" in " ".join(capsys.readouterr().out.split())


def test_another_run_is_not_written_over(finished):
    folder, _ = finished["mesh"]
    before = {path: path.stat().st_mtime_ns for path in folder.rglob("*")}
    with pytest.raises(ConfigError, match=r"seed: 0 vs. 5"):
        train_and_evaluate(_config(lift="mesh", seed=5), folder)
    assert {path: path.stat().st_mtime_ns for path in folder.rglob("*")} == before


@pytest.mark.parametrize("name", ["metrics.jsonl", "summary.json"])
def test_outputs_of_an_unknown_run_are_not_written_over(name, tmp_path):
    (tmp_path / name).write_text("precious")
    with pytest.raises(ConfigError, match=r"of an unknown run, without its config.json"):
        train_and_evaluate(_config(), tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [name]
    assert (tmp_path / name).read_text() == "precious"


def test_a_config_json_of_something_else_is_named(tmp_path):
    (tmp_path / "config.json").write_text("[1]")
    with pytest.raises(ConfigError, match=r"config.json is not a config"):
        train_and_evaluate(_config(), tmp_path)


@pytest.mark.slow
def test_divergence_names_the_step_and_the_nodes(tmp_path):
    config = _config(
        **{
            "algorithm.name": "dsgd",
            "algorithm.learning_rate": 1e30,
            "schedule.warmup_steps": 0,
            "algorithm.weight_decay": 0.0,
        }
    )
    with pytest.raises(TrainingDivergedError, match=r"node .* is not finite at step \d+"):
        train_and_evaluate(config, tmp_path)


ALLREDUCE = {"algorithm.name": "allreduce", "algorithm.optimizer": "adamw"}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"nodes": 6, "batch_size": 60, "topology.name": "hypercube"}, "for any n use base_k"),
        (
            PAIRS | {"algorithm.name": "decentlam"},
            "radius is 1.1135.*momentum up to 0.7 .*allow_unstable",
        ),
        ({"algorithm.name": "d2_dmsgd", "topology.name": "ring"}, "topology.lazy=True"),
        ({"topology.name": "isolated"}, "not connected over its period"),
        ({"batch_size": 100}, "config.batch_size=100 .* such as 96"),
        (
            {"nodes": 12, "batch_size": 48, "topology.name": "ring", "lift": "mesh"},
            "found 8; set config.lift='simulate'",
        ),
        ({"lift": "messh"}, "did you mean mesh"),
        ({"eval_examples": 0}, "config.eval_examples=0 must be at least 1, or None for all"),
        (
            {"data.validation_split": 1.0},
            r"data.validation_split=1.0 holds out 1437 of 1437 .* a fraction between 0 and 1",
        ),
        ({"data.name": "digit"}, "did you mean digits"),
        ({"topology.name": "random_matching", "topology.seed": -1}, "seed=-1 must be at least 0"),
        ({"topology.mean_every": 10**7}, "mean_every=10000000 is never reached in config.steps=24"),
        ({"schedule.name": "cubic"}, "constant, cosine"),
        ({"schedule.name": "inverse_sqrt", "schedule.warmup_steps": 0}, "warmup_steps above 0"),
        ({"schedule.name": "steps", "schedule.boundaries": (9, 9)}, "must be increasing"),
        ({"schedule.end": 2.0}, "config.schedule.end=2.0"),
        ({"accumulate": 3}, "config.nodes=8 × config.accumulate=3; .* such as 120"),
        ({"mesh": {"loca": 2}}, r"mesh.loca=2 is not a mesh axis; did you mean local\?"),
        ({"mesh.data": 0}, "config.mesh.data=0 must be at least 1"),
        ({"mesh.data": 3}, "config.nodes=8 × config.mesh.data=3; .* such as 120"),
        ({"mesh": {"node": 2, "local": 2}}, "node=2 × local=2 .*; set config.nodes=4"),
        ({"mesh.local": 2}, "local=2 needs a hierarchical topology .* config.topology.local=2"),
        ({"mesh.data": 2, "lift": "mesh"}, "config.mesh.data=2, but found 8"),
        ({"mesh.data": 2}, "lift='auto' needs .* found 8; set config.lift='simulate'"),
        ({"mesh.model": 3}, "config.nodes=8 × config.mesh.model=3; .* such as 120"),
        ({"model_parallel": "fdsp"}, "did you mean fsdp"),
        ({"compiler_options": "fast"}, "'fast' is not a valid option; use the form xla_name=value"),
        ({"restore_rule": "means"}, "did you mean mean"),
        ({"recalibrate_batches": -1}, "recalibrate_batches=-1 must be 0 or more"),
        ({"data.name": "fashion_mnist", "data.data_dir": "/none"}, "jaxdec.data prepare fashion_"),
        ({"data.context": 8}, "data.context is set"),
        ({"schedule.warmup_steps": 24}, r"\[0, 24\)"),
        ({"algorithm.learning_rate": -1.0}, "learning_rate=-1.0"),
        ({"algorithm.name": "dmsg"}, "did you mean dmsgd"),
        ({"algorithm.momentum": 0.5}, "algorithm.momentum is set"),
        ({"topology.rows": 2}, "topology.rows is set"),
        ({"wire_dtype": "int4", "local_steps": 2}, "wire_dtype='int4'"),
        ({"wire_dtype": "bf16"}, "wire_dtype='bf16'"),
        ({"algorithm.name": "choco", "topology.name": "ring"}, "consensus_rate is not set"),
        (
            PAIRS | {"algorithm.name": "choco", "algorithm.consensus_rate": 0.3},
            "choco .*static graph; one_peer_exponential.*use ring",
        ),
        (
            {
                "algorithm.name": "deep_squeeze",
                "algorithm.consensus_rate": 0.3,
                "wire_dtype": "bfloat16",
            },
            "wire_dtype='bfloat16' is set, but deep_squeeze encodes",
        ),
        ({"seed": -1}, "config.seed=-1"),
        ({"seed": 10**30}, "config.seed=10+ exceeds the limit"),
        ({"nodes": 10**7}, "config.nodes=10+ exceeds the limit of 1,048,576 nodes"),
        ({"batch_size": 2**40}, "config.batch_size=.* exceeds the limit"),
        ({"data.workers": 10**5}, "config.data.workers=10+ exceeds the limit"),
        ({"model.hidden": (10**7, 10**7)}, "the model 'mlp' would take .* GB of memory"),
        ({"wandb": "team/project"}, "config.wandb=team/project .* set WANDB_ENTITY"),
        ({"label_smoothing": 1.0}, "config.label_smoothing=1.0"),
        ({"model.hidden": (0,)}, r"model.hidden=\(0,\)"),
        (
            {
                "algorithm.name": "decentlam",
                "topology.name": "grid",
                "algorithm.nesterov": True,
            },
            "unstable on grid",
        ),
        ({"steps": 0}, "config.steps=0"),
        ({"steps": None}, "config.steps=None must be at least 1"),
        ({"schedule.name": None}, "config.schedule.name=None is unknown; "),
        ({"schedule.boundaries": (9,)}, r"name='cosine'; set config.schedule.boundaries=\(\)"),
        ({"schedule.name": "steps"}, "name='steps'; set the steps at which to decay"),
        (ALLREDUCE | {"wire_dtype": "int8"}, "wire_dtype='int8' only applies to gossip"),
        (
            {"topology.name": "hierarchical", "topology.local": 2, "topology.lazy": True}
            | {"mesh.local": 2},
            "config.topology.local=2, and config.topology.lazy=False",
        ),
        (PAIRS | {"max_executables": 2}, "set config.max_executables=3"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_bad_configs_are_refused_before_anything_is_written(fields, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        train_and_evaluate(_config(**fields), tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_the_schedule_warms_up_from_zero_and_ends_at_zero():
    schedule = make_schedule(_config(steps=120))
    assert schedule(0) == 0
    np.testing.assert_allclose(schedule(5), 3e-3 / 2, rtol=1e-6)
    np.testing.assert_allclose(schedule(10), 3e-3, rtol=1e-6)
    np.testing.assert_allclose(schedule(65), 3e-3 / 2, rtol=1e-5)
    np.testing.assert_allclose(schedule(120), 0, atol=1e-9)
    end = make_schedule(_config(steps=120, **{"schedule.end": 0.1}))
    np.testing.assert_allclose(end(120), 3e-4, rtol=1e-5)
    line = make_schedule(_config(steps=120, **{"schedule.name": "linear", "schedule.end": 0.2}))
    np.testing.assert_allclose([line(10), line(65), line(120)], [3e-3, 1.8e-3, 6e-4], rtol=1e-5)
    constant = make_schedule(_config(steps=120, **{"schedule.name": "constant"}))
    np.testing.assert_allclose([constant(10), constant(119)], 3e-3, rtol=1e-6)
    root = make_schedule(_config(steps=120, **{"schedule.name": "inverse_sqrt"}))
    np.testing.assert_allclose([root(5), root(10), root(40)], [1.5e-3, 3e-3, 1.5e-3], rtol=1e-6)
    fields = {"schedule.name": "steps", "schedule.boundaries": (30, 60)}
    steps = make_schedule(_config(steps=120, **fields))
    rates = [steps(t) for t in (10, 29, 30, 59, 60, 119)]
    np.testing.assert_allclose(rates, [3e-3, 3e-3, 3e-4, 3e-4, 3e-5, 3e-5], rtol=1e-5)


def test_the_config_reaches_the_algorithm():
    def update(**fields):
        config = _config(**{"schedule.warmup_steps": 0, "algorithm.name": "dsgd"} | fields)
        tx = Algorithm(resolve(config))(jaxdec.Gossip(topologies.isolated(8)))
        x, g = jnp.float32(1.0), jnp.float32(4.0)
        return float(tx.update(g, tx.init(x), x)[0]) / -3e-3

    assert update(**{"algorithm.weight_decay": 0.0}) == pytest.approx(4)
    assert update(**{"algorithm.weight_decay": 0.5}) == pytest.approx(4.5)
    assert update(**{"algorithm.weight_decay": 0.0, "algorithm.clip_norm": 1.0}) == pytest.approx(1)


@pytest.mark.slow
def test_a_bfloat16_wire_halves_the_bytes(tmp_path):
    full, half = (
        train_and_evaluate(_config(steps=6, wire_dtype=wire, **LINEAR), tmp_path / str(wire))
        for wire in (None, "bfloat16")
    )
    key = "bytes_sent_per_node_per_step"
    assert half[key] == full[key] / 2
    assert half["eval/loss"] != full["eval/loss"]


def test_the_bytes_of_a_run_are_those_of_its_messages():
    choco = {"algorithm.name": "choco", "algorithm.consensus_rate": 0.1, "topology.name": "ring"}
    tenth = {"algorithm.compressor": "random_k", "algorithm.keep": 0.1}
    # The leaves have 64 × 32, 32, 32 × 10 and 10 entries.
    assert build(_config(**choco, **tenth)).traffic.bytes_sent(0) == 2 * 4 * (205 + 3 + 32 + 1)
    assert build(_config(wire_dtype="int8")).traffic.bytes_sent(0) == 2 * (
        2410 + 4 * (8 + 1 + 2 + 1)
    )


@pytest.mark.slow
def test_gossip_draws_by_a_key_of_seed_and_step_that_all_nodes_share():
    def loss(model, batch, key):
        return (batch * model.model).mean(), {}, jax.random.key_data(key)

    def update(updates, state, params=None, *, key, **extra):
        return updates, jax.random.key_data(key)

    tx = optax.GradientTransformationExtraArgs(lambda params: jnp.zeros(2, jnp.uint32), update)
    batch = jnp.ones((4, 1))
    made = make_objective(jaxdec.Stateful(jnp.ones(()), jnp.zeros(2, jnp.uint32)), loss, batch[0])
    seen, own = [], []

    def step(state, batch, seed, *, phase):
        return make_node_step(made, tx, seed=seed)(state, batch, made.pure.frozen, phase=phase)

    step = nodes.simulate(step, (AXES, 0, None), (AXES, 0), donate_argnums=())
    empty = jnp.zeros((4, 2), jnp.uint32)
    for seed, first in ((0, 0), (0, 1), (1, 0)):
        arrays = made.pure.params, made.pure.statistics
        params, statistics = jax.tree.map(lambda x: jnp.stack([x] * 4), arrays)
        state = TrainState(jnp.int32(first), params, statistics, empty)
        state, _ = step(state, batch, jnp.int32(seed), phase=0)
        (key,) = np.unique(state.opt_state, axis=0)
        seen.append(tuple(key))
        own += [tuple(key) for key in np.asarray(*jax.tree.leaves(state.statistics))]
    assert len(set(seen) | set(own)) == 3 + 3 * 4


def test_the_seed_decides_the_initial_model():
    first, other = (build(_config(seed=seed)).program.model.params for seed in (0, 1))
    assert not np.array_equal(jax.tree.leaves(first)[1], jax.tree.leaves(other)[1])


def test_the_mean_model_is_evaluated_and_each_node_is():
    def loss(scale, batch):
        logits = scale * batch["inputs"]
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch["labels"]).mean()

    inputs = np.float32([[1.0, 0.0], [0.0, 1.0], [0.0, 1.0]])
    test = data.ArrayExamples(inputs, np.array([0, 1, 1]))
    batches = [test.take(np.array(rows)) for rows in ([0, 1], [2])]
    made = make_objective(jnp.ones(()), loss, batches[0])
    params = jax.tree.map(lambda _: jnp.asarray([4.0, 0.0]), made.pure.params)
    found = Evaluation(made, Placement(2), {Pass("", ByBatches()): batches})(
        params, made.pure.statistics
    )
    expected = np.log1p(np.exp(-np.asarray([2.0, 4.0, 0.0])))
    np.testing.assert_allclose(found["eval/loss"], expected[0], rtol=1e-5)
    np.testing.assert_allclose(found["eval/loss_nodes"], expected[1:], rtol=1e-5)
    assert found["consensus_distance"] == 2


@pytest.mark.slow
def test_the_mean_model_may_be_evaluated_on_a_part_of_the_test_split():
    run = build(_config(lift="simulate", eval_examples=90, eval_batch=40))
    state = run.program.initial_state()
    found = run.evaluator.create()(state.params, state.statistics)
    batch = run.data.dataset.test.take(np.random.RandomState(0).permutation(360)[:90])
    logits, _ = run.program.model.apply(
        run.program.model.params, run.program.model.statistics, batch["inputs"]
    )
    assert found["eval/accuracy"] == pytest.approx(np.mean(logits.argmax(-1) == batch["labels"]))
    whole = build(_config(lift="simulate", eval_examples=5000)).evaluator.create()
    [batches] = whole.test_sets.values()
    assert sum(len(batch["labels"]) for batch in batches) == 360


def test_label_smoothing_is_of_the_training_loss():
    loss, correct = token_scores(jnp.asarray([[2.0, 0.0]]), jnp.asarray([0]), label_smoothing=0.2)
    log_normalizer = np.log(np.exp(2) + 1)
    np.testing.assert_allclose(loss, log_normalizer - 0.9 * 2, rtol=1e-6)
    assert correct == 1


def test_a_label_that_is_no_class_makes_the_loss_nan():
    logits = jnp.zeros((2, 3))
    assert np.isnan(token_scores(logits, jnp.array([1, 3]))[0])
    loss, correct = token_scores(logits, jnp.array([0, -1]))
    assert (float(loss), int(correct)) == (pytest.approx(np.log(3)), 1)


def test_a_loss_has_the_dtype_of_its_logits():
    with jax.enable_x64(True):
        assert token_scores(jnp.zeros((1, 3), jnp.float32), jnp.array([1]))[0].dtype == jnp.float32


@pytest.mark.slow
def test_accumulation_is_the_same_step():
    """The microbatches of a padded text batch have different numbers of labels."""
    built = [build(_config(accumulate=parts, lift="simulate")) for parts in (1, 4)]
    rng = np.random.default_rng(0)
    batch = {
        "inputs": rng.standard_normal((8, 16, 8, 8)).astype(np.float32),
        "labels": rng.integers(-1, 10, (8, 16)).astype(np.int32),
    }
    step = make_node_step(
        built[1].program.objective, built[1].program.tx, accumulate=4, unrolled_ends=True
    )
    lifted = nodes.simulate(step, (AXES, 0, None), (AXES, 0))

    def unrolled(state, batch, phase):
        return lifted(state, batch, built[1].program.model.frozen, phase=phase)

    whole, parts, ends = (
        step(built[0].program.initial_state(), batch, phase=0)
        for step in (*(run.program.train_step() for run in built), unrolled)
    )
    for left, right, other in zip(*map(jax.tree.leaves, (whole, parts, ends)), strict=True):
        np.testing.assert_allclose(left, right, rtol=1e-4, atol=1e-5)
        np.testing.assert_allclose(left, other, rtol=1e-4, atol=1e-5)


SMALL_NORM = {"model.name": "small_norm", "model.hidden": None, "batch_size": 64}


@pytest.mark.weekly("0-mesh", "3-simulate")
@pytest.mark.slow
@pytest.mark.parametrize("lift", ["simulate", "mesh"])
@pytest.mark.parametrize("batches", [0, 3])
def test_batch_statistics_are_node_local_and_averaged_or_recalibrated_for_the_mean_model(
    batches, lift, monkeypatch
):
    monkeypatch.setitem(models.NAMES, "small_norm", runs.SmallNorm)
    fields = {"data.partition": "by_class", "recalibrate_batches": batches, "lift": lift}
    run = build(_config(**SMALL_NORM, **fields))
    state, source = run.program.initial_state(), run.data.batches()
    step = run.program.train_step()
    for t in range(3):
        batch = run.program.placement.put_batch(next(source))
        state, _ = step(state, batch, phase=run.program.phases[t % len(run.program.phases)])
    stacked = [np.asarray(x) for x in jax.tree.leaves(state.statistics)]
    assert all(np.ptp(x, axis=0).max() > 0 for x in stacked)
    params, statistics = run.evaluator.create().mean_model(state.params, state.statistics)
    means = [x.mean(axis=0) for x in stacked]
    close = [
        np.allclose(x, y, rtol=1e-5, atol=1e-6)
        for x, y in zip(jax.tree.leaves(statistics), means, strict=True)
    ]
    assert all(close) == (batches == 0)
    if batches:
        first = run.program.model.bind(params, statistics, run.program.model.frozen).first
        inputs = [
            run.data.node_batches(range(8))[t]["inputs"].reshape(-1, 64) for t in range(batches)
        ]
        hidden = np.array([first(x[i::8]) for x in inputs for i in range(8)])
        expected = hidden.mean(1).mean(0), hidden.var(1).mean(0)
        for left, right in zip(*map(jax.tree.leaves, (statistics, expected)), strict=True):
            np.testing.assert_allclose(left, right, rtol=1e-4, atol=1e-5)


@pytest.mark.slow
def test_dropout_differs_by_step_and_node_and_is_off_in_evaluation(corpus):
    fields = {"algorithm.learning_rate": 0.0, "data.data_dir": corpus}
    run = build(_config(lift="simulate", **fields, **DROPOUT_GPT))
    state, step = run.program.initial_state(), run.program.train_step()
    same = jax.tree.map(lambda x: np.broadcast_to(x[:1], x.shape), next(run.data.batches()))
    losses = []
    for _ in range(2):
        state, metrics = step(state, same, phase=0)
        losses.append(np.asarray(metrics["train/loss_nodes"]))
    assert len(np.unique(losses)) == 16
    evaluation = run.evaluator.create()
    first, again = (evaluation(state.params, state.statistics)["eval/loss"] for _ in range(2))
    assert first == again


def test_a_recipe_can_be_tuned_without_its_test_split():
    whole, tuning = (build(_config(**{"data.validation_split": s})) for s in (None, 0.2))
    train, held = whole.data.dataset.train, tuning.data.dataset.test
    assert (len(tuning.data.dataset.train), len(held)) == (1150, 287)
    last = train.take(np.arange(1150, 1437))
    np.testing.assert_array_equal(held.take(np.arange(287))["inputs"], last["inputs"])
    assert max(map(max, tuning.data.parts)) < 1150


@pytest.mark.slow
def test_a_small_b2_logs_a_hint(tmp_path, capsys):
    """With two labels per node, β₂ = 0.98 averages over 100 labels, and 0.9975 over 800."""
    adam = {"algorithm.name": "decentralized_adamw", "batch_size": 16, "steps": 1} | LINEAR
    for folder, b2 in (("default", None), ("small", 0.98)):
        train_and_evaluate(_config(**adam, **{"algorithm.b2": b2}), tmp_path / folder)
        said = capsys.readouterr().out
        assert ("over only 100 labels per node" in said) is (b2 is not None)
    assert "all-reduce, set it to 0.9975" in said


@pytest.mark.slow
def test_a_checkpoint_is_evaluated_and_nothing_is_written(finished, capsys):
    folder, summary = finished["simulate"]
    before = {path: path.stat().st_mtime_ns for path in folder.rglob("*")}
    for lift in ("simulate", "mesh"):
        scores = train_and_evaluate(_config(mode="evaluate", lift=lift), folder)
        assert scores["step"] == 24
        assert scores["eval/loss"] == pytest.approx(summary["eval/loss"], rel=1e-5)
        assert scores["eval/accuracy_nodes"] == pytest.approx(summary["eval/accuracy_nodes"])
    assert {path: path.stat().st_mtime_ns for path in folder.rglob("*")} == before
    assert "eval/accuracy_nodes" in capsys.readouterr().out
    for fields, message in [
        ({"nodes": 4}, "was trained on 8 nodes"),
        ({"model.hidden": (8,)}, "--workdir=.* has a different model or algorithm .model.hidden"),
    ]:
        with pytest.raises(ConfigError, match=message):
            train_and_evaluate(_config(mode="evaluate", **fields), folder)


@pytest.mark.slow
def test_steps_are_traced_when_asked(tmp_path):
    train_and_evaluate(_config(steps=8, profile_steps=2, lift="simulate"), tmp_path)
    assert list((tmp_path / "profile").rglob("*.xplane.pb"))
    assert sum(step_seconds(tmp_path) > 0) == 2


@pytest.mark.slow
def test_a_run_that_diverges_keeps_its_finite_checkpoints(tmp_path):
    """The rate grows past what is stable, long after the first checkpoints."""
    fields = {
        "algorithm.name": "dsgd",
        "algorithm.learning_rate": 1e12,
        "algorithm.weight_decay": 0.0,
        "schedule.name": "constant",
        "schedule.warmup_steps": 23,
        "checkpoint_every": 1,
        "log_every": 8,
        "lift": "simulate",
    }
    with pytest.raises(TrainingDivergedError, match=r"at step \d+; .*checkpoints are kept"):
        train_and_evaluate(_config(**fields), tmp_path)
    run = build(_config(**fields))
    state = stored.latest(tmp_path).restore(run.program.abstract_state(), range(run.settings.nodes))
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(state.params))


@pytest.mark.slow
def test_unstable_pairs_run_when_asked(tmp_path):
    fields = {"algorithm.name": "decentlam", "lift": "simulate", "nodes": 4} | PAIRS | LINEAR
    with pytest.raises(ConfigError, match="allow_unstable"):
        validate(_config(**fields))
    summary = train_and_evaluate(_config(allow_unstable=True, **fields), tmp_path)
    assert summary["steps"] == 24
    assert summary["consensus_distance"] > 0


def test_more_nodes_than_examples_are_refused_before_the_stability_of_them_all():
    with pytest.raises(ConfigError, match="nodes=2000 is more than the 1437 training examples"):
        validate(_config(nodes=2000, batch_size=2000))


def test_the_lift_is_a_mesh_where_there_are_devices_enough():
    complete = {"topology.name": "complete"}
    assert [resolve(_config(nodes=n, **complete)).lift for n in (1, 2, 8, 16)] == [
        "simulate",
        "mesh",
        "mesh",
        "simulate",
    ]
    assert resolve(_config(lift="simulate")).lift == "simulate"


def test_throughput_excludes_compilation_and_evaluation(monkeypatch):
    now = 0.0
    monkeypatch.setattr("time.perf_counter", lambda: now)
    clock = StepClock(skip=2)
    for seconds in (50, 40, 30, 0.5, 0.5, 0.5):  # two rounds compile; the next resumes the clock
        now += seconds
        clock.step()
    clock.pause()
    now += 1000  # an evaluation
    for seconds in (60, 0.5):
        now += seconds
        clock.step()
    clock.pause()
    assert clock.steps_per_second == pytest.approx(4 / 2)
    assert clock.lap() == pytest.approx(4 / 2)


@pytest.mark.slow
def test_each_step_has_the_phase_of_its_round(tmp_path, monkeypatch):
    phases, call = [], TrainStep.__call__

    def recording(step, state, batch, *, phase):
        phases.append(phase)
        return call(step, state, batch, phase=phase)

    monkeypatch.setattr(TrainStep, "__call__", recording)
    fields = {"topology.name": "ring", "topology.mean_every": 3, "batch_size": 8}
    train_and_evaluate(
        _config(steps=7, lift="simulate", disable_passes="step_loop", **fields), tmp_path
    )
    assert phases == [0, 0, 2, 0, 0, 2, 0]


def test_the_loss_plot_shows_nodes_their_mean_and_the_test():
    records = [
        {"step": 1, "train/loss": 2.0, "train/loss_nodes": [1.0, 3.0]},
        {"step": 1, "eval/loss": 5.0, "consensus_distance": 0.5},
        {"step": 2, "train/loss": 1.5, "train/loss_nodes": [1.0, 2.0]},
        {"step": 2, "eval/loss": 4.0, "consensus_distance": 0.25},
    ]
    lines = [line.get_xydata().tolist() for line in plots.plot_metric(records).axes[0].lines]
    assert [[1, 1.0], [2, 1.0]] in lines
    assert [[1, 3.0], [2, 2.0]] in lines
    assert [[1, 2.0], [2, 1.5]] in lines
    assert [[1, 5.0], [2, 4.0]] in lines
    lines = [line.get_xydata().tolist() for line in plots.plot_consensus(records).axes[0].lines]
    assert lines == [[[1, 0.5], [2, 0.25]]]


CONFIG = "--config=configs/quickstart.py"


@pytest.mark.slow
def test_the_command_trains(tmp_path):
    # A sweep over graphs must be able to reset a field to None.
    unset = ("--config.schedule.warmup_steps=2", "--config.model.hidden=None")
    flags = (CONFIG, f"--workdir={tmp_path / 'run'}", "--config.steps=12", *unset)
    flags += ("--config.topology.name=ring",)
    done = subprocess.run(
        [sys.executable, "-m", "jaxdec", *flags],
        capture_output=True,
        text=True,
        check=False,
        timeout=runs.HANGS,
    )
    assert done.returncode == 0, done.stderr
    assert "step 12" in done.stdout
    assert done.stderr == ""
    assert json.loads((tmp_path / "run" / "summary.json").read_text()).keys() >= SUMMARY_KEYS


CACHING = """
import sys, jax, numpy as np, jaxdec
names = "jax_compilation_cache_dir", "jax_persistent_cache_min_compile_time_secs"
before = [getattr(jax.config, name) for name in names]
jax.jit(abs)(1)  # JAX has read its settings.
jaxdec.fit(np.ones(1, "f"), lambda w, x: w @ w, train=np.ones(128, "f"), steps=2, verbose=False)
assert [getattr(jax.config, name) for name in names] == before
assert not sys.modules.keys() & {"grain", "networkx", "orbax", "scipy.sparse", "tensorstore"}
"""


@pytest.mark.slow
def test_a_small_fit_imports_little_and_keeps_its_programs_in_the_home_folder(tmp_path):
    env = {k: x for k, x in os.environ.items() if "CACHE" not in k} | {"HOME": str(tmp_path)}
    subprocess.run([sys.executable, "-c", CACHING], env=env, check=True)
    assert list((tmp_path / ".cache/jaxdec").glob("jit_train_steps*"))


@pytest.mark.parametrize(
    ("given", "folder", "seconds"),
    [
        ({}, "home", 0),
        ({}, "xdg", 0),
        ({"jax_persistent_cache_min_compile_time_secs": 3}, "home", 3),
        ({"jax_compilation_cache_dir": "mine"}, "mine", 1),
        ({"jax_enable_compilation_cache": False}, None, 1),
    ],
)
def test_the_users_settings_of_the_cache_are_kept(given, folder, seconds, tmp_path, monkeypatch):
    monkeypatch.delenv("JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "large") if folder == "xdg" else "relative")
    defaults = {"jax_compilation_cache_dir": None, "jax_persistent_cache_min_compile_time_secs": 1}
    before = {name: getattr(jax.config, name) for name in defaults | given}
    try:
        for name, value in (defaults | given).items():
            jax.config.update(name, value)
        keep_compiled()
        kept = [getattr(jax.config, name) for name in defaults]
    finally:
        for name, value in before.items():
            jax.config.update(name, value)
    known = {"home": f"{tmp_path}/.cache/jaxdec", "xdg": f"{tmp_path}/large/jaxdec"}
    assert kept == [known.get(folder, folder), seconds]


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("--config.nodess=None", "config has no field nodess; try --config.nodes"),
        ("--config.algorithm.nam=None", "config has no field algorithm.nam; try"),
        ("--config.nodess=4", "config has no field nodess; try --config.nodes"),
        (
            "--config.label_smoothing=None",
            "label_smoothing=None: this field needs a value, such as 0.1",
        ),
        ("--config.algorithm.nam=x", "config has no field algorithm.nam; try"),
        ("--config.nodes=many", "--config.nodes=many"),
        ("--confg=x", "Unknown command line flag 'confg'"),
        ("--config=configs/none.py", "configs/none.py"),
        ("extra", "unknown argument 'extra'"),
    ],
)
def test_a_bad_argument_is_named(argument, message):
    done = runs.call("train", CONFIG, "--workdir=run", argument)
    assert done.returncode == 2
    assert done.stderr.startswith("error: ")
    assert message in done.stderr
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("--confg=x", "Unknown command line flag 'confg'"),
        ("--config.batch_size=100", "such as 96"),
        ("--config.topology.name=from_matrices", "topology.matrices is not set"),
    ],
)
def test_a_command_that_cannot_run_exits_with_two_and_one_line(argument, message, tmp_path):
    done = runs.call("train", CONFIG, f"--workdir={tmp_path / 'run'}", argument)
    assert done.returncode == 2
    assert done.stderr.count("\n") == 1
    assert message in done.stderr
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_diverging_command_exits_with_one(tmp_path):
    diverging = ("--config.algorithm.name=dsgd", "--config.algorithm.learning_rate=1e30")
    short = ("--config.steps=30", "--config.topology.name=ring", "--config.model.hidden=(32,)")
    done = runs.call("train", CONFIG, f"--workdir={tmp_path / 'run'}", *short, *diverging)
    assert done.returncode == 1
    assert "is not finite at step" in done.stderr
    assert done.stderr.count("\n") == 1


def test_help_is_no_error():
    done = runs.call("train", "--help")
    assert done.returncode == 0
    assert "--config=configs/NAME.py --workdir=DIR" in done.stdout


def test_a_command_without_workdir_says_so():
    done = runs.call("train", CONFIG)
    assert done.returncode == 2
    assert done.stderr == "error: --workdir is missing; pass --workdir=...\n"


def test_a_workdir_that_cannot_be_used_is_named(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match=r"cannot be used.*choose another"):
        train_and_evaluate(_config(), tmp_path / "file" / "run")
