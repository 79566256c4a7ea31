"""Datasets that TFDS has stored as TFRecords, compared with its own ArrayRecords."""

import json
import shlex
import shutil
import sys
import tarfile

import numpy as np
import pytest

from jaxdec import data
from jaxdec.data.vision import records
from jaxdec.tools import data as command
from tests import ROOT


@pytest.fixture
def stored(tmp_path):
    """The data directory with TFRecords. The one with ArrayRecords lies beside it."""
    with tarfile.open(ROOT / "tests" / "workdirs" / "tfds" / "shades.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path / "tfrecord"


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def follow_advice(name, data_dir):
    with pytest.raises(data.DataError) as error:
        data.load(name, data_dir)
    return command.main(shlex.split(str(error.value).rpartition("jaxdec data ")[2]))


def batches(name, data_dir):
    found = data.load(name, data_dir, crop=4)
    train = found.batches([np.arange(12)], batch_size=6, seed=0, steps=4)
    return *data.prefetched(train), found.test[:]


def test_the_advised_copy_gives_the_batches_of_array_records(stored):
    before = contents(stored / "shades")
    assert follow_advice("shades", stored) == 0
    expected = batches("shades", stored.with_name("array_record"))
    np.testing.assert_equal(batches("shades", stored), expected)
    assert contents(stored / "shades") == before
    assert "tensorflow" not in sys.modules


def test_imagenet_needs_no_raw_files(stored):
    for path in sorted(stored.rglob("shades*"), reverse=True):
        path.rename(path.with_name(path.name.replace("shades", "imagenet2012")))
    (info,) = stored.rglob(records.INFO)
    fields = json.loads(info.read_text()) | {"name": "imagenet2012"}
    del fields["fileFormat"]  # As old versions of TFDS wrote it.
    info.write_text(json.dumps(fields))
    assert follow_advice("imagenet2012", stored) == 0
    expected = batches("shades", stored.with_name("array_record"))
    np.testing.assert_equal(batches("imagenet2012", stored)[:-1], expected[:-1])


def test_a_copy_may_go_elsewhere_and_is_restored_by_the_advice(stored, tmp_path):
    command.prepare("mine", tmp_path / "own", stored / "shades" / "1.2.0")
    expected, folder = batches("mine", tmp_path / "own"), records.newest("mine", tmp_path / "own")
    next(folder.glob("*train*-00001-*")).write_bytes(b"")
    with pytest.raises(data.DataError, match="record 6 of the train split") as error:
        data.load("mine", tmp_path / "own")
    shutil.rmtree(folder)
    assert command.main(shlex.split(str(error.value).rpartition("jaxdec data ")[2])) == 0
    np.testing.assert_equal(batches("mine", tmp_path / "own"), expected)


@pytest.mark.parametrize(
    ("spoil", "record"),
    [
        (lambda x: x[:-10] + bytes([x[-10] ^ 1]) + x[-9:], 5),
        (lambda x: x[:-2], 5),
        (lambda x: b"\xff" * 8 + x[8:], 0),
        (lambda x: b"", 0),
    ],
)
def test_a_damaged_record_is_named_and_leaves_no_dataset(spoil, record, stored, capsys):
    (path,) = stored.rglob("*train*-00001-*")
    path.write_bytes(spoil(path.read_bytes()))
    assert follow_advice("shades", stored) == 2
    assert f"record {record} of {path} is damaged" in capsys.readouterr().err
    assert not contents(stored / records.OURS)
