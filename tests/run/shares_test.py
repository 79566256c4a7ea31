"""Nodes with unequal shares of a step train on the same rows, and match NumPy."""

import json
import signal
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jaxdec
from configs import gpt2_small
from jaxdec.algorithms.data_parallel import data_parallel
from jaxdec.config import communication
from jaxdec.data import NodeBatches
from jaxdec.data.dataset import ArrayExamples
from jaxdec.distributed import autotuning
from jaxdec.errors import ConfigError, TrainingInterruptedError
from jaxdec.run import balance, device_memory
from jaxdec.run.build import build
from jaxdec.run.processes import JAX_PROCESSES
from jaxdec.run.shares import Shares
from jaxdec.trainer import arguments
from jaxdec.workdir import workdir
from jaxdec.xla.compiled import hlo
from tests.support import runs
from tests.support.shares import COMMUNICATION, collectives_in_loops

COUNTS, ACCUMULATE, ROWS, STEPS, RATE = (1, 5, 2, 4), 3, 2, 4, 0.2
SIZES = {"nodes": 4, "accumulate": ACCUMULATE, "batch_size": 4 * ACCUMULATE * ROWS}
RNG = np.random.default_rng(0)
DATA = {"x": RNG.normal(size=(96, 3)).astype("f"), "mask": RNG.integers(0, 3, 96).astype("f")}
MODES = {
    "vmapped": {"lift": "simulate", "vmapped": True},
    "in_turn": {"lift": "simulate", "vmapped": False},
    "mesh": {"lift": "mesh"},
}


def plain(w, batch):
    return jnp.mean(jnp.sum((w[None] - batch["x"]) ** 2, axis=1)) / 2


def weighted(w, batch):
    weight, losses = batch["mask"].sum(), jnp.sum((w[None] - batch["x"]) ** 2, axis=1) / 2
    return batch["mask"] @ losses / weight, {"weight": weight}


def noisy(w, batch, key):
    return plain(w * jax.random.uniform(key, w.shape), batch)


def options(**fields):
    defaults = {"train": DATA, "optimizer": optax.sgd(RATE), "steps": STEPS, "topology": "ring"}
    return SIZES | defaults | {"node_microbatches": COUNTS} | fields


def fit(loss=plain, **fields):
    return jaxdec.fit(np.ones(3, "f"), loss, **{"verbose": False} | options(**fields))


def built(loss=plain, **fields):
    return arguments.parse(np.ones(3, "f"), loss, **options(**fields)).build(JAX_PROCESSES)


def models(result):
    return np.array([result.node(i) for i in range(4)])


def rows_by_step():
    """Yields each node's rows, as [microbatches, rows]. They are cut from equal shares."""
    numbered = ArrayExamples(np.arange(96), np.zeros(96))
    parts = built(node_microbatches=None).data.parts
    for batch in map(NodeBatches(numbered, parts, 6, 0, STEPS).__getitem__, range(STEPS)):
        microbatches = [own[j::ACCUMULATE] for own in batch["inputs"] for j in range(ACCUMULATE)]
        yield np.split(np.array(microbatches), np.cumsum(COUNTS)[:-1])


def means_and_weights(x, rows, loss):
    """Returns each node's mean gradient at the models `x`, and the weight of its rows."""
    masks = [DATA["mask"][own.ravel()] if loss is weighted else np.ones(own.size) for own in rows]
    sums = [m @ (w - DATA["x"][own.ravel()]) for w, own, m in zip(x, rows, masks, strict=True)]
    weights = np.array([mask.sum() for mask in masks])
    return sums / np.maximum(weights, 1)[:, None], weights  # In one step, node 0 has no weight.


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "mode"), [(plain, "in_turn"), (weighted, "mesh"), (noisy, "mesh"), (noisy, "vmapped")]
)
def test_the_all_reduce_gives_the_model_and_the_logged_loss_of_equal_shares(loss, mode):
    fields = MODES[mode] | {"algorithm": "allreduce", "optimizer": optax.sgd(RATE, 0.9)}
    if mode == "vmapped":
        fields = MODES[mode] | {"optimizer": lambda gossip: data_parallel(optax.sgd(RATE), gossip)}
    found, equal = fit(loss, **fields), fit(loss, **fields, node_microbatches=None)
    np.testing.assert_allclose(models(found), models(equal), atol=1e-6)
    logged = [list(each.history["train/loss"].values()) for each in (found, equal)]
    np.testing.assert_allclose(*logged, rtol=1e-5)
    assert found.summary["node_microbatches"] == list(COUNTS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "mode"), [(plain, "vmapped"), (weighted, "in_turn"), (weighted, "mesh")]
)
def test_gossip_matches_numpy(loss, mode):
    W = sum(np.roll(np.eye(4), shift, axis=0) for shift in (-1, 0, 1)) / 3
    x = np.ones((4, 3))
    for rows in rows_by_step():
        means, _ = means_and_weights(x, rows, loss)
        x = W @ x - RATE * means
    np.testing.assert_allclose(models(fit(loss, **MODES[mode])), x, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("loss", "mode"), [(plain, "mesh"), (weighted, "vmapped")])
def test_the_delayed_all_reduce_matches_numpy(loss, mode):
    """Four nodes look ahead with their own gradient alone."""
    common, x, late = np.ones(3), np.ones((4, 3)), 0
    for rows in rows_by_step():
        means, weights = means_and_weights(x, rows, loss)
        common = common - RATE * late
        x, late = common - RATE * means, np.average(means, 0, weights)
    found = fit(loss, algorithm={"name": "allreduce", "delayed": True}, **MODES[mode])
    np.testing.assert_allclose(models(found), x, atol=1e-6)


def count_uses(steps=STEPS, **fields):
    """Trains one epoch, in which each use of an example adds 1 to its entry with all-reduce."""
    size = SIZES["batch_size"]
    fields = options(train=np.arange(size * steps), optimizer=optax.sgd(size), steps=steps) | fields
    return jaxdec.fit(np.zeros(size * steps, "f"), lambda w, rows: -w[rows].mean(), **fields)


@pytest.mark.slow
@pytest.mark.weekly("*int8*", "*int4*", "*local_steps*")
@pytest.mark.parametrize(
    "fields",
    [
        *({"wire_dtype": name} for name in ("bfloat16", "int8", "int4", "int2")),
        {"local_steps": 2, "outer": "local_sgd"},
    ],
    ids=str,
)
def test_gossip_in_any_format_uses_each_example_once(fields):
    """A use adds `ACCUMULATE` over its node's count, since all nodes have the same rate."""
    expected = np.zeros(96)
    for rows in rows_by_step():
        for own in rows:
            expected[own] = ACCUMULATE / len(own)
    np.testing.assert_allclose(count_uses(lift="mesh", **fields).model, expected, atol=0.06)


@pytest.mark.slow
@pytest.mark.usefixtures("single_steps")
@pytest.mark.weekly("reshuffled")
@pytest.mark.parametrize("partition", ["iid", "reshuffled"])
def test_each_example_is_used_once_while_the_counts_and_nodes_change(partition, tmp_path):
    """The last resume has counts for four nodes, so the elastic run measures its three."""
    fields = {"workdir": tmp_path, "algorithm": "allreduce", "data": {"partition": partition}}
    fields |= {"elastic": True, "lift": "simulate", "eval_every": 1, "steps": 10}

    def preempt(progress):
        if progress.step % 2:
            signal.raise_signal(signal.SIGTERM)

    changes = [{"node_microbatches": counts} for counts in (COUNTS, None, COUNTS[::-1])]
    for i, change in enumerate([*changes, {"nodes": 2, "node_microbatches": [5, 1]}]):
        with pytest.raises(TrainingInterruptedError, match=f"at step {2 * i + 2}"):
            count_uses(**fields, **change, callbacks=[preempt])
    np.testing.assert_allclose(count_uses(**fields, nodes=3, accumulate=4).model, 1, atol=1e-6)


@pytest.mark.slow
def test_a_method_gets_the_value_and_the_function_of_its_gradient():
    def update(grads, state, params, *, value, value_fn, **extra):
        again, gradient = jax.value_and_grad(value_fn)(params)
        return abs(gradient - grads) + abs(again - value), state

    method = optax.GradientTransformationExtraArgs(lambda params: (), update)
    np.testing.assert_allclose(models(fit(optimizer=method, lift="mesh", steps=1)), 1, atol=1e-6)


@pytest.mark.slow
def test_overflows_in_float16_count_among_a_nodes_own_microbatches():
    def loss(w, batch):  # Each node's first microbatch overflows, and one more of the last node.
        return 1000 * (batch["x"].astype("f2") @ w.astype("f2")).astype("f").mean()

    history = fit(loss, steps=1, lift="mesh").history
    shares = history["train/overflow_share_nodes"][1]
    np.testing.assert_allclose(shares, np.array([1, 1, 1, 2]) / COUNTS, rtol=1e-6)


def test_a_process_reads_only_the_batches_that_hold_its_microbatches():
    shares, batch = Shares(COUNTS), np.arange(24).reshape(4, 6)
    assert [shares.sources([node]) for node in range(4)] == [(0,), (0, 1), (2,), (2, 3)]
    for node, whole in enumerate(shares.deal(batch, range(4))):
        [own] = shares.deal(batch[list(shares.sources([node]))], [node])
        np.testing.assert_array_equal(own, whole)


@pytest.mark.oldest
@pytest.mark.parametrize("name", ["float32", "allreduce"])
def test_the_compiled_loop_has_no_collective(name, monkeypatch):
    """Gossip overlaps as on GPUs, where equal shares send one part in each trip."""
    monkeypatch.setattr(communication, "overlaps_gradient", lambda *_: name == "float32")
    sizes = {"accumulate": 6, "batch_size": 24, "node_microbatches": (2, 10, 4, 8)}
    run = built(weighted, lift="mesh", **sizes, **COMMUNICATION[name])
    total, in_loops = collectives_in_loops(hlo.HloModule(run.program.lower(0).compile().as_text()))
    assert total > 0
    assert in_loops == 0


def synchronized(w, batch):
    return plain(w, batch) + jax.lax.pmean(w.sum(), "node")


OBSTACLES = {
    "each_node": {"train": jaxdec.each_node(lambda node: DATA)},
    "partition='by_class'": {
        "train": DATA | {"label": np.arange(96) % 4},
        "data": {"partition": "by_class"},
    },
    "mesh.data": {"mesh": {"data": 2}},
    "axis_name='node'": {"loss": synchronized},
}


@pytest.mark.filterwarnings("ignore:the model or loss uses axis_name")
@pytest.mark.parametrize("name", OBSTACLES)
def test_counts_are_refused_where_measuring_warns_and_stays_equal(name):
    with pytest.raises(ConfigError, match=rf"node_microbatches=\(1, 5, 2, 4\) cannot be .*{name}"):
        built(lift="mesh", **OBSTACLES[name])
    run = built(lift="mesh", node_microbatches="measured", **OBSTACLES[name])
    with pytest.warns(UserWarning, match=f"keep equal shares.*{name}"):
        assert balance.with_measured_shares(run) is run


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"node_microbatches": (4, 4, 4)}, "must have 4 counts that add up to .* = 12"),
        ({"node_microbatches": (1, 2, 3, 4)}, "must have 4 counts that add up to .* = 12"),
        ({"node_microbatches": (0, 4, 4, 4)}, "counts of at least 1"),
        ({"node_microbatches": (2.5, 3.5, 3, 3)}, "counts of at least 1"),
        ({"node_microbatches": "auto"}, "must be 'measured'"),
        ({"node_microbatches": 3}, "must be 'measured'"),
        ({"train": iter([{"x": DATA["x"][:24]}])}, "an iterator"),
        ({"clock": {"seconds": 1.0}}, "the virtual clock"),
    ],
)
def test_invalid_counts_are_refused(fields, message):
    with pytest.raises(ConfigError, match=message):
        fit(**fields)


def test_another_engine_refuses_counts():
    config = jaxdec.default_config()
    config.update(SIZES, engine="host", node_microbatches=COUNTS)
    with pytest.raises(ConfigError, match=r"cannot be combined with config\.engine='host'"):
        build(config, abstract=True)


def measured(monkeypatch, seconds):
    monkeypatch.setattr(balance, "microbatch_seconds", lambda *_: np.array(seconds))
    run = built(lift="mesh", node_microbatches="measured", accumulate=5, batch_size=40)
    return balance.with_measured_shares(run).program.shares


@pytest.mark.parametrize(
    ("seconds", "counts", "advice"),
    [
        ([1.0, 1.02, 0.98, 1.05], None, []),
        ([1.0, 1.0, 2.0, 2.0], (7, 7, 3, 3), []),
        ([3.0, 1.3, 1.3, 1.0], (2, 6, 5, 7), ["smaller microbatches"]),
        ([1.0, 30.0, 1.0, 1.0], (7, 1, 6, 6), ["without node 1", "smaller microbatches"]),
    ],
)
def test_measured_times_give_counts_and_advice(seconds, counts, advice, monkeypatch, capsys):
    assert measured(monkeypatch, seconds) == (counts and Shares(counts))
    first, *others = capsys.readouterr().out.splitlines()
    assert first.startswith(f"node_microbatches={counts or (5, 5, 5, 5)}: a microbatch takes")
    assert all(words in line for words, line in zip(advice, others, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [[1, 1, 1, 1], [10, 2, 5, 2.5]], ids=["equal", "unequal"])
def test_measuring_changes_no_state_and_uses_no_data(seconds, monkeypatch):
    measure = balance.microbatch_seconds
    monkeypatch.setattr(balance, "SECONDS", 0)
    monkeypatch.setattr(balance, "microbatch_seconds", lambda *x: (measure(*x) > 0) * seconds)
    found = fit(noisy, lift="mesh", node_microbatches="measured")
    given = fit(noisy, lift="mesh", node_microbatches=COUNTS if len(set(seconds)) > 1 else None)
    np.testing.assert_array_equal(models(found), models(given))


@pytest.mark.slow
def test_a_model_with_state_frozen_parameters_and_a_step_is_measured_and_trains(monkeypatch):
    def loss(model, batch, step):
        return jnp.mean(model(batch["x"]) ** 2) / (1 + step)

    rngs, measure = nnx.Rngs(0), balance.microbatch_seconds
    layers = nnx.Linear(3, 3, rngs=rngs), nnx.BatchNorm(3, rngs=rngs), nnx.Dropout(0.5, rngs=rngs)
    seconds = [10, 2, 5, 2.5]
    monkeypatch.setattr(balance, "SECONDS", 0)
    monkeypatch.setattr(balance, "microbatch_seconds", lambda *x: (measure(*x) > 0) * seconds)
    fields = options(lift="mesh", node_microbatches="measured", trainable=nnx.PathContains("scale"))
    result = jaxdec.fit(nnx.Sequential(*layers), loss, **fields)
    assert result.summary["node_microbatches"] == list(COUNTS)
    assert (result.model.layers[1].scale[...] < 1).all()


def test_the_warning_on_unequal_gpus_advises_measuring(monkeypatch):
    cards = [SimpleNamespace(device_kind=kind) for kind in ("RTX 3090", "RTX 4090")]
    monkeypatch.setattr(jax, "devices", lambda: cards)
    assert "config.node_microbatches='measured'" in autotuning.kinds_warning()


def test_a_microbatch_that_does_not_fit_is_left_to_the_check_of_memory(monkeypatch):
    run = built(lift="mesh", node_microbatches="measured")
    monkeypatch.setattr(device_memory, "limit", lambda: 1)
    assert balance.with_measured_shares(run) is run


def test_the_recipe_measures_and_resumes_workdirs_without_the_field(tmp_path):
    config = gpt2_small.get_config("workstations")
    assert config.node_microbatches == "measured"
    config.data.update(name="digits", folder=None)  # The recipe's files are not here.
    workdir.create(tmp_path, config)
    saved = json.loads((tmp_path / "config.json").read_text())
    del saved["node_microbatches"]
    (tmp_path / "config.json").write_text(json.dumps(saved))
    assert workdir.check(tmp_path, config)


@pytest.mark.slow
@pytest.mark.parametrize(("given", "counts"), [("1,3", [1, 3]), ("measured", [3, 1])])
def test_the_command_line_takes_counts_and_measures(given, counts, tmp_path, monkeypatch):
    measure = balance.microbatch_seconds
    monkeypatch.setattr(balance, "SECONDS", 0)
    monkeypatch.setattr(balance, "microbatch_seconds", lambda *x: (measure(*x) > 0) * [1, 3])
    fields = {"nodes": 2, "accumulate": 2, "steps": 2, "lift": "mesh", "node_microbatches": given}
    flags = [f"--config.{name}={value}" for name, value in fields.items()]
    done = runs.call("train", "--config=quickstart", f"--workdir={tmp_path}", *flags)
    assert done.returncode == 0, done
    assert runs.summary(tmp_path)["node_microbatches"] == counts
