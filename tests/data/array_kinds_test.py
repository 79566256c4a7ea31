"""Tables and arrays of other libraries and byte orders give the same batches as plain ones."""

import jax
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import jaxdec
from jaxdec.data import indexed
from jaxdec.data.normalize import Normalizer
from jaxdec.data.sources import UserData

X, Y, NAMES = np.arange(24.0).reshape(4, 2, 3), np.array([5, 6, 7, 300]), ["b", "a", "b", "a"]
ARROW = pa.table({"x": X.tolist(), "y": Y, "label": NAMES, "tags": [[], ["a"], [], ["a", "b"]]})
STRUCTURED = np.array(
    list(zip(NAMES, X, Y, strict=True)), [("label", "U1"), ("x", ">f4", (2, 3)), ("y", ">i2")]
)
TABLES = {
    "big-endian": {"x": X.astype(">f8"), "y": Y.astype(">u2"), "label": NAMES},
    "long double": {"x": X.astype(np.longdouble), "y": Y, "label": NAMES},
    "pandas": pd.DataFrame({"x": list(X.astype(">f4")), "y": Y.astype(">i4"), "label": NAMES}),
    "arrow": pa.concat_tables([ARROW[:1], ARROW[1:]]),
    "record batch": ARROW.to_batches()[0],
    "tensors": ARROW.set_column(0, "x", pa.FixedShapeTensorArray.from_numpy_ndarray(X)),
    "structured": STRUCTURED,
    "recarray": STRUCTURED.view(np.recarray),
}


def assert_rows(batch, rows):
    batch = jax.jit(lambda x: x)(batch)
    assert set(batch) == {"x", "y"}
    assert (batch["x"].tolist(), batch["y"].tolist()) == (X[rows].tolist(), Y[rows].tolist())


@pytest.mark.parametrize("name", TABLES)
def test_a_table_gives_its_columns_and_classes(name):
    source = indexed.examples(TABLES[name], "train")
    assert_rows(source.take(np.array([3, 0])), [3, 0])
    assert source.classes.tolist() == [1, 0, 1, 0]
    split = jaxdec.split_by(TABLES[name], "label")
    assert_rows(Normalizer().batch(split.over(2, split.values)(0), "train"), [1, 3])
    data = UserData(TABLES[name], None, batch_size=2)
    data.add_test({"own": TABLES[name]}, source.take(np.arange(2)))
    assert_rows(data.test_sets["own"].take(np.arange(4)), slice(None))


def test_structured_rows_and_a_stream_of_arrow_batches():
    assert_rows(indexed.examples(list(STRUCTURED), "train").take(np.array([3, 0])), [3, 0])
    batches = UserData(ARROW, ARROW.to_reader(max_chunksize=2), batch_size=2).test
    assert_rows(batches[1], [2, 3])


@pytest.mark.parametrize("column", [pa.array([1, None]), np.ma.masked_equal([1, -999], -999)])
def test_a_missing_number_is_nan(column):
    np.testing.assert_array_equal(Normalizer().batch({"x": column}, "train")["x"], [1, np.nan])
