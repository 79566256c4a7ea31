"""Fashion-MNIST: 60,000 training and 10,000 test images of clothes in ten classes, 28 × 28 grey.

Source: Xiao, Rasul & Vollgraf, arXiv 1708.07747.
"""

import gzip
import hashlib
import pathlib
import urllib.request
import zlib

import numpy as np
from rich.progress import track

from jaxdec.data import prepared, records
from jaxdec.data.dataset import Dataset
from jaxdec.data.images import ImageExamples
from jaxdec.errors import DataError

NEEDS = "apt-get install dataset-fashion-mnist, or --source=FOLDER with its files, or a network"
TFDS_NAME = "jaxdec_fashion_mnist"
DEBIAN = pathlib.Path("/usr/share/datasets/fashion-mnist")
URL = "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com"
MEAN, DEVIATION = (0.2860,), (0.3530,)  # of the training images in [0, 1]

# Hashes of the decompressed files, since distributions recompress them. They also catch MNIST's
# files, which have the same names.
SHA256 = {
    "train-images-idx3-ubyte": "c59f468a2f672dc815687fe0f83887768d799fd8a3f3276145d20f83aa44d888",
    "train-labels-idx1-ubyte": "bad3541b69d912435c50bb6ba87bec294ff4f6a2e1246121d8633921760443d9",
    "t10k-images-idx3-ubyte": "5b4141f0afbad91edebe8549f8fcffe087ea10ca49f1dbef5c9a5cd8815ce37b",
    "t10k-labels-idx1-ubyte": "0402a96d92fd2663957122ceb108a494c5af83dab82d92729df917d7dec38c34",
}


def read_idx(path: pathlib.Path) -> np.ndarray:
    """Reads a uint8 array from the gzipped IDX file `path`.

    If that file is missing, the same path without the suffix .gz is tried.

    Raises:
      DataError: the file is missing, truncated, corrupt, or not from Fashion-MNIST.
    """
    path = path.expanduser()
    unpacked = path.with_suffix("")
    try:
        content = (unpacked if unpacked.is_file() and not path.is_file() else path).read_bytes()
        if content.startswith(b"\x1f\x8b"):
            content = gzip.decompress(content)
    except FileNotFoundError as error:
        raise DataError(f"{path} does not exist; the dataset needs {NEEDS}") from error
    except (EOFError, OSError, zlib.error) as error:
        raise DataError(f"{path} is truncated or corrupt ({error}); fetch it again") from (error)
    if hashlib.sha256(content).hexdigest() != SHA256[path.stem]:
        raise DataError(
            f"{path} does not match Fashion-MNIST's checksum; fetch it again from {URL}"
        )
    axes = content[3]
    shape = np.frombuffer(content, ">u4", count=axes, offset=4)
    return np.frombuffer(content, np.uint8, offset=4 + 4 * axes).reshape(shape)


def download(folder: pathlib.Path) -> None:
    """Downloads the four IDX files and verifies their checksums.

    Raises:
      DataError: a download fails or has the wrong checksum.
    """
    for name in track(SHA256, "download"):
        try:
            with urllib.request.urlopen(f"{URL}/{name}.gz", timeout=30) as response:
                (folder / f"{name}.gz").write_bytes(response.read())
        except OSError as error:
            raise DataError(
                f"fashion_mnist: {URL}/{name}.gz did not download ({error}); the dataset needs "
                f"{NEEDS}"
            ) from error
        read_idx(folder / f"{name}.gz")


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
                download(folder)
        source = downloads
    for name in SHA256:
        read_idx(source / f"{name}.gz")
    import tensorflow_datasets as tfds

    from jaxdec.data.fashion_mnist_builder import JaxdecFashionMnist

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
    )


def _examples(data_dir: pathlib.Path, split: str) -> ImageExamples:
    source = records.Records("fashion_mnist", TFDS_NAME, data_dir, split)
    found = source.take(range(len(source)))
    pixels = b"".join(record["image"] for record in found)
    images = np.frombuffer(pixels, np.uint8).reshape(-1, 28, 28, 1)
    labels = np.array([record["label"] for record in found])
    return ImageExamples(images, labels, MEAN, DEVIATION)
