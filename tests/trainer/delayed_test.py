"""Runs with the delayed all-reduce follow NumPy, and survive restarts, resizes and switches."""

import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError, TrainingDivergedError
from jaxdec.run import device_memory
from tests.references import delayed as delayed_reference
from tests.references import few_bits as few_bits_reference
from tests.support.delayed_problem import DELAYED, IN_INT4, SGD, expected
from tests.support.matrix_problem import START, TARGETS, KilledError, fit, kill, loss, stacked


def common_models(result):
    nodes = range(result.summary["nodes"])
    ahead = [result.optimizer_state(i).look_ahead_step["kernel"] for i in nodes]
    return stacked(result) - np.array(ahead, np.float32)


@pytest.mark.weekly("data", "simulated")
@pytest.mark.slow
@pytest.mark.parametrize(
    "place",
    [
        {"lift": "simulate"},
        {"lift": "mesh", "accumulate": 3, "batch_size": 12},
        {"lift": "mesh", "mesh": {"data": 2}},
        {"lift": "mesh", "mesh": {"model": 2}, "accumulate": 2, "batch_size": 16},
    ],
    ids=["simulated", "microbatches", "data", "FSDP"],
)
@pytest.mark.oldest
def test_a_run_in_int4_follows_numpy(place):
    found = stacked(fit(**IN_INT4, **place))
    shards = place.get("mesh", {}).get("model", 1)
    arrays = (np.split(x, shards, axis=-2) for x in (START["kernel"], TARGETS[:4], found))
    for start, targets, shard in zip(*arrays, strict=True):
        few_bits_reference.assert_close(shard, expected(start, targets, wire_dtype="int4"))


@pytest.mark.slow
def test_the_named_algorithm_follows_numpy_on_nodes_that_share_devices(monkeypatch):
    monkeypatch.setattr("jax.device_count", lambda: 2)
    options = {"optimizer": "adamw", "learning_rate": 0.1, "weight_decay": 0.1, "delayed": True}
    result = fit(
        nodes=8, lift="mesh", optimizer="allreduce", algorithm=options, schedule="constant"
    )
    inner = delayed_reference.adam(lambda count: 0.1, decay=0.1)
    np.testing.assert_allclose(
        stacked(result), expected(START["kernel"], TARGETS, inner), atol=1e-3
    )


@pytest.mark.slow
def test_nodes_count_by_the_weight_that_their_loss_reports():
    def weighted(model, batch):
        return loss(model, batch["target"]), {"weight": batch["tokens"].mean()}

    tokens = np.array([1.0, 0.0, 2.0, 4.0])
    train = jaxdec.each_node(lambda i: {"target": TARGETS[[i] * 8], "tokens": tokens[[i] * 8]})
    fields = dict(nodes=4, steps=4, batch_size=8, lift="mesh", mesh={"model": 2}, verbose=False)
    result = jaxdec.fit(
        START, weighted, train=train, optimizer=optax.sgd(0.25), **IN_INT4, **fields
    )

    def gradient(t, Y):
        return (Y - TARGETS[:4, 0, :5]) * (tokens > 0)[:, np.newaxis]

    wanted = delayed_reference.trajectory(START["bias"], gradient, 4, 4, SGD, "int4", [tokens] * 4)
    np.testing.assert_allclose(stacked(result, "bias"), wanted[-1], atol=0.01)


@pytest.mark.slow
def test_a_killed_run_resumes_and_is_restored_to_the_bit_and_loads(tmp_path):
    fields = dict(IN_INT4, optimizer=optax.adam(0.1), steps=6, lift="mesh", mesh={"model": 2})
    fields |= dict(checkpoint_every=3, eval_every=2, test=TARGETS[:2])
    whole = stacked(fit(**fields))
    with pytest.raises(KilledError):
        fit(**fields, workdir=tmp_path, callbacks=[kill])
    np.testing.assert_array_equal(stacked(fit(**fields, restore=tmp_path)), whole)
    np.testing.assert_array_equal(stacked(fit(**fields, workdir=tmp_path)), whole)
    loaded = jaxdec.load(tmp_path, START)
    np.testing.assert_allclose(loaded.model["kernel"], whole.mean(0), atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["mean", "nearest"])
def test_after_a_resize_the_nodes_agree_and_apply_the_unsent_gradient(rule, tmp_path):
    before = stacked(fit(**DELAYED, steps=3))
    common = common_models(fit(**DELAYED, workdir=tmp_path))
    found = common_models(fit(**DELAYED, nodes=2, steps=5, restore=tmp_path, restore_rule=rule))
    unsent = (before - TARGETS[:4])[:: 1 if rule == "mean" else 2].mean(0)
    np.testing.assert_allclose(found, common[:2] - 0.25 * unsent, atol=1e-5)


@pytest.mark.slow
def test_the_nodes_agree_after_a_switch_to_int4(tmp_path):
    fit(**DELAYED, workdir=tmp_path)
    assert np.ptp(common_models(fit(**IN_INT4, steps=5, restore=tmp_path)), axis=0).max() < 1e-6


@pytest.mark.slow
@pytest.mark.parametrize("other", [{"topology": "ring"}, {"algorithm": "allreduce"}], ids=str)
def test_a_switch_in_either_direction_starts_from_the_mean_and_keeps_the_schedule(other, tmp_path):
    def rate(count):
        return 1 / (count + 2)

    fields = dict(optimizer=optax.sgd(rate))
    start = stacked(fit(**fields, **other, steps=2, workdir=tmp_path / "a")).mean(0)
    fields |= dict(restore=tmp_path / "a", workdir=tmp_path / "b")
    found = stacked(fit(**fields, **DELAYED, steps=5))
    inner = delayed_reference.momentum(lambda count: rate(count + 2))
    np.testing.assert_allclose(found, expected(start, TARGETS[:4], inner, steps=3), atol=1e-5)
    fields |= dict(restore=tmp_path / "b", workdir=None)
    last, start = stacked(fit(**fields, **other, steps=6)), found.mean(0)
    targets = TARGETS[:4] if "topology" in other else np.array([TARGETS[:4].mean(0)] * 4)
    np.testing.assert_allclose(last, start - rate(5) * (start - targets), atol=1e-5)


@pytest.mark.slow
def test_the_named_all_reduce_keeps_its_momentum_when_the_delay_is_turned_on(tmp_path):
    options = {"learning_rate": 0.1, "momentum": 0.9}
    fields = dict(optimizer="allreduce", schedule="constant")
    fit(**fields, algorithm=options, workdir=tmp_path)
    found = fit(**fields, algorithm=options | {"delayed": True}, steps=5, restore=tmp_path)
    plain = fit(**fields, algorithm=options, steps=5)
    np.testing.assert_allclose(stacked(found).mean(0), stacked(plain)[0], atol=1e-5)


def with_a_nan_in_the_third_step(node):
    for step in range(1, 100):
        yield TARGETS[[node] * 2] * (np.nan if (node, step) == (1, 3) else 1)


def fit_with_a_nan(optimizer, **fields):
    train = jaxdec.each_node(with_a_nan_in_the_third_step)
    fields |= dict(nodes=4, batch_size=8, checkpoint_every=1, log_every=1, verbose=False)
    return jaxdec.fit(START, loss, train=train, optimizer=optimizer, **IN_INT4, **fields)


@pytest.mark.slow
def test_one_nodes_nan_is_skipped_on_all_also_across_a_checkpoint(tmp_path, capsys):
    optimizer = optax.apply_if_finite(optax.sgd(0.25), max_consecutive_errors=1)
    fit_with_a_nan(optimizer, steps=3, workdir=tmp_path)
    assert "of node 1 is not finite at step 3; the run continues" in " ".join(
        capsys.readouterr().err.split()
    )
    result = fit_with_a_nan(optimizer, steps=6, restore=tmp_path)
    assert np.ptp(common_models(result), axis=0).max() < 1e-6
    assert [result.optimizer_state(i).wrapped_state.total_notfinite for i in range(4)] == [1] * 4


@pytest.mark.slow
def test_a_nan_that_is_not_skipped_is_named_with_its_step_and_is_not_saved(tmp_path):
    with pytest.raises(TrainingDivergedError, match="of node 1 is not finite at step 3"):
        fit_with_a_nan(optax.sgd(0.25), steps=6, workdir=tmp_path)
    assert np.isfinite(jaxdec.load(tmp_path, START).model["kernel"]).all()


@pytest.mark.slow
def test_the_check_of_memory_counts_the_unsent_gradient_and_the_look_ahead(monkeypatch):
    sizes = []

    def check(run, *args, **kwargs):
        sizes.append(device_memory.step_bytes(run))
        raise KilledError

    monkeypatch.setattr(device_memory, "limit", lambda: 2**20)
    monkeypatch.setattr(device_memory, "check", check)
    for method in ({"algorithm": "allreduce"}, DELAYED):
        with pytest.raises(KilledError):
            fit(**method, lift="mesh")
    assert sizes[1] - sizes[0] >= 2 * START["kernel"].nbytes


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"engine": "host"}, "algorithm.delayed=True is not supported by engine='host'"),
        ({"clock": {"method": "allreduce"}}, "algorithm.delayed=True is not supported by"),
        ({"local_steps": 2}, "local_steps=2 needs an inner optimizer that works without"),
        ({"optimizer": optax.lbfgs()}, "a line search with value_fn cannot use the delayed"),
        (
            {"optimizer": "dsgd", "algorithm": {"delayed": True}},
            "delayed is set, but algorithm 'dsgd'",
        ),
    ],
    ids=["engine", "clock", "local steps", "line search", "gossip"],
)
def test_what_cannot_be_delayed_is_refused_by_name(fields, message):
    with pytest.raises(ConfigError, match=message):
        fit(**DELAYED | fields)
