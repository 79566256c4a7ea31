"""Labelled images that stay on disk, and are decoded when a batch is read.

Source: the crops are those of Szegedy et al., arXiv 1409.4842.
"""

import copy
import dataclasses
import functools
import os
from typing import Any, ClassVar

import numpy as np

from jaxdec.data.dataset import Batch, IndexableSplit
from jaxdec.data.vision import images, records
from jaxdec.errors import DataError

MODES = {1: "L", 2: "LA", 3: "RGB", 4: "RGBA"}  # Pillow's, by the number of channels
SIZE = 224  # The usual side of a crop.


@dataclasses.dataclass(frozen=True)
class Whole:
    """Decodes images that all have one shape. Augmentation shifts and flips them."""

    shape: tuple[int, ...]

    mean: ClassVar = (0.5,)
    deviation: ClassVar = (0.25,)

    @property
    def preprocessing(self) -> dict[str, Any]:
        """See `Dataset.preprocessing`."""
        return images.preprocessing(self.mean, self.deviation)

    def __call__(self, encoded: bytes, rng: np.random.Generator | None) -> np.ndarray:
        image = images.decode(encoded, MODES[self.shape[-1]])
        if (image.height, image.width) != self.shape[:2]:
            raise ValueError(f"it is {image.height} × {image.width}, instead of {self.shape}")
        pixels = np.asarray(image).reshape(self.shape)
        return pixels if rng is None else images.crop_and_flip(pixels[np.newaxis], rng)[0]


@dataclasses.dataclass(frozen=True)
class Crop:
    """Decodes images of any size to colour squares.

    Augmentation takes a random crop of 8% to 100% of the area, and flips it at random.

    Attributes:
      size: The side of the squares, in pixels.
      centre: Without augmentation, the side of the central crop relative to the shorter side.
      max_side: The value with which the dataset was prepared. If it is set, random crops use a
        faster resizer, which rounds differently.
    """

    size: int = SIZE
    centre: float = 224 / 256
    max_side: int | None = None

    mean: ClassVar = (0.485, 0.456, 0.406)  # of ImageNet
    deviation: ClassVar = (0.229, 0.224, 0.225)

    def __post_init__(self) -> None:
        if self.size < 1:
            raise DataError(f"data.crop={self.size} must be at least 1")

    @property
    def shape(self) -> tuple[int, ...]:
        return self.size, self.size, 3

    @property
    def preprocessing(self) -> dict[str, Any]:
        """See `Dataset.preprocessing`."""
        return images.preprocessing(self.mean, self.deviation) | {"central_crop": self.centre}

    @property
    def report(self) -> str:
        """A line for the start of a run, or an empty string."""
        if self.max_side is None:
            return ""
        stored = f"training images were prepared with --max_side={self.max_side}"
        if images.has_fast_resizer():
            return stored
        return f"{stored}, but are resized by Pillow, which is slower; pip install cykooz.resizer"

    def __call__(self, encoded: bytes, rng: np.random.Generator | None) -> np.ndarray:
        if rng is not None:
            return images.random_crop(encoded, self.size, rng, self.max_side is not None)
        image = images.decode(encoded)
        box = images.central_box(image.height, image.width, self.centre)
        return images.crop_and_resize(image, box, self.size)


class StoredImages(IndexableSplit):
    """A split whose images are decoded and standardized on demand. See `prefetch`.

    Non-IID partitioning splits the examples by their labels.

    Args:
      source: The encoded images.
      decoder: Turns one of them into uint8 pixels.
      augment: Whether training images are augmented.
      keys: The features that hold the image and the label.
      labels: All labels as int32, if they are known without a pass over the records.
      test_decoder: The decoder of the test images, if it is another.
    """

    is_on_demand = is_thread_safe = decodes = True
    report = ""

    def __init__(
        self,
        source: records.Records,
        decoder: Whole | Crop,
        augment: bool = False,
        *,
        keys: tuple[str, str] = ("image", "label"),
        labels: np.ndarray | None = None,
        test_decoder: Crop | None = None,
    ):
        self._source = source
        self.decoder, self._test_decoder = decoder, test_decoder or decoder
        self._augment = augment
        self._image, self._label = keys
        self._labels = labels
        self._standardizes = True

    def __len__(self) -> int:
        return len(self._source if self._labels is None else self._labels)

    @functools.cached_property
    def groups(self) -> np.ndarray:
        known = self._source.column(self._label) if self._labels is None else self._labels
        return np.asarray(known, np.int32)

    @property
    def pixels(self) -> "StoredImages":
        """The same examples as uint8."""
        same = copy.copy(self)
        same._standardizes = False
        return same

    @property
    def as_test(self) -> "StoredImages":
        """The same examples at the size of test images."""
        same = copy.copy(self)
        same.decoder = self._test_decoder
        return same

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        return self.read(indices, rng)

    def read(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        rngs: list[np.random.Generator | None] = [None] * len(indices)
        if self._augment and rng is not None:
            # The number of a crop's draws depends on the image, so each gets its own generator.
            rngs = list(map(np.random.default_rng, rng.bit_generator.random_raw(len(indices))))
        found = self._source.take(indices)
        inputs = np.empty((len(indices), *self.decoder.shape), np.uint8)
        for row, record in enumerate(found):
            with images.name_image_in_errors(self._name(indices[row], record)):
                inputs[row] = self.decoder(record.get(self._image, b""), rngs[row])
        if self._standardizes:
            inputs = images.standardize(inputs, self.decoder.mean, self.decoder.deviation)
        return {"inputs": inputs, "labels": np.array([x[self._label] for x in found], np.int32)}

    def _name(self, index: int, record: dict[str, Any]) -> str:
        return os.fsdecode(record.get("file_name", b"")) or f"{index} of {self._source.place}"

    def skip(self, indices: np.ndarray, rng: np.random.Generator) -> None:
        """Draws from `rng` what reading these images with augmentation would."""
        rng.bit_generator.random_raw(len(indices))

    def checked(self, batch: Batch) -> Batch:
        return batch
