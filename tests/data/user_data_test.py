"""The forms in which users pass data, compared with plain NumPy."""

import itertools
from typing import Any, NamedTuple

import flax.struct
import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import pytest

import jaxdec
from jaxdec.data import sources
from jaxdec.data.normalize import Normalizer
from jaxdec.errors import ConfigError

X = np.random.default_rng(0).normal(size=(8, 3)).astype(np.float32)
Y = X.sum(1)
XY, NAMES = {"x": X, "y": Y}, list("abcdefgh")


class Pair(NamedTuple):
    x: Any
    y: Any


@flax.struct.dataclass
class Record:
    x: Any
    y: Any


def assert_same(found, expected):
    assert jax.tree.structure(found) == jax.tree.structure(expected)
    jax.tree.map(np.testing.assert_array_equal, found, expected)


FORMS = {
    "pair": ([X, Y], [X, Y]),
    "pair of one shape": ([X, -X], [X, -X]),
    "one column": ([X], [X]),
    "many columns": ([X] * 5 + [XY], [X] * 5 + [XY]),
    "nested": ([[X, -X], Y, NAMES], [[X, -X], Y, None]),
    "lists": ({"x": X.tolist(), "y": Y.tolist()}, XY),
    "lists of rows": ({"x": list(X), "y": list(Y)}, XY),
    "only rows": ({"x": list(X)}, {"x": X}),
    "views": ({"x": [X, -X], "y": Y}, {"x": [X, -X], "y": Y}),
    "only views": ({"x": [X, -X]}, {"x": [X, -X]}),
    "tables": ({"x": [XY, XY], "y": Y}, {"x": [XY, XY], "y": Y}),
    "text": (XY | {"a": NAMES, "b": np.array(NAMES), "c": [NAMES[:i] for i in range(8)]}, XY),
    "frame": (pd.DataFrame({"x": list(X), "y": Y, "a": NAMES, "t": pd.Timestamp(0)}), XY),
    "named tuple": (Pair(X, Y), Pair(X, Y)),
    "dataclass": (Record(X, Y), Record(X, Y)),
    "none": (XY | {"mask": None}, XY | {"mask": None}),
}


@pytest.mark.parametrize("form", FORMS)
def test_all_source_types_convert_identically(form):
    given, expected = FORMS[form]
    data = sources.UserData(iter([given]), iter([given]), 8)
    assert_same(data.source_of(0, 8).first, expected)
    assert_same(data.test, [expected])
    if not isinstance(given, list):
        assert_same(sources.UserData(given, None, 8).train.take(np.arange(8)), expected)


@pytest.mark.parametrize("make", [Pair, Record, lambda x, y: [x, y]])
def test_examples_keep_their_structure(make):
    train = sources.UserData(list(map(make, X, Y)), None, 8).train
    assert_same(train.take(np.arange(8)), make(X, Y))


def test_a_dropped_column_is_noted_once():
    notes = []
    sources.UserData(XY, iter([XY | {"name": NAMES}] * 2), 8, None, Normalizer(notes.append))
    assert notes == ["test['name'] is not numeric, and is dropped"]


def test_evident_batches_in_a_list_are_refused_and_possible_ones_warn():
    with pytest.raises(ConfigError, match=r"looks like a batch.*itertools.cycle.*one example"):
        sources.UserData([XY] * 4, None, 8)
    assert len(sources.UserData([XY] * 4, None, 8, trains=False).train) == 4
    for items, batch_size in (([{"x": X}] * 4, 8), ([XY] * 4, 2)):
        with pytest.warns(UserWarning, match="looks like a batch.*itertools.cycle"):
            assert len(sources.UserData(items, None, batch_size).train) == 4


def test_an_endless_test_iterator_is_bounded(monkeypatch):
    def reusing_its_buffer():
        buffer = np.arange(4)
        while True:
            yield buffer
            buffer += 4

    assert_same(
        np.concatenate(sources.UserData(XY, reusing_its_buffer(), 8, 10).test), np.arange(10)
    )
    monkeypatch.setattr(sources, "MAX_TEST_BATCHES", 5)
    with pytest.raises(ConfigError, match=r"may be endless.*eval_examples"):
        sources.UserData(XY, reusing_its_buffer(), 8)


def draw(train, steps):
    data = sources.UserData(train, None, 4)
    data.batches([(), ()], 2, 0, steps).abstract()
    return [x.tolist() for x in sources.drawn(data.batches([(), ()], 2, 0, steps))]


def test_a_batched_grain_dataset_yields_batches():
    train = grain.MapDataset.range(6).batch(4).map(np.negative)
    assert draw(train, 3) == [[[0, -1], [-2, -3]], [[-4], [-5]], [[0, -1], [-2, -3]]]


def test_graph_batches_reach_their_nodes_whole():
    data = sources.UserData(jaxdec.each_node(lambda i: iter([Pair(X + i, Y[:3])])), None, 4)
    batches = data.batches([(), ()], 2, 0, 1)
    assert [x.shape for x in batches.abstract()] == [(8, 3), (3,)]
    assert_same(next(sources.drawn(batches)), Pair(np.stack([X, X + 1]), np.stack([Y[:3]] * 2)))


def test_short_batches_are_filled_and_no_batch_is_lost():
    assert draw(map(np.arange, [4, 3, 2]), 3)[1:] == [[[0, 1], [2, 0]], [[0], [1]]]
    own = [map(np.array, [[0, 1], [2]]), map(np.array, [[3, 4], [5, 6]])]
    assert draw(jaxdec.each_node(own.__getitem__), 2) == [[[0, 1], [3, 4]], [[2, 2], [5, 6]]]


@pytest.mark.parametrize(
    ("train", "message"),
    [
        ({"x": [[1], [1, 2]]}, r"train\['x'\] has rows of different shapes"),
        ({"name": NAMES}, "without numeric columns"),
        (iter([Y[:4], {"y": Y[:4]}]), "the same columns"),
        (iter([(X[:4].T, Y[:4])]), "one row per example"),
        (jaxdec.each_node(lambda i: iter([X[:2, i:]])), "pad them to one shape"),
    ],
)
def test_data_that_cannot_work_are_named(train, message):
    with pytest.raises(ConfigError, match=message):
        draw(train, 2)


def fit(loss, **fields):
    settings = dict(optimizer=optax.sgd(0.1), nodes=2, topology="complete", batch_size=8, steps=2)
    return jaxdec.fit(jnp.zeros(3), loss, **settings | fields)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        {"lift": "simulate"},
        {"lift": "simulate", "vmapped": False},
        {"lift": "mesh", "accumulate": 2},
    ],
    ids=str,
)
def test_short_batches_and_several_lengths_match_a_plain_loop(fields):
    rng = np.random.default_rng(0)
    epoch = [[rng.normal(size=(n, t, 3)), Y[:n], NAMES[:n]] for n, t in ((8, 2), (8, 5), (4, 2))]
    w = np.zeros(3)
    for x, y, _ in epoch * 2:
        w -= 0.1 * 2 * x.sum(1).T @ (x.sum(1) @ w - y) / len(y)
    result = fit(
        lambda w, batch: ((batch[0].sum(1) @ w - batch[1]) ** 2).mean(),
        train=itertools.cycle(epoch), test=itertools.cycle(epoch), eval_examples=20, steps=6,
        algorithm={"order": "atc"}, **fields,
    )  # fmt: skip
    np.testing.assert_allclose(result.model, w, atol=1e-5)
    errors = np.concatenate([x.sum(1) @ w - y for x, y, _ in epoch])
    assert result.summary["eval/loss"] == pytest.approx(np.mean(errors**2), rel=1e-5)


SMALL, LARGE = (XY | {"ms": first + np.arange(8)} for first in (0, 1_700_000_000_000))
WITH_LARGE_INTEGERS = {
    "arrays": lambda: dict(train=LARGE),
    "test": lambda: dict(train=SMALL, test=iter([LARGE])),
    "later batch": lambda: dict(train=iter([SMALL, LARGE])),
    "later example": lambda: dict(train=[{"x": X[i], "ms": 100**i} for i in range(8)]),
    "other node": lambda: dict(train=jaxdec.each_node([SMALL, LARGE].__getitem__)),
}


def reads_time(w, batch):
    return ((w[0] - batch["ms"] / 1e12) ** 2).mean()


@pytest.mark.slow
@pytest.mark.parametrize("where", WITH_LARGE_INTEGERS)
def test_large_integers_are_an_error_only_if_the_loss_reads_them(where):
    with pytest.raises(ConfigError, match=r"\['ms'\] has the integer \d+, which does not fit"):
        fit(reads_time, **WITH_LARGE_INTEGERS[where]())
    result = fit(jax.jit(lambda w, b: (b["x"] @ w).mean()), **WITH_LARGE_INTEGERS[where]())
    np.testing.assert_allclose(result.model, -0.2 * X.mean(0), atol=1e-6)


@pytest.mark.slow
def test_large_integers_reach_the_loss_in_64_bit_mode():
    with jax.enable_x64(True):
        result = fit(reads_time, train=LARGE, optimizer=optax.sgd(0.5), steps=1)
        assert result.model[0] == pytest.approx(1.7)


def _draws(pipeline, nodes, steps, start=0):
    """Returns rows of (example, random number), with the axes [step, node, row]."""
    data = sources.UserData(pipeline, None, 2 * nodes)
    parts = np.split(np.arange(len(pipeline)), nodes)
    return np.array(list(sources.drawn(data.batches(parts, 2, 0, steps), start)))


def _augmented(pipeline):
    return pipeline.random_map(lambda i, rng: np.array([i, rng.random()]), seed=1)


def test_random_map_draws_what_a_repeated_grain_pipeline_draws():
    pipeline = _augmented(grain.MapDataset.range(6)).map(np.negative)
    found = _draws(pipeline, nodes=2, steps=6)  # Some batches span two of the four epochs.
    assert sorted(found.reshape(-1, 2).tolist()) == sorted(x.tolist() for x in pipeline.repeat(4))
    np.testing.assert_array_equal(_draws(pipeline, 2, 6, start=4), found[4:])


def test_random_map_redraws_without_moving_examples_between_nodes_or_slices():
    pipeline = _augmented(grain.MapDataset.range(12).shuffle(0)).shuffle(1)[:8]
    found = _draws(pipeline, nodes=2, steps=6)
    assert len(set(found[..., 1].flat)) == 24
    for node in range(2):
        assert set(found[:, node, :, 0].flat) == {pipeline[4 * node + i][0] for i in range(4)}


@pytest.mark.parametrize("seed", [0, 2**32 - 1, 2**32])
def test_many_nodes_draw_the_same_examples_from_any_form_of_their_data(seed):
    """Each node goes through `default_rng([seed, node, epoch]).permutation` of its examples."""
    parts = np.split(np.arange(245), np.cumsum(1 + np.arange(69) % 6))
    own = jaxdec.each_node(lambda node: {"x": parts[node]})
    for train in ({"x": np.arange(245)}, own):
        batches = sources.UserData(train, None, 280).batches(parts, 4, seed, steps=100)
        for step in (0, 1, 16, 15, 99):
            for node, found in enumerate(batches[step]["x"]):
                epochs, places = np.divmod(4 * step + np.arange(4), len(parts[node]))
                orders = (np.random.default_rng([seed, node, epoch]) for epoch in epochs)
                expected = [
                    x.permutation(parts[node])[i] for x, i in zip(orders, places, strict=True)
                ]
                assert found.tolist() == expected
