"""ImageNet 2012: 1.28 million training and 50,000 validation photographs, in 1000 classes.

TFDS prepares the dataset. Images are decoded on demand, to 224 × 224 by default.
Source: Russakovsky et al., arXiv 1409.0575; crops as in Szegedy et al., arXiv 1409.4842.
"""

import pathlib
import shutil

import numpy as np
from rich.progress import track

from jaxdec.data import prepared
from jaxdec.data.dataset import Batch, Dataset
from jaxdec.data.vision import images, records
from jaxdec.errors import DataError

NEEDS = (
    "TensorFlow: pip install 'jaxdec[tf]'; --source=FOLDER containing ILSVRC2012_img_train.tar and "
    "ILSVRC2012_img_val.tar; training needs no TensorFlow"
)
NAME = "imagenet2012"
SPLITS = {"train": "train", "test": "validation"}  # the real test labels are not public
LABELS = "jaxdec_imagenet2012"  # labels are stored separately, since partitioning needs them all
SIZE = 224
CENTRE = 224 / 256  # the side of the evaluation crop, relative to the image's shorter side
MEAN, DEVIATION = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)


class Photographs:
    """ImageNet images that are read from disk on demand, as uint8. See `prefetch`.

    Non-IID partitioning splits the examples by their labels.

    Training uses a random crop of 8% to 100% of the area and a random horizontal flip. Evaluation
    uses a square centre crop whose side is 224/256 of the image's shorter side.

    Args:
      source: the encoded images.
      labels: int32 [examples].
      augment: whether to use random crops and flips in training.
      size: the side length of the returned images, in pixels.
    """

    is_on_demand = is_thread_safe = decodes = True

    def __init__(
        self, source: records.Records, labels: np.ndarray, augment: bool, size: int = SIZE
    ):
        self._source = source
        self._augment = augment
        self._size = size
        self.groups = labels

    def __len__(self) -> int:
        return len(self.groups)

    def take(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        return self.read(indices, rng)

    def read(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        rngs: list[np.random.Generator | None] = [None] * len(indices)
        if self._augment and rng is not None:
            # The number of a crop's draws depends on the image, so each gets its own generator.
            rngs = list(map(np.random.default_rng, rng.bit_generator.random_raw(len(indices))))
        found = zip(self._source.take(indices), rngs, strict=True)
        pixels = [_cropped(record["image"], self._size, each) for record, each in found]
        return {"inputs": np.stack(pixels), "labels": self.groups[indices]}

    def skip(self, indices: np.ndarray, rng: np.random.Generator) -> None:
        """Draws from `rng` what reading these images with augmentation would."""
        rng.bit_generator.random_raw(len(indices))

    def checked(self, batch: Batch) -> Batch:
        return batch


class ImageNetExamples(Photographs):
    """Like `Photographs`, but standardized to float32."""

    @property
    def pixels(self) -> Photographs:
        """The same examples as uint8."""
        return Photographs(self._source, self.groups, self._augment, self._size)

    @property
    def is_on_demand(self) -> bool:  # type: ignore[override]
        return type(self).take is Photographs.take  # Pieces would bypass a subclass's `take`.

    def read(self, indices: np.ndarray, rng: np.random.Generator | None = None) -> Batch:
        batch = super().read(indices, rng)
        return batch | {"inputs": images.standardize(batch["inputs"], MEAN, DEVIATION)}


def _cropped(encoded: bytes, size: int, rng: np.random.Generator | None) -> np.ndarray:
    image = images.decode(encoded)
    if rng is None:
        return images.cropped(image, images.central_box(image.height, image.width, CENTRE), size)
    pixels = images.cropped(image, images.inception_box(image.height, image.width, rng), size)
    return pixels[:, ::-1] if rng.random() < 0.5 else pixels


def prepare(data_dir: pathlib.Path, source: pathlib.Path | None) -> None:
    """Writes the dataset to `data_dir` with TFDS, if necessary, and extracts its labels."""
    data_dir = data_dir.expanduser()
    shutil.rmtree(data_dir / LABELS, ignore_errors=True)  # they may be stale
    if records.newest(NAME, data_dir) is None:
        if source is None:
            raise DataError(
                f"imagenet2012 cannot be downloaded automatically; preparing it needs {NEEDS}"
            )
        records.prepare(NAME, data_dir, manual_dir=source)
    with prepared.atomic_folder(data_dir / LABELS) as folder:
        for split in SPLITS.values():
            found = records.Records(NAME, NAME, data_dir, split)
            labels = [
                found.take([index])[0]["label"]
                for index in track(range(len(found)), f"labels of {split}")
            ]
            np.save(folder / f"{split}.npy", np.array(labels, np.int32))


def splits(data_dir: pathlib.Path) -> list[prepared.Split] | None:
    """Describes the prepared splits, or returns None if the dataset is not prepared."""
    if not (data_dir.expanduser() / LABELS).is_dir():
        return None
    return records.splits(NAME, NAME, data_dir, "images")


def load(data_dir: pathlib.Path, augment: bool = True, crop: int = SIZE) -> Dataset:
    """Opens both splits on disk. The test split is ImageNet's validation split.

    Args:
      data_dir: the folder of prepared datasets.
      augment: whether to use random crops and flips in training.
      crop: the side length of training images, in pixels. Evaluation always uses 224.

    Raises:
      DataError: the dataset is not prepared, or is damaged.
    """
    if crop < 1:
        raise prepared.DataError(f"data.crop={crop} must be at least 1")
    return Dataset(
        train=_examples(data_dir, "train", augment, crop),
        test=_examples(data_dir, "test", augment=False),
        input_shape=(SIZE, SIZE, 3),
        classes=1000,
    )


def _examples(
    data_dir: pathlib.Path, split: str, augment: bool, size: int = SIZE
) -> ImageNetExamples:
    folder = data_dir.expanduser() / LABELS
    if not folder.is_dir():
        raise prepared.missing(NAME, data_dir)
    source = records.Records(NAME, NAME, data_dir, SPLITS[split])
    try:
        labels = np.load(folder / f"{SPLITS[split]}.npy")
    except (OSError, ValueError, EOFError) as error:
        raise prepared.damaged(NAME, folder, data_dir, error) from error
    if len(labels) != len(source):
        reason = f"{len(labels)} labels of {len(source)} images"
        raise prepared.damaged(NAME, folder, data_dir, reason)
    return ImageNetExamples(source, labels, augment, size)
