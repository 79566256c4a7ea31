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
    assert losses == {"eval/loss": 1, "eval/noisy/loss": 2, "eval/a/b/loss": 3}
    assert summary["eval/a/b/loss_nodes"] == [3, 3]


def test_columns_with_other_names_are_one_set():
    assert fit({"x": rows(0)}, {"z": rows(5)}).summary["eval/loss"] == 5


def test_changed_and_repeated_sets_are_errors(tmp_path):
    assert fit(rows(0), {"a": rows(1)}, workdir=tmp_path).plot().axes
    for test in ({"a": rows(2)}, {"b": rows(1)}, {"a": rows(1), "": {"a": rows(1)}}):
        with pytest.raises(ConfigError, match=r"test\['a'\]"):
            fit(rows(0), test, workdir=tmp_path)
