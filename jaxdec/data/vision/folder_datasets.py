"""Prepares a dataset from image files, for ImageNet and for a user's own class folders."""

import functools
import json
import pathlib
import shutil
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from jaxdec.data import prepared
from jaxdec.data.vision import (
    appearance,
    class_folders,
    images,
    record_writer,
    records,
    source_contents,
)
from jaxdec.data.vision.class_folders import Facts, ImageFile, Splits
from jaxdec.data.vision.stored_images import SIZE
from jaxdec.errors import DataError, first_few, print_warning

# These files lie beside the shards. A workdir recognizes its data by the JSON files there.
CLASSES = "jaxdec_classes.json"  # The classes' names, a digest of the images, and their treatment.
SHRUNK = "jaxdec_shrunk.json"  # The value of --max_side.
REPORTS_TEST = "reports_test"  # It is true in `CLASSES` if runs score both held-out splits.


def prepare(
    name: str, data_dir: pathlib.Path, source: pathlib.Path, max_side: int | None = None
) -> None:
    """Writes a user's class folders as the dataset `name`, unless they are there already."""
    import tensorflow_datasets as tfds

    if "/" in name or name.startswith("."):
        raise DataError(f"{name!r} cannot be the name of a folder; choose a name such as my_photos")
    if is_written(name, data_dir, source, max_side, class_folders.find):
        return
    found = class_folders.find(source)
    classes = class_folders.classes(source, found)
    facts = class_folders.check(found, notes_of(name, data_dir))
    # One scale for all images keeps their relative brightness.
    bits = max(8, max(each.bits for each in facts.values()) or 16)
    test = found.get("test", [])
    reports_test = bool(test) and {file.class_name for file in test} <= set(classes)
    used = [*found["train"], *found["validation"], *(test if reports_test else ())]
    shape = None if max_side else _small_shape(used)
    features = {
        "image": tfds.features.Image(shape=shape),
        "label": tfds.features.ClassLabel(num_classes=len(classes)),
    }
    known: dict[str, Any] = {"classes": classes, "digest": _contents(found, facts)}
    if reports_test:
        known[REPORTS_TEST] = True
    notes = {CLASSES: json.dumps(known | {"background": appearance.BACKGROUND, "bits": bits})}
    folder = data_dir / records.OURS / name / "1.0.0"
    edit = functools.partial(appearance.as_shown, bits=bits)
    write(folder, source, found, facts, features, max_side, notes, edit)
    if reports_test:
        print("runs report the split test, and tune and select models on the split validation")
    elif test:
        print(
            f"{len(test):,} images are the split test, which no run scores, because some are in no "
            "folder of a training class"
        )
    if bits < 16:
        print(f"the 16-bit images use only {bits} bits, so {2**bits - 1:,} becomes white")
    shutil.rmtree(notes_of(name, data_dir), ignore_errors=True)
    print(f"{len(classes):,} classes, numbered from 0: {first_few(list(map(repr, classes)), 10)}")


def notes_of(name: str, data_dir: pathlib.Path) -> pathlib.Path:
    """Returns the folder in which an unfinished preparation notes what it knows of the images."""
    return data_dir / f"jaxdec_{name}_check"


def _small_shape(files: Iterable[ImageFile]) -> tuple[int, int, int] | None:
    """Returns the shape of the images, if they have only one and need no crop."""
    sizes = set()
    for file in files:
        sizes.add(size := images.sides(appearance.as_shown(file.read())))
        if len(sizes) > 1 or max(size) > SIZE:
            return None
    return *size, 3


def is_written(
    name: str,
    data_dir: pathlib.Path,
    source: pathlib.Path | None,
    max_side: int | None,
    find: Callable[[pathlib.Path], Splits],
) -> bool:
    """Returns whether a dataset exists already. `find` lists the images of a source.

    Raises:
      DataError: It was prepared from other images, or with another `max_side`.
    """
    if max_side is not None and max_side < 1:
        raise DataError(f"--max_side={max_side} must be at least 1; 500 suits crops of {SIZE}")
    if (folder := records.usable(name, data_dir)) is None:
        return False
    if (stored := max_side_of(name, data_dir)) != max_side:
        flag = "without --max_side" if stored is None else f"with --max_side={stored}"
        message = f"{folder} was prepared {flag}; to prepare it anew, use another --data_dir"
        if max_side is not None:
            raise prepared.OtherSourceError(f"--max_side={max_side}: {message}")
        print_warning(message)
    if source:
        found = functools.cache(lambda: find(source))
        if record_writer.check_source(folder, source, lambda: source_contents.of_names(found())):
            source_contents.check(name, data_dir, source, found(), is_shrunk=stored is not None)
    return True


def write(
    folder: pathlib.Path,
    source: pathlib.Path,
    found: Splits,
    facts: Mapping[ImageFile, Facts],
    features: Mapping[str, Any],
    max_side: int | None,
    notes: Mapping[str, str],
    edit: Callable[[bytes], bytes] = bytes,
) -> None:
    """Copies the images that were `found` in `source` into records.

    `facts` come from `class_folders.check`. A test image of an unknown class gets the label −1.
    `edit` returns what to store of an image. With `max_side`, each training image then becomes a
    new JPEG with at most that width and height. See `record_writer.write` for the other arguments.
    """
    import tensorflow_datasets as tfds

    labels = {name: i for i, name in enumerate(class_folders.classes(source, found))}

    def read(split: str, file: ImageFile) -> dict[str, Any]:
        with images.name_image_in_errors(file.place):
            image = edit(file.read())
            if max_side is not None and split == "train":
                image = images.shrunk(image, max_side)
        name = file.name.encode(errors="replace")
        return {"file_name": name, "image": image, "label": labels.get(file.class_name, -1)}

    if max_side is not None:
        notes = {**notes, SHRUNK: json.dumps({"max_side": max_side})}
    features = {"file_name": tfds.features.Text(), **features}
    contents = f"{_contents(found, facts)} {source_contents.of_stamps(found)}"
    notes = {**notes, source_contents.FILE: contents}
    names = source_contents.of_names(found)
    record_writer.write(folder, features, found, read, source, names, notes)


def _contents(found: Splits, facts: Mapping[ImageFile, Facts]) -> str:
    return source_contents.of_contents(found, {file: x.checksum for file, x in facts.items()})


def about(name: str, data_dir: pathlib.Path) -> dict[str, Any]:
    """Returns the content of `CLASSES`, or nothing unless the dataset is from class folders."""
    return _note(name, data_dir, CLASSES)


def max_side_of(name: str, data_dir: pathlib.Path) -> int | None:
    """Returns the value with which a dataset was prepared."""
    return _note(name, data_dir, SHRUNK).get("max_side")


def _note(name: str, data_dir: pathlib.Path, file: str) -> dict[str, Any]:
    folder = records.newest(name, data_dir)
    if folder is None or not (folder / file).exists():
        return {}
    try:
        return dict(json.loads((folder / file).read_text()))
    except (OSError, TypeError, ValueError) as error:
        raise prepared.damaged_error(name, folder, data_dir, error) from error
