"""Sentence pairs in packed rows: what the rows hold, and in which order a run takes them."""

import functools
import random
from unittest import mock

import jax
import numpy as np
import pytest

import jaxdec
from jaxdec.config import factories, validate
from jaxdec.config.completion import with_overrides
from jaxdec.config.settings import resolve
from jaxdec.data import partition
from jaxdec.data.parallel_text import packed_pairs
from jaxdec.data.parallel_text.sentence_pairs import BEGIN, END, PAD, SentencePairs, Texts
from jaxdec.data.parallel_text.translation import PairsDataset
from jaxdec.data.placeholders import PairsOutline
from jaxdec.data.sources import UserData
from jaxdec.errors import ConfigError
from jaxdec.loop.data_order import DataOrder
from tests.support import seeds

FIRST = 100  # The first source token of pair i is FIRST + i.
SEEDS = range(seeds.first_seed(), seeds.first_seed() + 4)


def numbered(count, longest, seed):
    rng = np.random.default_rng(seed)
    sources, targets = (
        [[*rng.integers(4, 50, length), END] for length in rng.integers(0, longest - 1, count)]
        for _ in range(2)
    )
    sources = [[FIRST + i, *text] for i, text in enumerate(sources)]
    pairs = SentencePairs(Texts.of(sources), Texts.of(targets), (longest, longest))
    return PairsDataset(pairs, pairs, pairs.shape, FIRST + count)


def members(source):
    return (source[source >= FIRST] - FIRST).tolist()


def plain_row(pairs, indices, length):
    """The reference, which appends one sentence after another."""
    inputs = {name: [] for name in ("source", "target", "source_segments", "target_segments")}
    labels = []
    for number, i in enumerate(indices, 1):
        source, target = pairs.sources[i].tolist(), pairs.targets[i].tolist()
        inputs["source"] += source
        inputs["target"] += [BEGIN, *target[:-1]]
        inputs["source_segments"] += [number] * len(source)
        inputs["target_segments"] += [number] * len(target)
        labels += target
    inputs = {name: x + [PAD] * (length - len(x)) for name, x in inputs.items()}
    return {"inputs": inputs, "labels": labels + [-1] * (length - len(labels))}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", partition.NAMES)
def test_a_node_takes_each_of_its_pairs_whole_and_once_per_pass(name, seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(packed_pairs, "_CHUNK", rng.choice([7, 1000]))
    nodes, longest = rng.randint(1, 4), rng.randint(6, 12)
    length = rng.choice([longest, 17, 40])
    dataset = numbered(120, longest, seed).packed(length)
    alpha = 0.5 if name == "dirichlet" else None
    parts = partition.split(name, dataset.train.groups, nodes, seed, alpha)
    batches = dataset.batches(parts, length, seed, steps=120)
    taken = []
    for step in range(120):
        batch = batches[step]
        taken.append([members(source) for source in batch["inputs"]["source"]])
        for node, indices in enumerate(taken[-1]):
            found = jax.tree.map(lambda x, node=node: x[node, 0].tolist(), batch)
            assert found == plain_row(dataset.train, indices, length)
    if name == "reshuffled":
        streams, pools = [[row for step in taken for row in step]], [np.arange(120)]
    else:
        streams, pools = zip(*taken, strict=True), parts
    rows, means = 0, []
    sizes = (dataset.train.sources.lengths + dataset.train.targets.lengths) / 2
    for stream, pool in zip(streams, pools, strict=True):
        count = len(set(map(tuple, stream)))
        assert sorted(i for row in stream[:count] for i in row) == sorted(pool)
        rows += count
        means.append(sizes[pool].sum() / count)
    assert batches.steps_per_epoch == pytest.approx(rows / nodes)
    assert batches.real_tokens == pytest.approx(np.mean(means))

    last = dataset.batches(parts, length, seed, steps=120, nodes=[nodes - 1])
    np.testing.assert_array_equal(last[7]["labels"], batches[7]["labels"][-1:])
    types = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), last[7])
    assert last.abstract() == types


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", partition.IID)
def test_resized_runs_continue_the_rows_of_the_first_one(name, seed):
    dataset, rng = numbered(300, 8, seed).packed(16), random.Random(seed)

    def order(start=0, saved=None, **fields):
        config = with_overrides(
            jaxdec.default_config(), steps=200, data={"partition": name}, **fields
        )
        settings = resolve(config)
        parts = factories.make_partition(config, dataset)
        run = mock.Mock(config=config, settings=settings, dataset=dataset, parts=parts)
        run.configure_mock(batch_shapes=(None,), budget=None, source_nodes=None)
        run.node_batches = functools.partial(settings.batches, dataset, parts)
        return DataOrder(run, start, saved)

    def rows(data_order, steps):
        batches = data_order.batches()
        sources = (next(batches)["inputs"]["source"] for _ in range(steps))
        return [members(row) for x in sources for row in x.swapaxes(0, 1).reshape(-1, 16)]

    now = order(nodes=3, batch_size=96, skip_batches=(9, 11))
    wanted = rows(order(nodes=3, batch_size=96), 100)
    del wanted[9 * 6 : 11 * 6]
    found, step = [], 0
    for _ in range(5):
        steps, nodes = rng.randint(1, 6), rng.randint(1, 5)
        found += rows(now, steps)
        step += steps
        now = order(step, now.position(step), nodes=nodes, batch_size=nodes * rng.randint(8, 60))
    assert found == wanted[: len(found)]


def test_rows_of_lengths_like_those_of_wmt14_are_almost_full():
    dataset = PairsOutline(50_000, 1, 100, median=24, spread=0.7).dataset().packed(256)
    batches = dataset.batches([np.arange(50_000)], 2560, seed=0, steps=1)
    assert (batches[0]["labels"] >= 0).mean() > 0.96
    assert batches.real_tokens > 0.98 * batches.padded_tokens


@pytest.mark.parametrize(
    ("tokens", "accumulate", "rows"),
    [(5, 1, 1), (24, 1, 2), (25, 1, 3), (49, 2, 4), (50, 2, 6), (20, 3, 3)],
)
def test_a_node_takes_the_nearest_number_of_rows(tokens, accumulate, rows):
    dataset = numbered(30, 8, seed=0).packed(10)
    batches = dataset.batches([np.arange(30)], tokens, seed=0, steps=1, accumulate=accumulate)
    assert batches[0]["labels"].shape == (1, rows, 10)
    assert batches.padded_tokens == 10 * rows


def test_the_pairs_are_packed_once_and_not_for_their_shapes(monkeypatch):
    spy = mock.Mock(wraps=packed_pairs._assign_rows)
    monkeypatch.setattr(packed_pairs, "_assign_rows", spy)
    dataset, parts = numbered(30, 8, seed=0).packed(10), [np.arange(30)]
    dataset.batches(parts, 10, seed=0, steps=1).abstract()
    assert spy.call_count == 0
    for _ in range(2):
        dataset.batches(parts, 10, seed=0, steps=1)[0]
    assert spy.call_count == 1


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"data": {"name": "digits"}}, "pack=8 packs sentence pairs, but .*'digits' has none"),
        ({"data": {"pack": 5}}, "pack=5 is too short .* set it to 6 or more"),
        ({"data": {"pack": 0}}, "pack=0 is too short"),
        ({"batch_size": 48, "accumulate": 2}, "6 tokens, .* 2 × data.pack=8.* batch_size=128"),
    ],
)
def test_rows_that_cannot_be_made_are_refused(fields, message):
    config = with_overrides(jaxdec.default_config(), data={"name": "synthetic_pairs", "pack": 8})
    with pytest.raises(ConfigError, match=message):
        validate.validate(with_overrides(config, **fields))


def test_a_task_with_its_own_data_is_told_that_they_are_not_packed():
    config = with_overrides(jaxdec.default_config(), data={"pack": 8})
    own = UserData(numbered(30, 8, seed=0).train, None, config.batch_size, None)
    with pytest.warns(UserWarning, match="data.pack=8 only packs built-in datasets"):
        validate.check_data(config, own)
