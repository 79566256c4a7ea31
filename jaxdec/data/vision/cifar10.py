"""CIFAR-10: 50,000 training and 10,000 test images, 32 × 32 in colour, in ten classes.

The data comes from its archive, or TensorFlow Datasets (TFDS) downloads it.

Source: Krizhevsky, "Learning multiple layers of features from tiny images", 2009.
"""

import functools
import hashlib
import pathlib
import struct
import zlib
from typing import Any

import numpy as np

from jaxdec.data import prepared
from jaxdec.data.dataset import Dataset
from jaxdec.data.vision import cifar10_archive, record_writer, records
from jaxdec.data.vision.images import Augment, ImageExamples, crop_and_flip, decode, preprocessing
from jaxdec.errors import DataError

NEEDS = f"--source={cifar10_archive.NAMES}; or a network and TensorFlow: pip install 'jaxdec[tf]'"
CLASSES = "airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck"
MEAN, DEVIATION = (0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)  # of the training images


def prepare(data_dir: pathlib.Path, source: pathlib.Path | None) -> None:
    """Writes the dataset to `data_dir` from the archive `source`, or else downloads it."""
    if source is None:
        try:
            records.prepare("cifar10", data_dir)
        except DataError as error:
            raise DataError(f"{error}; or pass --source={cifar10_archive.NAMES}") from error
        return
    rows = cifar10_archive.read(source)
    digest = hashlib.sha256(b"".join(x.tobytes() for x in rows.values())).hexdigest()
    if existing := records.usable("cifar10", data_dir):
        record_writer.check_source(existing, source, lambda: digest)
    else:
        _write(data_dir.expanduser() / records.OURS / "cifar10" / "3.0.2", source, rows, digest)


def _write(
    folder: pathlib.Path, source: pathlib.Path, rows: dict[str, np.ndarray], digest: str
) -> None:
    import tensorflow_datasets as tfds

    def read(split: str, index: int) -> dict[str, Any]:
        row = rows[split][index]
        image = _png(row[1:].reshape(3, 32, 32))
        return {"id": f"{split}_{index:05}".encode(), "image": image, "label": int(row[0])}

    features = {
        "id": tfds.features.Text(),
        "image": tfds.features.Image(shape=(32, 32, 3)),
        "label": tfds.features.ClassLabel(num_classes=10),
    }
    orders = {
        split: sorted(range(len(rows[split])), key=functools.partial(record_writer.position, split))
        for split in rows
    }
    record_writer.write(folder, features, orders, read, source, digest, are_small=True)


def _png(planes: np.ndarray) -> bytes:
    """Encodes uint8 [3, height, width] without compression. Pillow takes ten times as long."""

    def chunk(kind: bytes, content: bytes) -> bytes:
        checksum = zlib.crc32(kind + content)
        return struct.pack(">I", len(content)) + kind + content + struct.pack(">I", checksum)

    _, height, width = planes.shape
    lines = np.zeros((height, 1 + 3 * width), np.uint8)  # Each begins with its filter: none.
    for colour, plane in enumerate(planes):
        lines[:, 1 + colour :: 3] = plane
    header = chunk(b"IHDR", struct.pack(">2I5B", width, height, 8, 2, 0, 0, 0))  # 8-bit RGB
    pixels = chunk(b"IDAT", zlib.compress(lines.data, level=0))
    return b"\x89PNG\r\n\x1a\n" + header + pixels + chunk(b"IEND", b"")


def splits(data_dir: pathlib.Path) -> list[prepared.Split] | None:
    """Describes the prepared splits, or returns None if the dataset is not prepared."""
    return records.splits("cifar10", "cifar10", data_dir, "images")


def load(data_dir: pathlib.Path, augment: bool = True) -> Dataset:
    """Loads both splits into memory. Images are standardized when a batch is read.

    Args:
      data_dir: the folder of prepared datasets.
      augment: whether to shift training images by up to 4 pixels and flip them at random.
    """
    return Dataset(
        train=_examples(data_dir, "train", crop_and_flip if augment else None),
        test=_examples(data_dir, "test", None),
        input_shape=(32, 32, 3),
        classes=10,
        class_names=CLASSES,
        preprocessing=preprocessing(MEAN, DEVIATION),
    )


def _examples(data_dir: pathlib.Path, split: str, augment: Augment | None) -> ImageExamples:
    found = list(records.Records("cifar10", "cifar10", data_dir, split))
    images = np.stack([np.asarray(decode(record["image"])) for record in found])
    labels = np.array([record["label"] for record in found])
    return ImageExamples(images, labels, MEAN, DEVIATION, augment)
