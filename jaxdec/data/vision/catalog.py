"""Labelled images under any name: datasets of TFDS, such as cifar100, and users' class folders."""

import dataclasses
import functools
import math
import pathlib
from typing import Any

import numpy as np

from jaxdec.data import prepared
from jaxdec.data.dataset import Dataset
from jaxdec.data.progress import TaskProgress
from jaxdec.data.vision import folder_datasets, images, records
from jaxdec.data.vision.stored_images import MODES, SIZE, Crop, StoredImages, Whole
from jaxdec.errors import DataError

MEMORY_BYTES = 2**30  # A split with more bytes of pixels stays on disk.
_TEST_SPLITS = "test", "validation"
_CHUNK = 1024  # Records that are read at a time.
_OWN_DATA = "choose another dataset, or pass its tfds.data_source to jaxdec.fit"


@dataclasses.dataclass(frozen=True)
class Contents:
    """What a prepared dataset holds."""

    keys: tuple[str, str]  # the features that hold the image and the label
    decoder: Whole | Crop
    has_one_shape: bool
    classes: int
    class_names: list[str]
    train: records.Records
    test: records.Records
    validation: records.Records | None  # only beside the test images of class folders


def contents(name: str, data_dir: pathlib.Path, crop: int | None = None) -> Contents:
    """Opens a prepared dataset, without decoding any image. See `load` for `crop`.

    Raises:
      DataError: the dataset is damaged, or is not one of labelled images.
    """
    import tensorflow_datasets as tfds

    info = records.info(name, name, data_dir)
    image = _key(name, info, tfds.features.Image)
    label = _key(name, info, tfds.features.ClassLabel)
    shape, dtype = info.features[image].shape, np.dtype(info.features[image].np_dtype)
    if shape[-1] not in (*MODES, None) or dtype.kind != "u":
        raise DataError(
            f"data.name={name!r} has {dtype} images of the shape {shape}, but built-in models need "
            f"integer pixels with up to 4 channels; {_OWN_DATA}"
        )
    decoder: Whole | Crop
    if None in shape:
        max_side = folder_datasets.max_side_of(name, data_dir)
        decoder = Crop(SIZE if crop is None else crop, max_side=max_side)
    else:
        decoder = Whole(shape) if crop is None else Crop(crop, centre=1.0)
    opened = functools.partial(records.Records, name, name, data_dir)
    own = folder_datasets.about(name, data_dir)
    has_both = own.get(folder_datasets.REPORTS_TEST, False)
    scored = ("validation",) if own and not has_both else _TEST_SPLITS
    tests = (opened(split) for split in scored if split in info.splits)
    # TFDS gives the label −1 to the examples of a split whose labels are not public.
    test = next((each for each in tests if each.take([0])[0][label] >= 0), None)
    if test is None or "train" not in info.splits:
        raise DataError(
            f"data.name={name!r} needs the split train, and test or validation with labels, but "
            f"has {', '.join(info.splits)}; {_OWN_DATA}"
        )
    classes, names = (
        info.features[label].num_classes,
        own.get("classes") or info.features[label].names,
    )
    splits = opened("train"), test, opened("validation") if has_both else None
    return Contents((image, label), decoder, None not in shape, classes, names, *splits)


def _key(name: str, info: Any, kind: type) -> str:
    """Returns the dataset's only feature of a kind, or the one that it declares for training."""
    features = info.features.items() if hasattr(info.features, "items") else ()
    keys = [key for key, feature in features if isinstance(feature, kind)]
    declared = [key for key in keys if key in (info.supervised_keys or ())]
    if len(declared or keys) != 1:
        raise DataError(
            f"data.name={name!r} has {len(keys)} features of the type {kind.__name__}, but image "
            f"classification needs one; {_OWN_DATA}"
        )
    return (declared or keys)[0]


def load(
    name: str, data_dir: pathlib.Path, augment: bool | None = None, crop: int | None = None
) -> Dataset:
    """Opens a prepared dataset. Small splits that are not cropped are loaded into memory.

    Args:
      name: the dataset's name, followed by "/CONFIG" if it has configs in TFDS.
      data_dir: the folder of prepared datasets.
      augment: whether to crop and flip training images at random. By default, only images of
        several shapes are augmented, because the others may be digits, which a flip changes.
      crop: the side of training and test images, in pixels. By default, images of one shape keep
        it, and others get 224.
    """
    found = contents(name, data_dir, crop)
    augment, decoder = not found.has_one_shape if augment is None else augment, found.decoder
    train, test = _examples(found.train, found, augment), _examples(found.test, found, False)
    train.report = f"{found.classes:,} classes, with data.augment={augment}"
    if isinstance(decoder, Crop):
        train.report += f" and data.crop={decoder.size}; {decoder.report}".removesuffix("; ")
    own = folder_datasets.about(name, data_dir)
    treatment = {key: own[key] for key in ("background", "bits") if key in own}
    return Dataset(
        train,
        test,
        decoder.shape,
        found.classes,
        validation=None if found.validation is None else _examples(found.validation, found, False),
        is_cropped=isinstance(decoder, Crop),
        class_names=found.class_names,
        preprocessing=decoder.preprocessing | treatment,
    )


def _examples(source: records.Records, found: Contents, augment: bool) -> Any:
    stored = StoredImages(source, found.decoder, augment, keys=found.keys)
    count, shape = len(source), found.decoder.shape
    if isinstance(found.decoder, Crop) or count * math.prod(shape) > MEMORY_BYTES:
        return stored
    pixels, labels = np.empty((count, *shape), np.uint8), np.empty(count, np.int32)
    with TaskProgress(f"reading {source.place}").showing() as show:
        for first in range(0, count, _CHUNK):
            show(first / count)
            chunk = np.arange(first, min(first + _CHUNK, count))
            batch = stored.pixels.take(chunk)
            pixels[chunk], labels[chunk] = batch["inputs"], batch["labels"]
    augmentation = images.crop_and_flip if augment else None
    return images.ImageExamples(pixels, labels, Whole.mean, Whole.deviation, augmentation)


@dataclasses.dataclass(frozen=True)
class ImageDatasetSpec:
    """Labelled images, as `jaxdec data prepare` needs it."""

    name: str

    NEEDS = "--source=FOLDER of class folders, or a dataset of TFDS"

    def is_listed(self) -> bool:
        """Returns whether the installed TFDS can prepare this dataset."""
        import tensorflow_datasets as tfds

        return self.name.partition("/")[0] in tfds.list_builders(with_community_datasets=False)

    def prepare(
        self, data_dir: pathlib.Path, source: pathlib.Path | None, max_side: int | None = None
    ) -> None:
        """Copies the class folders in `source`, or lets TFDS download the dataset."""
        if source is not None and not self._needs_manual_download():
            folder_datasets.prepare(self.name, data_dir, source, max_side)
        elif max_side is None:
            records.prepare(self.name, data_dir, source)
        else:
            raise DataError(f"--max_side={max_side} needs a --source of class folders; remove it")

    def _needs_manual_download(self) -> bool:
        import tensorflow_datasets as tfds

        name = self.name.partition("/")[0]
        return self.is_listed() and bool(tfds.builder_cls(name).MANUAL_DOWNLOAD_INSTRUCTIONS)

    def splits(self, data_dir: pathlib.Path) -> list[prepared.Split] | None:
        return records.splits(self.name, self.name, data_dir, "examples")
