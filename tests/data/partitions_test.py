"""The partition "reshuffled", the labels of non-IID partitions, and indexing a split."""

import collections
import functools
import pickle
import tracemalloc
from unittest import mock

import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import pytest

import jaxdec
from jaxdec import data
from jaxdec.config import factories
from jaxdec.data.indexed import ArraySource, check_partition, examples
from jaxdec.data.parallel_text.buckets import BucketedNodeBatches
from jaxdec.data.parallel_text.sentence_pairs import SentencePairs, Texts
from jaxdec.data.placeholders import OUTLINES
from jaxdec.data.sources import UserData
from jaxdec.errors import ConfigError
from tests.support.row_uses import ROWS, count_uses

RESHUFFLED = {"partition": "reshuffled"}


def _order(rows, epochs, seed=0):
    """The reference: one permutation of all rows per epoch."""
    passes = [np.random.default_rng([seed, 0, i]).permutation(rows) for i in range(epochs)]
    return np.concatenate(passes)


@pytest.mark.parametrize("source", [np.arange(23), list(range(23))], ids=["table", "indexed"])
@pytest.mark.parametrize(("nodes", "size"), [(1, 5), (4, 3), (6, 10)])
def test_nodes_take_turns_on_a_new_permutation_in_each_epoch(source, nodes, size):
    train = examples(source, "train")
    parts = data.split("reshuffled", train.groups, nodes, seed=3)
    expected = _order(23, 30, seed=3)[: 9 * size * nodes].reshape(9, size, nodes).swapaxes(1, 2)
    batches = data.NodeBatches(train, parts, size, seed=3, steps=9)
    for step in (8, 0, 1, 2, 7, 3):
        np.testing.assert_array_equal(batches[step], expected[step])
    last = data.NodeBatches(train, pickle.loads(pickle.dumps(parts)), size, 3, 9, [nodes - 1])
    np.testing.assert_array_equal(last[5], expected[5, -1:])
    if batches.is_table:
        np.testing.assert_array_equal(batches.of_steps(2, 7), expected[2:].reshape(-1, size))


@pytest.mark.parametrize("source", [np.arange(100), list(range(100))], ids=["table", "indexed"])
def test_many_nodes_shuffle_once_per_epoch(source):
    train = examples(source, "train")
    with mock.patch.object(np.random, "default_rng", wraps=np.random.default_rng) as generator:
        parts = data.split("reshuffled", train.groups, nodes=20, seed=0)
        list(map(data.NodeBatches(train, parts, 3, seed=0, steps=5).__getitem__, range(5)))
    seeds = [call.args[0] for call in generator.call_args_list]
    assert [seed for seed in seeds if len(seed) == 3] == [[0, 0, 0], [0, 0, 1], [0, 0, 2]]


def test_sentence_pairs_are_dealt_anew_within_each_bucket_also_after_a_resize():
    texts = Texts.of([[5 + i] * (2 + 2 * (i % 2)) for i in range(48)])
    pairs = SentencePairs(texts, texts, shape=(4, 4))
    parts = functools.partial(data.split, "reshuffled", pairs.groups, seed=0)
    old, new = (BucketedNodeBatches(pairs, parts(n), 8, 0, steps=40, buckets=2) for n in (2, 3))
    new.deal(parts(2), 4, old.rows_before(4))
    taken = [(old if step < 4 else new)[step]["labels"] for step in range(40)]
    for first, length in ((5, 2), (6, 4)):
        ids = np.concatenate([x[..., 0].T.ravel() for x in taken if x.shape[-1] == length])
        epochs = ids[:96].reshape(4, 24)
        np.testing.assert_array_equal(np.sort(epochs), [range(first, 53, 2)] * 4)
        assert len({frozenset(each[::3]) for each in epochs}) == 4


@pytest.mark.slow
def test_each_epoch_uses_every_example_once_across_a_resume_and_resizes(tmp_path):
    """An epoch has 14 steps. The calls are killed in the first, second and third one."""
    count = functools.partial(count_uses, tmp_path, batch_size=30, steps=42, data=RESHUFFLED)
    for nodes, step in ((2, 6), (2, 14), (3, 20), (5, 28), (2, 34)):
        uses = count(kill_at=step + 1, nodes=nodes)
        np.testing.assert_array_equal(uses, np.bincount(_order(ROWS, 3)[: 30 * step], None, ROWS))
    np.testing.assert_array_equal(count(nodes=3), 3)
    for epoch in (1, 2):
        saved = jaxdec.load_arrays(tmp_path / f"checkpoints/{14 * epoch}")
        np.testing.assert_array_equal(saved.params["uses"].round(), epoch)


@pytest.mark.slow
def test_a_restored_run_keeps_the_order_with_another_batch_size_and_skips(tmp_path):
    count_uses(tmp_path / "a", batch_size=100, steps=4, skip_batches=(5, 6), data=RESHUFFLED)
    fields = dict(restore=tmp_path / "a", nodes=3, batch_size=60, steps=8, data=RESHUFFLED)
    used = np.delete(_order(ROWS, 2), slice(500, 600))[:640]
    np.testing.assert_array_equal(count_uses(tmp_path / "b", **fields), np.bincount(used))


@pytest.mark.slow
def test_asynchronous_workers_use_every_example_once_per_epoch(tmp_path):
    workers = dict(engine="async", topology="chain", clock={}, elastic=False, keep_every=None)
    uses = count_uses(tmp_path, batch_size=60, steps=14, data=RESHUFFLED, **workers)
    np.testing.assert_array_equal(uses, 2)


X = np.arange(12.0)
Y = np.array([2, 0, 10] * 4)
NAMES = ["cat", "ant", "dog"] * 4
FORMS = {
    "pair": (X, Y),
    "pair of lists": (X.tolist(), Y.tolist()),
    "pair with strings": (X, NAMES),
    "pair with a frame": (X, pd.DataFrame({"kind": NAMES})),
    "pair with a numeric frame": (X, pd.DataFrame({"kind": Y})),
    "named tuple": collections.namedtuple("Rows", "y x")(Y, X),
    "floats": {"x": X, "label": Y.astype(np.float32)},
    "column": {"x": X, "labels": Y[:, None]},
    "strings": {"x": X, "label": np.array(NAMES)},
    "column of bytes": {"x": X, "label": np.array(NAMES, "S")[:, None]},
    "categories": pd.DataFrame({"x": X, "label": pd.Categorical(NAMES)}),
    "y": {"x": X, "y": Y},
    "label before y": {"y": X, "label": NAMES},
    "integers before floats": {"label": X, "labels": Y},
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_labels_gives_the_partition_of_integers(form):
    train = ArraySource(FORMS[form], "train")
    for name, alpha in (("by_class", None), ("by_file", None), ("dirichlet", 0.5)):
        check_partition(name, train)
        found, expected = (data.split(name, x, 3, 1, alpha) for x in (train.groups, Y))
        assert list(map(list, found)) == list(map(list, expected))


def test_split_takes_a_column_of_strings():
    parts = data.split("by_class", np.array(NAMES)[:, None], nodes=3, seed=0)
    assert [set(Y[part]) for part in parts] == [{0}, {2}, {10}]


@pytest.mark.parametrize(
    ("train", "cause"),
    [
        ({"x": X}, r"neither a pair \(x, y\) of arrays, nor has an array 'label'"),
        ([(1.0, 2)] * 12, "neither a pair"),
        ((X, X / 2), "row 1 of train is 0.5"),
        ((X, np.where(X == 3, np.nan, Y)), "row 3 of train is nan"),
        ((X, np.where(X == 3, np.inf, Y)), "row 3 of train is inf"),
        ({"x": X, "label": [*NAMES[:-1], None]}, "row 11 of train is None"),
        ({"x": X, "label": NAMES[:5]}, r"shape \(5,\), not \(12,\)"),
        ((X, np.eye(12)), r"shape \(12, 12\)"),
    ],
)
def test_labels_that_are_no_classes_are_refused_only_if_they_are_needed(train, cause):
    train = examples(train, "train")
    with pytest.raises(ConfigError, match=f"'by_class' needs class labels, but .*{cause}"):
        check_partition("by_class", train)
    check_partition("reshuffled", train)
    assert train.groups.tolist() == [0] * 12


def _fit(train, **data):
    def loss(model, batch):
        return (model - batch[1].mean()) ** 2 / 2

    fields = dict(nodes=3, topology="ring", batch_size=6, steps=1, verbose=False)
    return jaxdec.fit(jnp.zeros(()), loss, train=train, optimizer=optax.sgd(1), data=data, **fields)


def test_fit_splits_a_pair_by_a_column_of_whole_floats():
    result = _fit((X, Y[:, None].astype("f")), partition="by_class")
    assert result.history["train/loss_nodes"][1] == [0, 2, 50]


def test_fit_says_why_it_cannot_apply_a_partition():
    with pytest.raises(ConfigError, match="'reshuffled' cannot split train, which is an iterator"):
        _fit(jaxdec.each_node(lambda node: (X, Y)), partition="reshuffled")
    with pytest.raises(ConfigError, match="'reshufled' is unknown; did you mean reshuffled"):
        _fit((X, X / 2), partition="reshufled")


@pytest.mark.parametrize("name", ["digits", "cifar10", "stdlib", "trans_de_en"])
def test_a_built_in_split_is_indexed_like_an_array(name):
    dataset = data.load(name) if name == "digits" else data.synthetic.like(OUTLINES[name])
    for split in (dataset.train, data.EvenlySpaced(dataset.train, 20)):
        rows = np.arange(len(split))
        for index in (slice(1, 9, 3), slice(-2, None), [4, -1], rows % 1000 == 1, 3, np.int8(-1)):
            expected = split.take(np.atleast_1d(rows[index]))["labels"]
            expected = expected if np.ndim(rows[index]) else expected[0]
            np.testing.assert_array_equal(split[index]["labels"], expected, strict=True)
        with pytest.raises(IndexError):
            split[len(split)]
        with pytest.raises(TypeError, match=r"use \[:\]\['labels'\]"):
            split["labels"]


@pytest.mark.parametrize("name", ["iid", "reshuffled"])
def test_an_iid_partition_does_not_convert_the_targets(name):
    targets = np.ones((1000, 250), "f")
    config = jaxdec.default_config()
    config.data.partition = name
    own = UserData((np.ones(1000, "f"), (targets, targets)), None, config.batch_size)
    tracemalloc.start()
    try:
        assert sum(map(len, factories.make_partition(config, own))) == 1000
        assert tracemalloc.get_traced_memory()[1] < targets.nbytes
    finally:
        tracemalloc.stop()
