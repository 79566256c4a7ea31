"""A TFDS builder for Fashion-MNIST that, unlike TFDS's own, does not need TensorFlow."""

import pathlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import tensorflow_datasets as tfds
from rich.progress import track

from jaxdec.data.vision.fashion_mnist_files import read_idx


class JaxdecFashionMnist(tfds.core.GeneratorBasedBuilder):
    """A TFDS builder that reads the four IDX files from a folder."""

    VERSION = tfds.core.Version("1.0.0")

    def __init__(self, source: pathlib.Path, **kwargs: Any):
        super().__init__(**kwargs)
        self._source = source

    def _info(self) -> tfds.core.DatasetInfo:
        pixels = tfds.features.Tensor(
            shape=(28, 28, 1), dtype=np.uint8, encoding=tfds.features.Encoding.BYTES
        )
        return tfds.core.DatasetInfo(
            builder=self,
            description="Fashion-MNIST, from its idx files.",
            features=tfds.features.FeaturesDict(
                {"image": pixels, "label": tfds.features.ClassLabel(num_classes=10)}
            ),
        )

    def _split_generators(self, dl_manager: Any) -> dict[str, Iterator[tuple[int, Any]]]:
        del dl_manager
        return {"train": self._generate_examples("train"), "test": self._generate_examples("t10k")}

    def _generate_examples(self, prefix: str) -> Iterator[tuple[int, Any]]:
        images = read_idx(self._source / f"{prefix}-images-idx3-ubyte.gz")
        labels = read_idx(self._source / f"{prefix}-labels-idx1-ubyte.gz")
        pairs = zip(images[..., np.newaxis], labels.tolist(), strict=True)
        for index, (image, label) in enumerate(track(pairs, prefix, total=len(labels))):
            yield index, {"image": image, "label": label}
