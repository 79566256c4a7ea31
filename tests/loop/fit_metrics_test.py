"""Batch weights, metrics that are not finite, and what a call of `fit` leaves behind."""

import gc
import json
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.loop.reporting.metrics import means_by_worker, summary_table
from jaxdec.run.evaluation.evaluate import Evaluation

ASYNC = {"engine": "async", "topology": "complete"}


def batch(*counts):
    return {"y": np.float32([1, 2, 3, 4]), "n": np.float32(counts)}


def token_mean(model, batch):
    count = batch["n"].sum()
    return (batch["n"] * (model["w"] - batch["y"]) ** 2).sum() / count, {"weight": count}


def fit(loss=token_mean, **fields):
    usual = {"optimizer": optax.sgd(0.5), "nodes": 2, "batch_size": 4, "steps": 1}
    return jaxdec.fit({"w": jnp.zeros(())}, loss, **usual | {"train": batch(1, 1, 1, 1)} | fields)


@pytest.mark.slow
def test_reported_means_are_weighted_over_nodes_steps_and_test_batches():
    train = iter([batch(1, 1, 9, 9), batch(5, 0, 0, 0)])
    result = fit(train=train, test=batch(1, 3, 0, 0), eval_batch=2, steps=2, optimizer=optax.sgd(0))
    assert result.history["train/loss"][2] == pytest.approx(
        np.average([1, 4, 9, 16], weights=[6, 1, 9, 9])
    )
    assert result.history["train/loss_nodes"][2] == pytest.approx([10 / 7, 12.5])
    assert result.summary["eval/loss"] == 13 / 4
    assert not any("weight" in name for name in result.history)


def test_means_of_asynchronous_workers_are_weighted():
    metrics = [{"loss": x, "weight": w} for x, w in [(1, 3), (5, 1), (8, 4)]]
    assert means_by_worker([0, 0, 1], metrics, 2) == {"train/loss": 5, "train/loss_nodes": [2, 8]}


@pytest.mark.slow
@pytest.mark.parametrize("accumulate", [1, 2])
def test_a_batch_of_weight_zero_has_no_gradient(accumulate):
    result = fit(train=iter([batch(0, 0, 0, 7)]), accumulate=accumulate)
    assert [result.node(i)["w"] for i in range(2)] == [0, 4]


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        {"optimizer": "allreduce", "algorithm": {"learning_rate": 0.5, "momentum": 0.0}},
        {
            "optimizer": lambda gossip: jaxdec.algorithms.allreduce(gossip, 0.5, momentum=0.0),
            "lift": "simulate",
            "accumulate": 2,
        },
    ],
    ids=["by name", "as a function"],
)
def test_all_reduce_takes_the_gradient_of_the_pooled_batch(fields):
    result = fit(train=iter([batch(1, 0, 9, 30), batch(0, 0, 0, 0)]), steps=2, **fields)
    assert result.model["w"] == pytest.approx(np.average([1, 3, 4], weights=[1, 9, 30]))


@pytest.mark.slow
def test_a_nan_metric_is_recorded(tmp_path):
    def loss(model, batch, train):
        return token_mean(model, batch)[0] * (1 if train else jnp.nan), {"precision": jnp.nan}

    result = fit(loss, test=batch(1, 1, 1, 1), workdir=tmp_path)
    for each in (result, jaxdec.load(tmp_path, model=result.model)):
        assert each.model["w"] == 2.5
        assert np.isnan([each.summary["eval/loss"], each.history["train/precision"][1]]).all()
    assert summary_table(result.summary).row_count == len(result.summary)
    assert json.loads((tmp_path / "summary.json").read_text())["eval/precision"] is None
    assert "NaN" not in (tmp_path / "metrics.jsonl").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{"steps": 2}, {"steps": 4}, {"steps": 2, **ASYNC}], ids=str)
def test_a_failed_evaluation_loses_nothing(fields, tmp_path, monkeypatch):
    fields = fields | {"workdir": tmp_path, "eval_every": 2, "checkpoint_every": 2}
    with monkeypatch.context() as patch:
        patch.setattr(Evaluation, "__call__", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            fit(**fields)
    assert jaxdec.load_arrays(tmp_path).step == 2
    assert set(fit(**fields).history["consensus_distance"]) == {2, fields["steps"]}


@pytest.mark.slow
def test_arguments_may_be_numpy_scalars():
    result = fit(
        optimizer=np.str_("dsgd"),
        steps=jnp.int32(2),
        seed=np.int64(3),
        allow_unstable=np.True_,
        algorithm={"learning_rate": np.float32(0.25)},
        schedule={"name": "steps", "boundaries": np.array([1])},
    )
    assert result.model["w"] == pytest.approx(1.25 + 0.05 * 1.25)
    assert type(result.summary["seed"]) is int


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{"lift": "simulate"}, {"lift": "mesh"}, ASYNC], ids=str)
def test_fit_releases_its_arrays_and_data(fields, collected):
    x = np.ones(4, np.float32)
    data = weakref.ref(x)
    gc.disable()
    try:
        jaxdec.fit(
            jnp.zeros(1237),
            lambda w, x: w.sum(),
            train=x,
            test=x,
            nodes=2,
            batch_size=4,
            steps=2,
            **fields,
        )
        del x
        assert not [array.shape for array in jax.live_arrays() if 1237 in array.shape]
        assert data() is None
    finally:
        gc.enable()
