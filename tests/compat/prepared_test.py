"""Datasets that the first version prepared are found, read and trained on."""

import json
import shutil
import tarfile

import numpy as np
import pytest

import jaxdec
from jaxdec.config import serialization
from jaxdec.data.vision import records
from jaxdec.trainer.trainer import train_and_evaluate
from tests import ROOT

SAMPLE = ROOT / "tests" / "workdirs" / "prepared_format_1"
DIGESTS = json.loads((SAMPLE / "digests.json").read_text())  # As in the workdirs of 0.10.0.
SMALL = dict(width=4, mlp=4, heads=1, layers=1, dtype="float32")
MODELS = {"stdlib": dict(name="gpt", **SMALL), "wmt14_en_de": dict(name="transformer", **SMALL)}


@pytest.fixture
def data_dir(tmp_path):
    with tarfile.open(SAMPLE / "datasets.tar.gz") as archive:
        archive.extractall(tmp_path / "data", filter="data")
    return tmp_path / "data"


def digest(name, data_dir):
    return serialization.digests({"data": {"name": name, "data_dir": data_dir}})["data.name"]


@pytest.mark.parametrize("name", DIGESTS)
def test_workdirs_recognize_their_data(name, data_dir):
    assert digest(name, data_dir) == DIGESTS[name]


@pytest.mark.parametrize("name", ["cifar10", "imagenet2012"])
def test_a_dataset_can_move_out_of_the_way_of_tfds(name, data_dir):
    (data_dir / records.OURS).mkdir()
    shutil.move(data_dir / name, data_dir / records.OURS)
    assert digest(name, data_dir) == DIGESTS[name]
    assert len(jaxdec.data.load(name, data_dir).train) == 8


@pytest.mark.parametrize("name", ["cifar10", "fashion_mnist", "imagenet2012"])
def test_images_keep_their_labels(name, data_dir):
    batch = jaxdec.data.load(name, data_dir).train.take(np.arange(8))
    by_brightness = np.argsort(batch["inputs"].mean((1, 2, 3)))
    assert batch["labels"][by_brightness].tolist() == list(range(8))  # Label i has the shade 20 i.


@pytest.mark.slow
@pytest.mark.parametrize("name", DIGESTS)
def test_a_model_trains_on_it(name, data_dir, tmp_path):
    config = jaxdec.default_config()
    config.update(nodes=1, batch_size=64 if name == "wmt14_en_de" else 8, steps=2)
    config.data.update(name=name, data_dir=str(data_dir))
    config.model.update(MODELS.get(name, dict(hidden=(2,))))
    config.data.context = 8 if name == "stdlib" else None
    summary = train_and_evaluate(config, tmp_path / "run")
    assert summary["steps"] == 2
    assert np.isfinite([summary["train/loss"], summary["eval/loss"]]).all()
