"""Each row is used once per epoch, or is skipped, whatever happens to a run.

For a longer search: JAXDEC_SEQUENCES=200 pytest tests/loop/data_position_test.py -k random
"""

import dataclasses
import functools
import os
import random
from unittest import mock

import numpy as np
import pytest

import jaxdec
from jaxdec.config.completion import with_overrides
from jaxdec.config.settings import resolve
from jaxdec.data.parallel_text.buckets import BucketedNodeBatches
from jaxdec.data.parallel_text.sentence_pairs import SentencePairs, Texts
from jaxdec.data.parallel_text.translation import PairsDataset
from jaxdec.errors import ConfigError
from jaxdec.loop.data_order import DataOrder
from jaxdec.workdir import stored
from tests.support import seeds
from tests.support.row_uses import ROWS, count_uses

SEQUENCES = int(os.environ.get("JAXDEC_SEQUENCES", "3"))
SIZES = {2: (6, 10, 12), 3: (6, 9, 12), 4: (8, 12)}  # The batch sizes for each number of nodes.


@dataclasses.dataclass
class Plan:
    """The reference: a plain list of all rows that a run takes, in their order."""

    rows: list
    batch_size: int
    start: int = 0
    used: int = 0  # At step `start`.
    named: tuple = ()

    @classmethod
    def first(cls, nodes, batch_size, seed):
        parts = np.array_split(np.random.default_rng(seed).permutation(ROWS), nodes)
        orders = [np.random.default_rng([seed, i, 0]).permutation(x) for i, x in enumerate(parts)]
        return cls(np.transpose(orders).ravel().tolist(), batch_size)

    def until(self, step):
        return self.used + (step - self.start) * self.batch_size

    def restored(self, step, batch_size, skips):
        new = [each for each in skips if each not in self.named]
        gone = {row for a, b in new for row in self.rows[self.until(a) : self.until(b)]}
        rows = [row for row in self.rows if row not in gone]
        return Plan(rows, batch_size, step, self.until(step), (*self.named, *new))

    def uses(self, step):
        return np.bincount(self.rows[: self.until(step)], minlength=ROWS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(seeds.first_seed(), seeds.first_seed() + SEQUENCES))
def test_a_random_sequence_uses_each_row_once_or_skips_it(seed, tmp_path):
    rng = random.Random(seed)
    nodes = rng.choice(list(SIZES))
    plan = Plan.first(nodes, rng.choice(SIZES[nodes]), seed % 2)
    fields = {"seed": seed % 2, "steps": 100}
    workdir, step = None, 0
    for call in range(4):
        is_last = call == 3
        if workdir is None or is_last or rng.random() < 0.6:
            batch_size = plan.batch_size
            if workdir is not None:
                step = rng.choice(sorted(stored.steps(workdir)))
                fields["restore"] = workdir / "checkpoints" / str(step)
                nodes = rng.choice(list(SIZES))
                batch_size = rng.choice(SIZES[nodes])
            firsts = [step + rng.randrange(7) for _ in range(rng.randrange(3))]
            skips = [(first, first + rng.randint(1, 2)) for first in firsts]
            skips += [each for each in plan.named if rng.random() < 0.3]
            plan, workdir = plan.restored(step, batch_size, skips), tmp_path / str(call)
            fields |= {"batch_size": batch_size, "skip_batches": tuple(skips) or None}
            fields["optimizer"] = rng.choice(["awc_dmsgd", "allreduce"])
            fields["algorithm"] = {"learning_rate": float(batch_size), "momentum": 0.0}
        else:
            nodes = rng.choice([n for n in SIZES if plan.batch_size % n == 0])
        if is_last:  # It takes all whole batches that are left of the epoch.
            step += (len(plan.rows) - plan.used) // plan.batch_size
            fields |= {"steps": step, "keep_every": None}
        else:
            step += rng.choice([2, 4])
        uses = count_uses(workdir, step + rng.randint(1, 2), nodes=nodes, **fields)
        np.testing.assert_array_equal(uses, plan.uses(step), f"call {call}: {nodes=}, {fields}")


def test_sentence_pairs_keep_their_place_and_their_skips_in_each_bucket():
    texts = Texts.of([[5 + i] * (2 + 2 * (i % 2)) for i in range(480)])
    pairs = SentencePairs(texts, texts, shape=(4, 4))
    dataset = mock.Mock(PairsDataset, train=pairs)
    dataset.batches = lambda *args: BucketedNodeBatches(pairs, *args[:4], buckets=2)

    def order(start=0, saved=None, **fields):
        settings = resolve(with_overrides(jaxdec.default_config(), steps=20, **fields))
        parts = jaxdec.data.split("iid", np.zeros(480), settings.nodes, seed=0)
        run = mock.Mock(
            settings=settings, dataset=dataset, parts=parts, batch_shapes=(None, None), budget=None
        )
        run.node_batches = functools.partial(settings.batches, dataset, parts)
        return DataOrder(run, start, saved)

    old = order(nodes=4, batch_size=32, skip_batches=(7, 10))
    new = order(5, old.position(5), nodes=3, batch_size=12)
    old, new = ([x["labels"] for x in each.batches()] for each in (old, new))
    for length in (2, 4):
        expected, found = (
            np.concatenate([x[..., 0].T.ravel() for x in batches if x.shape[-1] == length])
            for batches in (old[5:], new)
        )
        np.testing.assert_array_equal(found, expected[: len(found)])


def _own(kind):
    return {"train": jaxdec.each_node(lambda i: kind(np.arange(i, 60, 2)))}


SOURCES = {
    "own arrays": _own(np.array),
    "own datasets": _own(lambda ids: [{"id": i} for i in ids]),
    "non-IID": {
        "train": {"id": np.arange(60), "labels": np.arange(60) % 2},
        "data": {"partition": "by_class"},
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
def test_nodes_with_their_own_rows_keep_their_place_with_another_batch_size(source, tmp_path):
    count = functools.partial(count_uses, **SOURCES[source])
    count(tmp_path / "a", batch_size=6, steps=6)
    seen = [jaxdec.load_arrays(tmp_path / f"a/checkpoints/{i}").params["uses"] for i in (4, 6)]
    again = dict(restore=tmp_path / "a/checkpoints/2", skip_batches=(4, 6), keep_every=None)
    uses = count(tmp_path / "b", batch_size=18, steps=4, **again)
    np.testing.assert_array_equal(uses[:60], 1 - (seen[1] - seen[0]).round()[:60])


@pytest.mark.slow
def test_an_iterator_with_another_batch_size_drops_the_batches_with_old_rows(tmp_path):
    def count(name, size, **fields):
        batches = iter(np.arange(ROWS).reshape(-1, size))
        return count_uses(tmp_path / name, train=batches, batch_size=size, **fields)

    count("a", 6, steps=2, skip_batches=(5, 6))
    uses = count("b", 10, steps=5, restore=tmp_path / "a", skip_batches=(9, 10))
    assert np.flatnonzero(uses).tolist() == [*range(12), *range(20, 30), *range(40, 60)]
    uses = count("c", 2, steps=6, restore=tmp_path / "b") - uses
    assert np.flatnonzero(uses).tolist() == [70, 71]


@pytest.mark.slow
def test_asynchronous_workers_refuse_a_position_that_they_would_lose(tmp_path):
    workers = dict(engine="async", topology="chain", clock={}, elastic=False, steps=4)
    count_uses(tmp_path / "a", batch_size=6, steps=3, skip_batches=(2, 3))
    count_uses(tmp_path / "b", batch_size=6, steps=3)
    for source, size, found in ("a", 6, "skip_batches"), ("b", 12, "batch_size=6"):
        with pytest.raises(ConfigError, match=f"has {found}.* would lose its position"):
            count_uses(tmp_path / "c", batch_size=size, restore=tmp_path / source, **workers)
    assert not (tmp_path / "c").exists()
