"""Finds images and their classes in folders that are named after the classes."""

import contextlib
import hashlib
import itertools
import os
import pathlib
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from jaxdec.data import split_names
from jaxdec.data.progress import TaskProgress
from jaxdec.data.vision import images, record_writer
from jaxdec.errors import DataError, first_few, print_warning

IMAGE = re.compile(r"(?is)[^.].*\.(avif|bmp|gif|jfif|jpe?g|png|p[bgp]m|tiff?|webp)")
_HIDDEN = ".", "__MACOSX"  # The names of hidden folders begin with these.
_HELD_OUT = 0.1  # The share of each class, if the source has no held-out split.
_LAYOUT = "put the images in FOLDER/CLASS/, or in FOLDER/train/CLASS/ and FOLDER/val/CLASS/"


class ImageFile(NamedTuple):
    """An image, which is `size` bytes from `offset` on in the file `path`."""

    name: str  # its path below the folder of its class
    class_name: str
    size: int
    path: str
    offset: int = 0

    def read(self) -> bytes:
        """Returns the encoded image."""
        with open(self.path, "rb") as file:
            file.seek(self.offset)
            return file.read(self.size)

    def fault(self) -> str | None:
        """Returns why the image cannot be decoded, or None if it can."""
        try:
            images.check(self.read())
        except images.decoding_errors() as error:
            return images.reason(error)
        return None

    @property
    def place(self) -> str:
        """The image's path, or its name and its archive."""
        return f"{self.name} in {self.path}" if self.offset else self.path


def find(source: pathlib.Path) -> dict[str, list[ImageFile]]:
    """Returns the images of the splits "train" and "validation", each in a fixed random order."""
    root = source.expanduser()
    folders = _split_folders(root)
    train = _in_classes(folders.get("train", root))
    if len(names := {file.class_name for file in train}) < 2:
        raise DataError(
            f"--source={source} has {len(names)} class folders with training images, but needs at "
            f"least 2; {_LAYOUT}"
        )
    held_out: list[ImageFile] = []
    for split in ("validation", "test"):
        if split in folders and held_out:
            print_warning(f"{folders[split]} is left out, because runs score the validation images")
        elif split in folders:
            held_out = _in_classes(folders[split])
    if not held_out:
        train, held_out = _hold_out(train)
        if not held_out:
            raise DataError(f"--source={source} has one image per class; add some to hold out")
        print(
            f"{source} has no held-out images in class folders, so a fixed random "
            f"{_HELD_OUT:.0%} of each class is held out"
        )
    return {
        "train": in_tfds_order("train", train),
        "validation": in_tfds_order("validation", held_out),
    }


def _split_folders(root: pathlib.Path) -> dict[str, pathlib.Path]:
    """Returns the folder of each split, or nothing if `root` itself holds the class folders.

    A class may be called "train" too. It then has no subfolders, and other classes beside it.
    """
    folders = _subfolders(root)
    splits = {x: split for x in folders if (split := split_names.parse_name(x.name).split)}
    are_plain = all(x in splits and split_names.parse_name(x.name).is_plain for x in folders)
    if not (are_plain or any(map(_subfolders, splits))):
        return {}
    found = {split: folder for folder, split in splits.items()}
    if splits and ("train" not in found or len(found) < len(splits)):
        names = first_few([folder.name for folder in splits], 4)
        raise DataError(f"--source={root} has the splits {names}, but needs one of each; {_LAYOUT}")
    if others := [folder.name for folder in folders if folder not in splits]:
        print_warning(f"folders beside {found['train']} are left out: {first_few(others, 3)}")
    return found


def _subfolders(folder: pathlib.Path) -> list[pathlib.Path]:
    return sorted(x for x in folder.iterdir() if x.is_dir() and not x.name.startswith(_HIDDEN))


def _in_classes(folder: pathlib.Path) -> list[ImageFile]:
    with TaskProgress(f"listing {folder}").showing() as show:
        return list(list_images(folder, show, known={}))


def _hold_out(files: Iterable[ImageFile]) -> tuple[list[ImageFile], list[ImageFile]]:
    """Holds out a share of each class, and at least one image of a class that has several."""
    train, held_out = [], []
    shuffled = sorted(in_tfds_order("held out", files), key=lambda file: file.class_name)
    for _, group in itertools.groupby(shuffled, lambda file: file.class_name):
        first, *others = group
        count = max(1, round(_HELD_OUT * (len(others) + 1)))
        train += [first, *others[count:]]
        held_out += others[:count]
    return train, held_out


def in_tfds_order(split: str, files: Iterable[ImageFile]) -> list[ImageFile]:
    """Returns images in the random order in which TFDS would store them in a split."""
    return sorted(files, key=lambda file: (record_writer.position(split, file.name), file))


def check(found: Mapping[str, Sequence[ImageFile]], notes: pathlib.Path) -> None:
    """Raises a `DataError` unless all images can be decoded.

    The folder `notes` gets a list of the unreadable images, and one of the others, which the next
    call skips.
    """
    notes.mkdir(parents=True, exist_ok=True)
    files = sorted(itertools.chain(*found.values()), key=lambda x: (x.path, x.offset))
    unreadable = {}
    with open(notes / "intact.txt", "a+") as log:
        log.seek(0)
        intact = set(log)
        files = [file for file in files if _entry(file) not in intact]
        faults = record_writer.on_all_cores(ImageFile.fault, files, "checking images")
        with contextlib.closing(faults):
            for file, fault in zip(files, faults, strict=True):
                if fault is None:
                    log.write(_entry(file))
                else:
                    unreadable[file.place] = fault
    if unreadable:
        (notes / "unreadable.txt").write_bytes(os.fsencode("\n".join(unreadable) + "\n"))
        raise DataError(
            f"{first_few(list(unreadable), 3)} cannot be read as whole images (first: "
            f"{next(iter(unreadable.values()))}); replace or delete the files in "
            f"{notes / 'unreadable.txt'}, and repeat this command, which checks only those"
        )


def _entry(file: ImageFile) -> str:
    return f"{file.place!a} {file.size}\n"


def classes(source: pathlib.Path, found: Mapping[str, Sequence[ImageFile]]) -> list[str]:
    """Returns the classes sorted by name, which is how TFDS and torchvision number them."""
    names = sorted({file.class_name for file in found["train"]})
    if unknown := sorted({file.class_name for file in found["validation"]}.difference(names)):
        raise DataError(
            f"--source={source} has validation classes without training images "
            f"({first_few(list(map(repr, unknown)), 3)}); give their folders the same names in "
            "both splits"
        )
    return names


def digest(found: Mapping[str, Sequence[ImageFile]]) -> str:
    """Returns a hash of the images' names, classes and sizes, wherever they are stored."""
    hashed = hashlib.sha256()
    for split, files in found.items():
        for file in files:
            line = f"{split}/{file.class_name}/{file.name} {file.size}\n"
            hashed.update(line.encode(errors="surrogateescape"))
    return hashed.hexdigest()


def list_images(
    folder: pathlib.Path, show: Callable[[float], None], known: Mapping[str, str]
) -> Iterator[ImageFile]:
    """Lists class folders, and the images beside them whose class is `known` by their name."""
    if not folder.is_dir():
        return
    loose = {path.name for path in folder.iterdir() if IMAGE.fullmatch(path.name)}
    folders, others = _subfolders(folder), []
    for done, each in enumerate(folders):
        show(done / len(folders))
        class_name = unicodedata.normalize("NFC", each.name)  # macOS may decompose accents.
        for name in _names_below(each):
            if IMAGE.fullmatch(name):
                loose.discard(name)
                yield _file(each, name, class_name)
            else:
                others.append(f"{each.name}/{name}")
    if others:
        names = first_few(sorted(others), 3)
        print_warning(f"files without an image's suffix in {folder} are left out: {names}")
    yield from (_file(folder, name, known[name]) for name in loose if name in known)
    if unknown := sorted(loose - known.keys()):
        print_warning(f"images without a class in {folder} are left out: {first_few(unknown, 3)}")


def _names_below(folder: pathlib.Path) -> Iterator[str]:
    """Yields the relative paths of the files in a folder and its subfolders, except hidden ones."""
    for entry in list(os.scandir(folder)):
        if entry.name.startswith("."):
            continue
        if not entry.is_dir():
            yield entry.name
        elif not folder.resolve().is_relative_to(os.path.realpath(entry)):  # A link may lead up.
            yield from (f"{entry.name}/{name}" for name in _names_below(folder / entry.name))


def _file(folder: pathlib.Path, name: str, class_name: str) -> ImageFile:
    path = folder / name
    try:
        return ImageFile(name, class_name, path.stat().st_size, str(path))
    except FileNotFoundError:  # A broken link, which `check` names.
        return ImageFile(name, class_name, 0, str(path))
