"""Finds ImageNet's images and their classes, in class folders or in the two archives."""

import hashlib
import io
import pathlib
import re
import tarfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from etils import epy

from jaxdec.data.progress import Progress
from jaxdec.data.vision import record_writer
from jaxdec.errors import DataError, first_few, print_warning

with epy.lazy_imports():
    from PIL import Image

NEEDS = (
    "--source=FOLDER with train/CLASS/*.JPEG and val/CLASS/*.JPEG, or with "
    "ILSVRC2012_img_train.tar and ILSVRC2012_img_val.tar"
)
CLASSES = 1000
_IMAGE = re.compile(r"(?i)[^.].*\.(jpe?g|png)")


class File(NamedTuple):
    """An image, which is `size` bytes from `offset` on in the file `path`."""

    name: str
    synset: str  # the name of its class
    size: int
    path: str
    offset: int = 0

    def read(self) -> bytes:
        """Returns the encoded image, after checking its header."""
        with open(self.path, "rb") as file:
            file.seek(self.offset)
            content = file.read(self.size)
        try:
            Image.open(io.BytesIO(content))
        except OSError as error:
            raise DataError(f"{self.path}: {self.name} is not an image; copy it again") from error
        return content


def find(source: pathlib.Path) -> dict[str, list[File]]:
    """Returns the images of each split, in the order in which TFDS stores them."""
    found = {}
    for split, name in (("validation", "val"), ("train", "train")):  # The small one fails sooner.
        folder = source.expanduser() / name
        archive = folder.with_name(f"ILSVRC2012_img_{name}.tar")
        with Progress(f"listing {split}").showing() as show:
            files = _in_archive(archive, show) if archive.exists() else _in_folders(folder, show)
            found[split] = sorted(files, key=lambda x: (record_writer.position(split, x.name), x))
        if found[split]:
            continue
        if any(_IMAGE.fullmatch(path.name) for path in folder.glob("*")):
            raise DataError(
                f"--source={source}: the images in {folder} have no classes; move each to "
                f"{name}/CLASS/, or put {archive.name} beside that folder"
            )
        raise DataError(f"--source={source} has no {split} images; use {NEEDS}")
    return dict(sorted(found.items()))


def labels(source: pathlib.Path, found: Mapping[str, Sequence[File]]) -> dict[str, int]:
    """Numbers the classes in the order of their names, as TFDS and torchvision do."""
    names = sorted({file.synset for file in found["train"]})
    if unknown := sorted({file.synset for file in found["validation"]}.difference(names)):
        raise DataError(
            f"--source={source} has validation classes without training images "
            f"({first_few(unknown, 3)}); give both splits the same classes"
        )
    count = f"--source={source} has {len(names):,} classes instead of {CLASSES:,}"
    if len(names) > CLASSES:
        raise DataError(f"{count}; use only those of ILSVRC 2012")
    if len(names) < CLASSES:
        print_warning(f"{count}, so its labels and scores are not ImageNet's")
    return {name: label for label, name in enumerate(names)}


def digest(found: Mapping[str, Sequence[File]]) -> str:
    """Returns a hash of the images' names, classes and sizes, wherever they are stored."""
    hashed = hashlib.sha256()
    for split, files in found.items():
        for file in files:
            hashed.update(f"{split}/{file.synset}/{file.name} {file.size}\n".encode())
    return hashed.hexdigest()


def _in_folders(folder: pathlib.Path, show: Callable[[float], None]) -> Iterator[File]:
    entries = folder.iterdir() if folder.is_dir() else ()  # `glob` hides errors of permission.
    classes = [path for path in entries if path.is_dir() and not path.name.startswith(".")]
    for done, each in enumerate(classes):
        show(done / len(classes))
        for path in each.iterdir():
            if _IMAGE.fullmatch(path.name):
                yield File(path.name, each.name, path.stat().st_size, str(path))


def _in_archive(path: pathlib.Path, show: Callable[[float], None]) -> Iterator[File]:
    """Lists an archive that holds an archive for each class, or the numbered validation images."""
    import tensorflow_datasets as tfds

    listed = tfds.core.tfds_path("datasets/imagenet2012/validation_labels.txt").read_text().split()
    synsets = {f"ILSVRC2012_val_{i:08}.JPEG": synset for i, synset in enumerate(listed, 1)}
    size = path.stat().st_size
    try:
        with tarfile.open(path, "r:") as archive:
            for name, member in _members(archive):
                start = member.offset_data
                show(start / size)
                if name in synsets:
                    yield File(name, synsets[name], member.size, str(path), start)
                elif name.endswith(".tar"):
                    synset = name.removesuffix(".tar")
                    with tarfile.open(fileobj=archive.extractfile(member), mode="r:") as inner:
                        for image, x in _members(inner):
                            yield File(image, synset, x.size, str(path), start + x.offset_data)
    except tarfile.TarError as error:
        raise DataError(f"{path} is truncated or corrupt ({error}); fetch it again") from error


def _members(archive: tarfile.TarFile) -> Iterator[tuple[str, tarfile.TarInfo]]:
    return ((member.name.rpartition("/")[2], member) for member in archive if member.isfile())
