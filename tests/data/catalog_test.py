"""Image datasets that TFDS has prepared, as `data.name`."""

import io
import json
from unittest import mock

import numpy as np
import pytest
import tensorflow_datasets as tfds
from PIL import Image

import jaxdec
from jaxdec import data
from jaxdec.data import prefetch, synthetic
from jaxdec.data.vision import catalog, records
from jaxdec.tools import data as command
from tests.support import runs

SHAPE = (6, 5, 3)
CLASSES = 12


def pixels(shape=SHAPE, dtype=np.uint8):
    return np.random.default_rng(0).integers(np.iinfo(dtype).max, size=(24, *shape), dtype=dtype)


def write(folder, images=None, shape=SHAPE, splits=("train", "test"), unlabelled=(), **others):
    """Writes a dataset whose example i has the label i mod 12, and returns its info file."""
    images = pixels() if images is None else images
    (folder := folder / "1.0.0").mkdir(parents=True)
    features = {
        "photo": tfds.features.Image(shape=shape, dtype=images.dtype.type),
        "kind": tfds.features.ClassLabel(num_classes=CLASSES),
        "tags": tfds.features.Sequence(np.int64),
    }
    info = tfds.core.DatasetInfo(
        builder=tfds.core.DatasetIdentity("pets", tfds.core.Version(folder.name), folder, ""),
        features=tfds.features.FeaturesDict(features | others),
        supervised_keys=("photo", "kind") if "coarse" in others else None,
    )

    def examples(split):
        for i, image in enumerate(images):
            Image.fromarray(image.squeeze()).save(png := io.BytesIO(), "PNG")
            label = -1 if split in unlabelled else i % CLASSES
            yield {"photo": png.getvalue(), "kind": label, "tags": []} | dict.fromkeys(others, 0)

    writer = tfds.core.SequentialWriter(info, 10, file_format="array_record")
    writer.initialize_splits(list(splits))
    writer.add_examples({split: examples(split) for split in splits})
    writer.close_all()
    return folder / "dataset_info.json"


@pytest.mark.parametrize("memory", [0, catalog.MEMORY_BYTES])
@pytest.mark.parametrize(("channels", "dtype"), [(3, "u1"), (1, "u1"), (4, "u1"), (1, "u2")])
def test_a_dataset_brings_its_pixels_and_classes(channels, dtype, memory, tmp_path, monkeypatch):
    monkeypatch.setattr(catalog, "MEMORY_BYTES", memory)
    images = pixels(shape := (6, 5, channels), np.dtype(dtype))
    write(
        tmp_path / "pets" / "small",
        images,
        shape,
        splits=("train", "test", "validation"),
        unlabelled=("test",),
        coarse=tfds.features.ClassLabel(num_classes=2),
    )
    found = data.load("pets/small", tmp_path)
    assert (found.input_shape, found.classes) == (shape, CLASSES)
    levels = images >> 8 * (images.itemsize - 1)
    for split in found.train, found.test:
        batch = split.take(np.arange(24), np.random.default_rng(0))
        np.testing.assert_allclose(batch["inputs"], (levels / 255 - 0.5) / 0.25, atol=1e-5)
        np.testing.assert_array_equal([batch["labels"], split.groups], [np.arange(24) % 12] * 2)


@pytest.mark.parametrize("memory", [0, catalog.MEMORY_BYTES])
def test_augmentation_depends_only_on_the_seed_and_step(memory, tmp_path, monkeypatch):
    monkeypatch.setattr(catalog, "MEMORY_BYTES", memory)
    monkeypatch.setattr(prefetch, "_PIECE_EXAMPLES", 3)
    write(tmp_path / "pets")
    plain, augmented = (
        data.NodeBatches(data.load("pets", tmp_path, augment=x).train, [np.arange(24)], 8, 0, 3)
        for x in (False, True)
    )
    np.testing.assert_equal(list(data.prefetched(augmented)), [augmented[t] for t in range(3)])
    assert not np.array_equal(augmented[0]["inputs"], plain[0]["inputs"])


def test_placeholders_have_its_shapes(tmp_path):
    write(tmp_path / "pets")
    with synthetic.replace_datasets(True):
        random = data.load("pets", tmp_path)
    assert synthetic.is_synthetic(random.train)
    for found in random, data.outline("pets", tmp_path):
        assert (found.input_shape, found.classes, len(found.train)) == (SHAPE, CLASSES, 24)


def as_tfrecords(path, **fields):
    path.write_text(json.dumps(json.loads(path.read_text()) | {"fileFormat": "tfrecord"} | fields))


def test_a_dataset_is_prepared_if_one_of_its_formats_is_array_record(tmp_path):
    as_tfrecords(path := write(tmp_path / "pets"))
    assert catalog.ImageDatasetSpec("pets").splits(tmp_path) is None
    as_tfrecords(path, alternativeFileFormats=["array_record"])
    assert catalog.ImageDatasetSpec("pets").splits(tmp_path)
    assert len(data.load("pets", tmp_path).train)


@pytest.mark.parametrize(
    ("prepare", "message"),
    [
        (lambda x: None, "is unknown, and not prepared in .*run: jaxdec data prepare pets"),
        (lambda x: write(x / "small"), "has configs; use pets/small"),
        (lambda x: as_tfrecords(write(x)), "format tfrecord.*jaxdec data prepare pets"),
        (lambda x: write(x, shape=(5, 6, 3)), r"image 0 of the train split of pets .* 6 × 5"),
        (lambda x: write(x, splits=["train"]), "test or validation with labels, but has train;"),
        (lambda x: write(x, unlabelled=["test"]), "test or validation with labels"),
        (
            lambda x: write(x, age=tfds.features.ClassLabel(num_classes=2)),
            "2 features of the type ClassLabel",
        ),
    ],
)
def test_other_datasets_get_one_line(prepare, message, tmp_path):
    prepare(tmp_path / "pets")
    with pytest.raises(data.DataError, match=message) as error:
        data.load("pets", tmp_path)
    assert "\n" not in str(error.value)


def test_the_command_leaves_a_name_of_the_catalog_to_tfds(tmp_path):
    with mock.patch.object(records, "prepare", lambda name, folder, _: write(folder / name)):
        assert command.prepare("cifar100", tmp_path, None).row_count == 2


@pytest.mark.slow
def test_a_recipe_trains_resumes_and_loads_and_notices_other_data(tmp_path):
    info = write(tmp_path / "pets")
    fields = f"data.name=pets data.data_dir={tmp_path} data.partition=by_class nodes=2 batch_size=4"
    flags = [f"--config.{x}" for x in (*fields.split(), "model.hidden=(2,)", "steps=2")]
    words = "train", "--config=quickstart", f"--workdir={tmp_path / 'run'}", *flags
    done = runs.call(*words)
    assert done.returncode == 0, done.stderr
    assert "data: 12 classes, with data.augment=False" in done.stdout
    assert jaxdec.load(tmp_path / "run").model(np.zeros((1, *SHAPE), "f")).shape == (1, CLASSES)
    assert runs.call(*words).returncode == 0
    info.write_text(info.read_text() + "\n")
    assert "data.name" in runs.call(*words).stderr


def test_a_download_is_prepared_once_and_hidden_from_tfds(tmp_path):
    def download(builder, download_dir, download_config):
        assert download_dir == tmp_path / "downloads"  # TFDS's own downloads are reused.
        write(builder.data_path.parent)

    with (
        mock.patch("importlib.util.find_spec"),  # TensorFlow is not installed.
        mock.patch.object(tfds.core.DatasetBuilder, "download_and_prepare", download),
    ):
        for _ in range(2):
            records.prepare("cifar100", tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [records.OURS]
    assert catalog.contents("cifar100", tmp_path).classes == CLASSES
