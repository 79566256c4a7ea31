"""A user's own images, in folders that are named after their classes."""

import json
import os
import shutil
import unicodedata
from unittest import mock

import numpy as np
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from PIL import ExifTags, Image

import jaxdec
from jaxdec import data
from jaxdec.config import factories, serialization
from jaxdec.data import synthetic
from jaxdec.data.vision import folder_datasets, records
from jaxdec.errors import ConfigError
from jaxdec.models import ResNet20
from jaxdec.tools import data as command
from tests.support import runs
from tests.support.photos import write


def prepare(source, name="photos", **options):
    command.prepare(name, source.with_name(f"{source.name} data"), source, **options)
    return source.with_name(f"{source.name} data")


def names(data_dir, split):
    stored = records.Records("photos", "photos", data_dir, split)
    return sorted((x["label"], x["file_name"]) for x in stored.take(range(len(stored))))


def assert_labelled(split):
    batch = split.pixels.take(np.arange(len(split)), np.random.default_rng(0))
    np.testing.assert_allclose(batch["inputs"].mean((1, 2, 3)), 100 * batch["labels"], atol=2)


@pytest.mark.parametrize("name", ["photos", "My fötos-2 [a]", "cats_vs_dogs"])
@pytest.mark.parametrize("splits", [("train", "val"), ("Training_Set", "Test_Set")])
def test_images_of_any_size_mode_and_format_get_their_classes(name, splits, tmp_path):
    for split, count in zip(splits, (5, 2), strict=True):
        write(tmp_path / "source" / split, count)
    found = data.load(name, data_dir := prepare(tmp_path / "source", name), crop=8)
    assert (found.classes, len(found.train), len(found.test)) == (3, 15, 6)
    assert_labelled(found.train)
    assert_labelled(found.test)
    with synthetic.replace_datasets(True):
        random = data.load(name, data_dir, crop=8)
    for each in found, random, data.outline(name, data_dir, crop=8):
        shapes = {x.pixels.take(np.arange(1))["inputs"].shape for x in (each.train, each.test)}
        assert (each.is_cropped, {*shapes, (1, *each.input_shape)}) == (True, {(1, 8, 8, 3)})
    assert data.load(name, data_dir).input_shape == (224, 224, 3)
    assert name in list(command.dataset_table(data_dir).columns[0].cells)


def test_a_fixed_share_of_each_class_is_held_out(tmp_path, capsys):
    flat = prepare(write(tmp_path / "flat", 20))
    assert "a fixed random 10% of each class is held out" in capsys.readouterr().out
    write(tmp_path / "nested" / "train", 20)
    shutil.copytree(tmp_path / "flat" / "bus", tmp_path / "nested" / "test")  # It has no labels.
    held_out = names(flat, "validation")
    assert held_out == names(prepare(tmp_path / "nested"), "validation")
    assert [label for label, _ in held_out] == [0, 0, 1, 1, 2, 2]
    assert len({*held_out, *names(flat, "train")}) == len(names(flat, "train")) + 6 == 60


def test_any_name_of_a_class_or_file_works(tmp_path):
    classes = " a", " a ", "café\n"
    train = write(tmp_path / "source" / "train", classes=classes)
    write(train.with_name("val"), classes=[unicodedata.normalize("NFD", x) for x in classes])
    (train / " a" / "0.jpg").rename(train / " a" / os.fsdecode(b"\xff.jpg"))
    write(train.with_name("__MACOSX"))
    found = data.load("photos", data_dir := prepare(train.parent), crop=4)
    assert (len(found.train), len(found.test)) == (6, 6)
    assert_labelled(found.test)
    note = records.newest("photos", data_dir) / folder_datasets.CLASSES
    assert json.loads(note.read_text())["classes"] == list(classes)


def test_small_images_of_one_size_are_neither_cropped_nor_flipped(tmp_path):
    found = data.load("photos", data_dir := prepare(write(tmp_path / "small", size=(7, 9))))
    assert (found.input_shape, found.train.report) == (
        (9, 7, 3),
        "3 classes, with data.augment=False",
    )
    assert data.load("photos", data_dir, crop=4).test[:1]["inputs"].shape == (1, 4, 4, 3)
    large = data.load("photos", prepare(write(tmp_path / "large", size=(300, 9))))
    assert large.train.report == "3 classes, with data.augment=True and data.crop=224"


@pytest.mark.parametrize("options", [{}, {"max_side": 16}])
def test_a_photograph_is_turned_as_its_camera_noted(options, tmp_path):
    source = write(tmp_path / "source")
    upright = Image.linear_gradient("L").resize((32, 32))  # It is dark at the top.
    (exif := Image.Exif())[ExifTags.Base.Orientation] = 6
    for path in list((source / "bus").iterdir()):
        upright.transpose(Image.Transpose.ROTATE_90).save(path, "JPEG", exif=exif)
    found = data.load("photos", prepare(source, **options), crop=8)
    for split in found.train, found.test:
        (image,) = split.pixels[split.groups == 0]["inputs"]
        assert image[0].max() < 64 < 192 < image[-1].min()


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda x: (write(x) / "car" / "a.jpg").write_text("?"), "car/a.jpg cannot be read"),
        (lambda x: write(x / "images"), "has 1 class folders .* put the images in FOLDER/CLASS/"),
        (lambda x: write(x, classes=("train", "test")), "has 0 class folders"),
        (lambda x: write(x, count=1), "one image per class"),
        (lambda x: write(x / "val"), "has the splits val, but needs one of each"),
        (lambda x: (write(x / "train"), write(x / "val", classes=["Bus"])), r"\('Bus'\); give"),
    ],
)
def test_a_bad_folder_names_its_cause_and_leaves_no_dataset(spoil, message, tmp_path):
    spoil(tmp_path / "source")
    with pytest.raises(data.DataError, match=message):
        prepare(tmp_path / "source")
    assert records.newest("photos", tmp_path / "source data") is None


def test_a_full_disk_leaves_no_dataset(tmp_path):
    import tensorflow_datasets as tfds

    full = RuntimeError("write() failed: No space left on device")
    with (
        mock.patch.object(tfds.core.SequentialWriter, "close_all", side_effect=full),
        pytest.raises(data.DataError, match="more free space"),
    ):
        prepare(write(tmp_path / "source"))
    assert not [x for x in (tmp_path / "source data" / records.OURS).rglob("*") if x.is_file()]


def test_a_renamed_class_is_noticed(tmp_path):
    config = {"data": {"name": "photos", "data_dir": prepare(source := write(tmp_path / "a", 5))}}
    before = serialization.digests(config)
    (source / "bus").rename(source / "van")
    with pytest.raises(data.DataError, match="prepared from other images"):
        prepare(source)
    shutil.rmtree(config["data"]["data_dir"])
    prepare(source)
    assert serialization.digests(config) != before


@pytest.mark.parametrize(
    ("model", "message"),
    [("mlp", "crop=16, but imagenet2012 is evaluated at 224"), ("vgg16", "too small for vgg16")],
)
def test_a_model_that_does_not_fit_the_crops_gets_one_line(model, message):
    config = jaxdec.default_config()
    config.update(data={"name": "imagenet2012", "crop": 16}, model={"name": model})
    with pytest.raises(ConfigError, match=message):
        factories.make_model(config, data.outline("imagenet2012", crop=16), abstract=True)


@pytest.mark.slow
def test_cifar10s_recipe_trains_resumes_and_exports_what_flax_scores_alike(tmp_path):
    data_dir = prepare(write(tmp_path / "source", 20))
    fields = "data.name=photos data.crop=8 nodes=2 batch_size=8 model.width=2 eval_every=2"
    flags = [f"--config.{x}" for x in (*fields.split(), f"data.data_dir={data_dir}")]
    words = "train", "--config=cifar10", f"--workdir={tmp_path / 'run'}", "--config.steps=4", *flags
    assert runs.call(*words).returncode == 0
    uninterrupted = runs.summary(tmp_path / "run")
    (tmp_path / "run" / "summary.json").unlink()
    shutil.rmtree(tmp_path / "run" / "checkpoints" / "4")
    assert "step 2" in runs.call(*words).stdout
    assert runs.call("export", str(tmp_path / "run"), str(tmp_path / "model")).returncode == 0

    graph, shapes = nnx.split(
        nnx.eval_shape(lambda: ResNet20((8, 8, 3), 3, width=2, rngs=nnx.Rngs(0)))
    )
    model = nnx.merge(graph, ocp.StandardCheckpointer().restore(tmp_path / "model", shapes))
    model.eval()
    batch = data.load("photos", data_dir, crop=8).test[:]
    logs = np.asarray(nnx.jit(lambda model, x: nnx.log_softmax(model(x)))(model, batch["inputs"]))
    summary = runs.summary(tmp_path / "run")
    assert summary["eval/loss"] == uninterrupted["eval/loss"]
    assert summary["eval/loss"] == pytest.approx(-logs[np.arange(6), batch["labels"]].mean(), 1e-4)
