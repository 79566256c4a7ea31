"""A small list of examples is stacked once, and gives the batches that reading each item gives."""

import numpy as np
import pytest

from jaxdec.data import NodeBatches, indexed
from jaxdec.errors import ConfigError

ITEMS = [{"x": np.full(3, i / 2), "y": i, "name": "text"} for i in range(12)]


def _batches(items):
    return NodeBatches(indexed.examples(items, "train"), np.arange(12).reshape(2, 6), 2, 0, 5)


@pytest.mark.parametrize("limit", ["STACKED_EXAMPLES", "STACKED_BYTES"])
def test_it_has_the_batches_of_a_list_that_is_too_large(limit, monkeypatch):
    stacked = _batches(ITEMS)
    assert stacked.is_table
    monkeypatch.setattr(indexed, limit, 11)
    read = _batches(ITEMS)
    assert not read.is_table
    for step in range(5):
        np.testing.assert_equal(stacked[step], read[step], strict=True)


def test_examples_of_several_shapes_are_refused_only_in_one_batch():
    ragged = indexed.examples([np.zeros(2), np.zeros(2), np.zeros(3)], "train")
    assert ragged.take(np.array([0, 1])).shape == (2, 2)
    with pytest.raises(ConfigError, match="examples of different shapes"):
        ragged.take(np.array([0, 2]))
