"""CIFAR-10: 50,000 training and 10,000 test images, 32 × 32 in colour, in ten classes.

TensorFlow Datasets (TFDS) downloads and prepares the data.

Source: Krizhevsky, "Learning multiple layers of features from tiny images", 2009.
"""

import pathlib

import numpy as np

from jaxdec.data import prepared
from jaxdec.data.dataset import Dataset
from jaxdec.data.vision import records
from jaxdec.data.vision.images import Augment, ImageExamples, crop_and_flip, decode
from jaxdec.errors import DataError

NEEDS = "a network and TensorFlow: pip install 'jaxdec[tf]'; training needs neither"
MEAN, DEVIATION = (0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)  # of the training images


def prepare(data_dir: pathlib.Path, source: pathlib.Path | None) -> None:
    """Downloads the dataset with TFDS and writes it to `data_dir`. `source` must be None."""
    if source is not None:
        raise DataError(
            "cifar10 is downloaded by TFDS and cannot be read from a folder; remove --source"
        )
    records.prepare("cifar10", data_dir)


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
    )


def _examples(data_dir: pathlib.Path, split: str, augment: Augment | None) -> ImageExamples:
    source = records.Records("cifar10", "cifar10", data_dir, split)
    found = source.take(range(len(source)))
    images = np.stack([np.asarray(decode(record["image"])) for record in found])
    labels = np.array([record["label"] for record in found])
    return ImageExamples(images, labels, MEAN, DEVIATION, augment)
