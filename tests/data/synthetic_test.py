"""Tests of `data.synthetic`."""

import json
import tracemalloc

import jax
import numpy as np
import pytest

import jaxdec
from configs import small_batches
from jaxdec import data
from jaxdec.config import factories, serialization, task
from jaxdec.data import synthetic
from jaxdec.data.parallel_text.sentence_pairs import END
from jaxdec.data.placeholders import OUTLINES
from jaxdec.errors import ConfigError
from jaxdec.run.build import build
from jaxdec.trainer.trainer import train_and_evaluate


def config_of(name, **fields):
    config = jaxdec.default_config()
    config.data.update({"name": name, "synthetic": True, "data_dir": "/absent", **fields})
    return config


@pytest.mark.slow
@pytest.mark.weekly("wmt14_en_fr")
@pytest.mark.parametrize("name", data.NAMES)
def test_each_dataset_has_small_random_data_of_its_shapes(name, tmp_path):
    (tmp_path / "config.json").write_text('{"vocab_size": 300, "max_position_embeddings": 64}')
    fields = {
        "tokens": {"folder": "absent", "vocabulary": 70_000, "context": 32},
        "imagenet2012": {"crop": 176},
        "conversations": {"files": "absent", "pretrained": tmp_path, "context": 64},
    }.get(name, {})
    tracemalloc.start()
    dataset = synthetic.like(OUTLINES[name], **fields)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 50e6
    assert synthetic.is_synthetic(dataset.train)
    some = np.array([0, len(dataset.train) - 1])
    batch = dataset.train.take(some)
    np.testing.assert_equal(batch, synthetic.like(OUTLINES[name], **fields).train.take(some))
    assert all((x[0] != x[1]).any() for x in jax.tree.leaves(batch["inputs"]))
    assert batch["labels"].max() < dataset.classes
    expected = data.outline(name, **fields).train.take(np.arange(2))
    assert jax.tree.map(jax.typeof, batch) == jax.tree.map(jax.typeof, expected)


def test_rows_of_conversations_fit_the_model(tmp_path):
    (tmp_path / "config.json").write_text('{"vocab_size": 300, "max_position_embeddings": 64}')
    dataset = synthetic.like(OUTLINES["conversations"], pretrained=tmp_path)
    assert (dataset.input_shape, dataset.classes) == ((64,), 300)


def test_references_are_the_text_of_the_targets():
    dataset = synthetic.like(OUTLINES["trans_de_en"])
    targets = [dataset.test.targets[i] for i in range(len(dataset.test))]
    assert all(np.flatnonzero(x == END).tolist() == [len(x) - 1] for x in targets)
    assert list(map(dataset.text, targets)) == dataset.references["test"]


@pytest.mark.parametrize("name", ["cifar10", "tokens"])
@pytest.mark.parametrize("partition", ["by_class", "by_file"])
def test_it_can_be_partitioned_and_held_out(name, partition):
    fields = {"folder": "absent", "vocabulary": 9} if name == "tokens" else {}
    config = config_of(name, partition=partition, validation_split=0.5, **fields)
    dataset = factories.make_dataset(config)
    parts = factories.make_partition(config, dataset)
    assert sum(map(len, parts)) == len(dataset.test) == data.OUTLINES[name].train // 2
    assert not serialization.files(config.to_dict())


@pytest.mark.slow
def test_a_workdir_keeps_its_kind_of_data(tmp_path, capsys):
    config = config_of("digits")
    config.update(nodes=2, steps=1, lift="simulate")
    train_and_evaluate(config, tmp_path)
    assert capsys.readouterr().out.count("mean nothing") == 1
    config.data.synthetic = False
    with pytest.raises(ConfigError, match=r"data\.synthetic: True vs\. False"):
        train_and_evaluate(config, tmp_path)
    saved = json.loads((tmp_path / "config.json").read_text())
    del saved["data"]["synthetic"]
    assert serialization.read(saved)["data"]["synthetic"] is False


@pytest.mark.slow
def test_a_task_gets_it_in_place_of_a_built_in_dataset():
    config = small_batches.get_config()
    task.record_file(config, small_batches.__file__)
    config.data.synthetic = True
    with jax.numpy_rank_promotion("allow"):
        assert synthetic.is_synthetic(build(config).data.dataset.train)
    assert not synthetic.is_synthetic(data.load("digits").train)


def test_a_task_with_its_own_data_is_refused():
    config = config_of("digits")
    config.task.file = task.OBJECTS
    own = jaxdec.Task({"w": np.ones(2)}, lambda model, batch: 0.0, {"x": np.ones((128, 2))})
    with pytest.raises(ConfigError, match="data of its own; set it to False"):
        build(config, own)


def test_held_out_images_have_the_size_of_test_images():
    found = factories.make_dataset(config_of("imagenet2012", crop=32, validation_split=0.1))
    assert [x[:1]["inputs"].shape[1] for x in (found.train, found.test)] == [32, 224]
