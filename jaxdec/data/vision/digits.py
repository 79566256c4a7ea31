"""Handwritten digits: 1797 images of 8 × 8 pixels, bundled with this package.

Source: Alpaydin & Kaynak, Optical Recognition of Handwritten Digits, UCI Machine Learning
Repository, CC BY 4.0. The images are the test set of the UCI dataset, as distributed by
scikit-learn. They are stored in a fixed random order. The last fifth is stratified by class, and
serves as the test split here.
"""

import pathlib

import numpy as np

from jaxdec.data.dataset import ArrayExamples, Dataset
from jaxdec.data.vision.images import preprocessing

FILE = pathlib.Path(__file__).with_suffix(".npz")
TRAIN = 1437
WHITE = 16  # The largest value of a pixel.


def load(data_dir: pathlib.Path) -> Dataset:
    """Loads a fixed stratified split of 1437 training and 360 test images with values in [0, 1].

    >>> data = load(pathlib.Path())
    >>> len(data.train), len(data.test), data.input_shape, data.classes
    (1437, 360, (8, 8), 10)
    """
    del data_dir  # the file is bundled
    with np.load(FILE) as file:
        inputs, labels = (file["images"] / WHITE).astype(np.float32), file["labels"]
    return Dataset(
        train=ArrayExamples(inputs[:TRAIN], labels[:TRAIN]),
        test=ArrayExamples(inputs[TRAIN:], labels[TRAIN:]),
        input_shape=(8, 8),
        classes=10,
        class_names=tuple("0123456789"),
        preprocessing=preprocessing([0.0], [1.0], WHITE),
    )
