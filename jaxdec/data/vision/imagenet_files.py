"""Finds ImageNet's images and their classes, in class folders or in the two archives."""

import hashlib
import io
import itertools
import os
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
    "--source=FOLDER with train/CLASS/*.JPEG and val/, with Kaggle's ILSVRC/, or with "
    "ILSVRC2012_img_train.tar and ILSVRC2012_img_val.tar"
)
CLASSES = 1000
_IMAGE = re.compile(r"(?i)[^.].*\.(jpe?g|png)")
_ROOTS = (".", "ILSVRC/Data/CLS-LOC", "Data/CLS-LOC", "CLS-LOC")  # The last three are Kaggle's.
_END_OF_JPEG = b"\xff\xd9"


class File(NamedTuple):
    """An image, which is `size` bytes from `offset` on in the file `path`."""

    name: str
    synset: str  # the name of its class
    size: int
    path: str
    offset: int = 0

    def read(self) -> bytes:
        """Returns the encoded image, after checking its header and its end."""
        try:
            with open(self.path, "rb") as file:
                file.seek(self.offset)
                content = file.read(self.size)
            image = Image.open(io.BytesIO(content))
            if not content.endswith(_END_OF_JPEG):  # Intact files may have bytes after it.
                image.load()
        except (OSError, SyntaxError, Image.DecompressionBombError) as error:
            raise DataError(f"{self.place} is not a whole image; copy it again") from error
        return content

    @property
    def place(self) -> str:
        """The image's path, or its name and its archive."""
        return f"{self.name} in {self.path}" if self.offset else self.path


def find(source: pathlib.Path) -> dict[str, list[File]]:
    """Returns the images of each split, in the order in which TFDS stores them."""
    roots = [source.expanduser() / each for each in _ROOTS]
    root = next((x for x in roots if any(map(os.path.exists, _places(x, "train")))), roots[0])
    found = {}
    for split, name in (("validation", "val"), ("train", "train")):  # The small one fails sooner.
        folder, archive = _places(root, name)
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
    found["validation"] = _of_trained_classes(found)
    return dict(sorted(found.items()))


def _places(root: pathlib.Path, split: str) -> tuple[pathlib.Path, pathlib.Path]:
    return root / split, root / f"ILSVRC2012_img_{split}.tar"


def _of_trained_classes(found: Mapping[str, list[File]]) -> list[File]:
    """Leaves out the validation images of other classes, unless the user has sorted them."""
    classes, files = {file.synset for file in found["train"]}, found["validation"]
    kept = [x for x in files if x.synset in classes or pathlib.Path(x.path).parent.name == x.synset]
    if 0 < len(kept) < len(files):
        print_warning(
            f"{len(files) - len(kept):,} validation images are left out, because their classes "
            "have no training images"
        )
    return kept or files


def check(found: Mapping[str, Sequence[File]], notes: pathlib.Path) -> None:
    """Raises a `DataError` unless all images can be read.

    The folder `notes` gets a list of the unreadable images, and one of the others, which the next
    call skips.
    """
    notes.mkdir(parents=True, exist_ok=True)
    files = sorted(itertools.chain(*found.values()), key=lambda x: (x.path, x.offset))
    unreadable = []
    with open(notes / "intact.txt", "a+") as log, Progress("checking images").showing() as show:
        log.seek(0)
        intact = set(log)
        for done, file in enumerate(files):
            show(done / len(files))
            if (line := f"{file.place!a} {file.size}\n") in intact:
                continue
            try:
                file.read()
                log.write(line)
            except DataError:
                unreadable.append(file.place)
    if unreadable:
        (notes / "unreadable.txt").write_bytes(os.fsencode("\n".join(unreadable) + "\n"))
        raise DataError(
            f"{first_few(unreadable, 3)} cannot be read as whole images; copy again or delete the "
            f"files in {notes / 'unreadable.txt'}, and repeat this command, which checks only those"
        )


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
        print_warning(
            f"{count}, so its labels and scores are not ImageNet's, and models keep {CLASSES:,} "
            "outputs; the recipes count their steps for all of ImageNet, so train them with "
            "--config.epochs=90"
        )
    return {name: label for label, name in enumerate(names)}


def digest(found: Mapping[str, Sequence[File]]) -> str:
    """Returns a hash of the images' names, classes and sizes, wherever they are stored."""
    hashed = hashlib.sha256()
    for split, files in found.items():
        for file in files:
            hashed.update(f"{split}/{file.synset}/{file.name} {file.size}\n".encode())
    return hashed.hexdigest()


def _in_folders(folder: pathlib.Path, show: Callable[[float], None]) -> Iterator[File]:
    """Lists class folders, and the numbered validation images that are in none of them."""
    entries = [*folder.iterdir()] if folder.is_dir() else []  # `glob` hides errors of permission.
    loose = {path.name: path for path in entries if _IMAGE.fullmatch(path.name)}
    classes = [path for path in entries if path.is_dir() and not path.name.startswith(".")]
    for done, each in enumerate(classes):
        show(done / len(classes))
        for path in each.iterdir():
            if _IMAGE.fullmatch(path.name):
                loose.pop(path.name, None)
                yield _file(path, each.name)
    synsets = _validation_synsets() if loose and folder.name == "val" else {}
    yield from (_file(path, synsets[name]) for name, path in loose.items() if name in synsets)
    unknown = sorted(loose.keys() - synsets.keys())
    if unknown and (classes or len(unknown) < len(loose)):  # Otherwise, `find` refuses the folder.
        print_warning(f"images without a class in {folder} are left out: {first_few(unknown, 3)}")


def _file(path: pathlib.Path, synset: str) -> File:
    try:
        return File(path.name, synset, path.stat().st_size, str(path))
    except FileNotFoundError:  # A broken link, which `check` names.
        return File(path.name, synset, 0, str(path))


def _validation_synsets() -> dict[str, str]:
    """Returns the class of each validation image, by its name."""
    import tensorflow_datasets as tfds

    listed = tfds.core.tfds_path("datasets/imagenet2012/validation_labels.txt").read_text().split()
    return {f"ILSVRC2012_val_{i:08}.JPEG": synset for i, synset in enumerate(listed, 1)}


def _in_archive(path: pathlib.Path, show: Callable[[float], None]) -> Iterator[File]:
    """Lists an archive that holds an archive for each class, or the numbered validation images."""
    synsets, size = _validation_synsets(), path.stat().st_size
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
