"""`fit` evaluates several named test sets."""

import jax
import numpy as np
import optax
import pytest

import jaxdec
from jaxdec.errors import ConfigError


def fit(train, test, **fields):
    def loss(w, batch):
        return w * jax.tree.leaves(batch)[0].mean()

    fields |= {"nodes": 2, "batch_size": 4, "steps": 1, "optimizer": optax.sgd(0)}
    return jaxdec.fit(np.ones((), "f"), loss, train=train, test=test, **fields)


def rows(value):
    return np.full(4, value, "f")


@pytest.mark.parametrize("make", [rows, lambda v: (rows(v),), lambda v: {"x": {"y": rows(v)}}])
def test_each_set_has_its_own_metrics(make):
    test = {"": {"": make(1), "noisy": make(2)}, "a": {"b": iter([make(3)])}, "absent": None}
    summary = fit(make(0), test).summary
    losses = {name: value for name, value in summary.items() if name.endswith("/loss")}
    assert losses == {"train/loss": 0, "eval/loss": 1, "eval/noisy/loss": 2, "eval/a/b/loss": 3}
    assert summary["eval/a/b/loss_nodes"] == [3, 3]


def test_columns_with_other_names_are_one_set():
    assert fit({"x": rows(0)}, {"z": rows(5)}).summary["eval/loss"] == 5


def test_changed_sets_are_scored_again_and_repeated_ones_are_errors(tmp_path):
    assert fit(rows(0), {"a": rows(1)}, workdir=tmp_path).plot().axes
    assert fit(rows(0), {"a": rows(2)}, workdir=tmp_path).summary["eval/a/loss"] == 2
    renamed = fit(rows(0), {"b": rows(1)}, workdir=tmp_path).summary
    assert (renamed["eval/b/loss"], "eval/a/loss" in renamed) == (1, False)
    with pytest.raises(ConfigError, match=r"test\['a'\]"):
        fit(rows(0), {"a": rows(1), "": {"a": rows(1)}}, workdir=tmp_path)


def _scored(w, batch):
    x = batch["x"]
    return w * (x**2).mean(), {"accuracy": (x > 3).mean(), "size": x.mean()}


@pytest.mark.slow
@pytest.mark.parametrize(("lift", "users"), [("simulate", 12), ("mesh", 4)])
def test_each_node_is_tested_on_its_own_rows(lift, users):
    rng = np.random.default_rng(0)
    names = [f"user {i:02}" for i in range(users)]
    owner = rng.permutation(np.repeat(np.arange(1, users), 1 + np.arange(1, users) % 7))
    x = rng.uniform(0, 6, len(owner)).astype("f")
    # Node i's model stays at w = 1 − i², and the first user has no test data.
    train = jaxdec.split_by({"user": names[::-1], "x": np.arange(users, 0, -1.0) - 1}, "user")
    test = jaxdec.split_by({"user": [names[i] for i in owner], "x": x}, "user")
    fields = {"topology": "isolated", "optimizer": optax.sgd(1), "epochs": 1, "lift": lift}
    summary = jaxdec.fit(
        np.ones((), "f"), _scored, train=train, test=test, batch_size=users, eval_batch=3, **fields
    ).summary
    w, own = 1 - np.arange(users) ** 2, [x[owner == i] for i in range(1, users)]
    losses = w[1:] * [np.mean(each**2) for each in own]
    accuracies, sizes = np.transpose([(np.mean(each > 3), each.mean()) for each in own])
    worst = np.argsort(losses)[-2 if users == 12 else -1 :]
    assert summary["eval/loss_nodes"][0] is None
    for name, expected in {
        "loss": w.mean() * np.mean(x**2),
        "loss_node_mean": losses.mean(),
        "loss_worst_tenth": losses[worst].mean(),
        "accuracy_worst_tenth": np.sort(accuracies)[: len(worst)].mean(),
        "size_worst_tenth": sizes[worst].mean(),
    }.items():
        assert summary[f"eval/{name}"] == pytest.approx(expected, rel=1e-5), name
    assert summary["eval/loss_nodes"][1:] == pytest.approx(losses, rel=1e-5)


def test_own_test_sets_can_be_named_and_be_iterators():
    own = jaxdec.each_node(lambda node: iter([rows(node), rows(node + 2)]))
    result = fit(rows(0), {"shared": rows(7), "own": own})
    assert result.summary["eval/shared/loss_nodes"] == [7, 7]
    assert result.summary["eval/own/loss_nodes"] == [1, 2]
    assert len(result.plot().axes) == 4  # Three losses and the consensus distance.


def test_fewer_nodes_take_the_values_in_turn():
    shards = jaxdec.split_by({"id": [5, 3, 9, 3], "x": np.arange(4, dtype="f")}, "id")
    assert fit(shards, shards).summary["eval/loss_nodes"] == [2, 0]


def test_mistakes_in_splitting_name_their_remedy():
    def split(ids):
        return jaxdec.split_by({"id": ids, "x": np.zeros(2, "f")}, "id")

    for mistake, message in (
        (lambda: jaxdec.split_by({"user": [1]}, "users"), "no column 'users'.*user"),
        (lambda: split([1.0, np.nan]), "missing values"),
        (lambda: split([1]), "differ in length"),
        (lambda: fit(split([1, 1]), None), "nodes=2 is more than the 1 values"),
        (lambda: fit(split([1, 2]), split([2, 3])), "id=3, but train has none"),
        (lambda: fit({"x": rows(0)}, split([1, 2])), "but train is not"),
        (lambda: fit(rows(0), jaxdec.each_node(lambda i: np.zeros((2, i)))), "different shapes"),
        (lambda: fit(rows(0), jaxdec.each_node(rows), engine="async"), "a test set per node"),
    ):
        with pytest.raises(ConfigError, match=message):
            mistake()
