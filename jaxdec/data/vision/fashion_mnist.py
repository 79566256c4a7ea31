"""Fashion-MNIST: 60,000 training and 10,000 test images of clothes in ten classes, 28 × 28 grey.

Source: Xiao, Rasul & Vollgraf, arXiv 1708.07747.
"""

import pathlib

import numpy as np

from jaxdec.data import prepared
from jaxdec.data.dataset import Dataset
from jaxdec.data.vision import fashion_mnist_files, records
from jaxdec.data.vision.images import ImageExamples, preprocessing

NEEDS = fashion_mnist_files.NEEDS
TFDS_NAME = "jaxdec_fashion_mnist"
DEBIAN = pathlib.Path("/usr/share/datasets/fashion-mnist")
CLASSES = (
    *("T-shirt/top", "Trouser", "Pullover", "Dress", "Coat"),
    *("Sandal", "Shirt", "Sneaker", "Bag", "Ankle boot"),
)
MEAN, DEVIATION = (0.2860,), (0.3530,)  # of the training images in [0, 1]


def prepare(data_dir: pathlib.Path, source: pathlib.Path | None) -> None:
    """Writes the dataset to `data_dir`.

    The IDX files are read from the folder `source`. If that is None, they come from Debian's
    Fashion-MNIST package if it is installed, and are downloaded otherwise.
    """
    data_dir = data_dir.expanduser()
    if source is None and DEBIAN.is_dir():
        source = DEBIAN
    if source is None:
        downloads = data_dir / "downloads" / "fashion_mnist"
        if not downloads.is_dir():
            with prepared.atomic_folder(downloads) as folder:
                fashion_mnist_files.download(folder)
        source = downloads
    for name in fashion_mnist_files.SHA256:
        fashion_mnist_files.read_idx(source / f"{name}.gz")
    import tensorflow_datasets as tfds

    from jaxdec.data.vision.fashion_mnist_builder import JaxdecFashionMnist

    tfds.disable_progress_bar()
    JaxdecFashionMnist(
        source=source, data_dir=data_dir, file_format="array_record"
    ).download_and_prepare()


def splits(data_dir: pathlib.Path) -> list[prepared.Split] | None:
    """Describes the prepared splits, or returns None if the dataset is not prepared."""
    return records.splits("fashion_mnist", TFDS_NAME, data_dir, "images")


def load(data_dir: pathlib.Path) -> Dataset:
    """Loads both splits into memory. Images are standardized, but not augmented."""
    return Dataset(
        train=_examples(data_dir, "train"),
        test=_examples(data_dir, "test"),
        input_shape=(28, 28, 1),
        classes=10,
        class_names=CLASSES,
        preprocessing=preprocessing(MEAN, DEVIATION),
    )


def _examples(data_dir: pathlib.Path, split: str) -> ImageExamples:
    found = list(records.Records("fashion_mnist", TFDS_NAME, data_dir, split))
    pixels = b"".join(record["image"] for record in found)
    images = np.frombuffer(pixels, np.uint8).reshape(-1, 28, 28, 1)
    labels = np.array([record["label"] for record in found])
    return ImageExamples(images, labels, MEAN, DEVIATION)
