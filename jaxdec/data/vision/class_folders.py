"""Finds images and their classes in folders that are named after the classes."""

import contextlib
import hashlib
import itertools
import os
import pathlib
import re
import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from jaxdec.data import split_names
from jaxdec.data.progress import TaskProgress
from jaxdec.data.vision import appearance, images, record_writer
from jaxdec.errors import DataError, first_few, print_warning
from jaxdec.files.folders import is_hidden, repeats, walk

IMAGE = re.compile(r"(?is)[^.].*\.(avif|bmp|gif|jfif|jpe?g|png|p[bgp]m|tiff?|webp)")
_ENTRY = re.compile(r"(.*)\t(\w+) (\d+)\n")  # In the list of intact images.
_HELD_OUT = 0.1  # The share of each class, if the source has no held-out split.
UNLABELLED = ""  # The class of a test image that is in no class folder.
_LAYOUT = "put the images in FOLDER/CLASS/, or in FOLDER/train/CLASS/ and FOLDER/val/CLASS/"


class Facts(NamedTuple):
    """What `check` finds out about an image."""

    checksum: str
    bits: int  # See `appearance.used_bits`.


def checksum(encoded: bytes) -> str:
    """Returns a hash of an image's file."""
    return hashlib.sha256(encoded).hexdigest()[:32]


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

    def examine(self) -> "Facts | str":
        """Decodes the image, and returns what it holds, or else why that has failed."""
        try:
            encoded = self.read()
            return Facts(checksum(encoded), appearance.used_bits(encoded, images.check(encoded)))
        except images.decoding_errors() as error:
            return images.reason(error)

    @property
    def stamp(self) -> str:
        """A line that changes whenever the file is written or replaced."""
        with contextlib.suppress(OSError):  # Reading the file reports that.
            status = os.stat(self.path)
            return f"{self.place!a} {self.size} {status.st_mtime_ns} {status.st_ctime_ns}"
        return ascii(self.place)

    @property
    def place(self) -> str:
        """The image's path, or its name and its archive."""
        return f"{self.name} in {self.path}" if self.offset else self.path


Splits = Mapping[str, Sequence[ImageFile]]


def find(source: pathlib.Path) -> dict[str, list[ImageFile]]:
    """Returns the images of each split, in a fixed random order.

    There is always "train" and "validation". A folder of test images that does not serve as the
    latter, because there are validation images or it has no classes, becomes the split "test".
    """
    root = source.expanduser()
    folders = _split_folders(root)
    if folders:
        beside = [x.name for x in _visible(root) if x not in folders.values()]
        _warn_of(f"files and folders beside the splits in {root}", beside)
    listed = {
        "train": _in_classes(folders.get("train", root)),
        "validation": _in_classes(folders.get("validation")),
        "test": _in_classes(folders.get("test"), is_test=True),
    }
    train, held_out, test = each_once(listed).values()
    if len(names := {file.class_name for file in train}) < 2:
        raise DataError(
            f"--source={source} has {len(names)} class folders with training images, but needs at "
            f"least 2; {_LAYOUT}"
        )
    if not held_out and "validation" in folders and _has_images(folders["validation"]):
        raise DataError(
            f"--source={source}: the images in {folders['validation']} have no classes; move each "
            "into a folder that is named after its class"
        )
    if not held_out:
        held_out = [file for file in test if file.class_name != UNLABELLED]
        test = [file for file in test if file.class_name == UNLABELLED]
    if not held_out:
        train, held_out = _hold_out(train)
        if not held_out:
            raise DataError(f"--source={source} has one image per class; add some to hold out")
        print(
            f"{source} has no held-out images in class folders, so a fixed random "
            f"{_HELD_OUT:.0%} of each class is held out"
        )
    found = {"train": train, "validation": held_out, "test": test}
    return {split: in_tfds_order(split, files) for split, files in found.items() if files}


def _split_folders(root: pathlib.Path) -> dict[str, pathlib.Path]:
    """Returns the folder of each split, or nothing if `root` itself holds the class folders.

    A class may be called "train" too. It then has no subfolders, and other classes beside it.
    """
    names = {x: split_names.parse_name(x.name.removesuffix("set")) for x in _subfolders(root)}
    splits = {x: name.split for x, name in names.items() if name.split}
    others = [x for x in names if x not in splits and _has_images(x)]
    are_plain = not others and all(names[x].is_plain for x in splits)
    if not (are_plain or any(map(_has_images, itertools.chain(*map(_subfolders, splits))))):
        return {}
    found = {split: folder for folder, split in splits.items()}
    subjects = {names[x].subject for x in splits} - {()}  # As in bullet_train and test_tube.
    is_complete = "train" in found and len(found) == len(splits)
    if splits and (others or len(subjects) > 1 or not is_complete):
        listed = first_few([folder.name for folder in (*splits, *others)], 6)
        raise DataError(
            f"--source={root} has the folders {listed}, which could be classes or splits; if they "
            f"are classes, move them all into a new folder {root / 'train'}; if they are splits, "
            "call them train, val and test, and move any others away"
        )
    return found


def _visible(folder: pathlib.Path) -> list[pathlib.Path]:
    return sorted(x for x in folder.iterdir() if not is_hidden(x.name))


def _subfolders(folder: pathlib.Path) -> list[pathlib.Path]:
    return [x for x in _visible(folder) if x.is_dir()]


def each_once(found: Splits) -> dict[str, list[ImageFile]]:
    """Leaves out the further names of an image, or refuses them in another split or class."""
    uses = {
        file.path: f"a {split} image" + f" of the class {file.class_name!r}" * bool(file.class_name)
        for split, files in found.items()
        for file in sorted(files)
        if not file.offset  # The images in an archive share its path.
    }
    further = repeats(uses)
    _warn_of("further links to the same images", further)
    return {split: [x for x in files if x.path not in further] for split, files in found.items()}


def _warn_of(what: str, names: Collection[str]) -> None:
    if names:
        print_warning(f"{what} are left out: {first_few(sorted(names), 3)}")


def _in_classes(folder: pathlib.Path | None, *, is_test: bool = False) -> list[ImageFile]:
    if folder is None:
        return []
    known = dict.fromkeys(_loose_images(folder), UNLABELLED) if is_test else {}
    with TaskProgress(f"listing {folder}").showing() as show:
        return list(list_images(folder, show, known))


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


def check(found: Splits, notes: pathlib.Path) -> dict[ImageFile, Facts]:
    """Returns the facts about each image, or raises a `DataError` unless all can be decoded.

    The folder `notes` gets a list of the unreadable images, and one of the others, which the next
    call skips.
    """
    notes.mkdir(parents=True, exist_ok=True)
    files = sorted(itertools.chain(*found.values()), key=lambda x: (x.path, x.offset))
    unreadable, stamps = {}, {file: file.stamp for file in files}
    with open(notes / "intact.txt", "a+") as log:
        log.seek(0)
        entries = filter(None, map(_ENTRY.fullmatch, log))  # A kill may have cut a line short.
        intact = {entry[1]: Facts(entry[2], int(entry[3])) for entry in entries}
        files = [file for file in files if stamps[file] not in intact]
        results = record_writer.on_all_cores(ImageFile.examine, files, "checking images")
        with contextlib.closing(results):
            for file, result in zip(files, results, strict=True):
                if isinstance(result, Facts):
                    intact[stamps[file]] = result
                    log.write(f"{stamps[file]}\t{result.checksum} {result.bits}\n")
                else:
                    unreadable[file.place] = result
    if unreadable:
        (notes / "unreadable.txt").write_bytes(os.fsencode("\n".join(unreadable) + "\n"))
        raise DataError(
            f"{first_few(list(unreadable), 3)} cannot be read as whole images (first: "
            f"{next(iter(unreadable.values()))}); replace or delete the files in "
            f"{notes / 'unreadable.txt'}, and repeat this command, which checks only those"
        )
    return {file: intact[stamp] for file, stamp in stamps.items()}


def classes(source: pathlib.Path, found: Splits) -> list[str]:
    """Returns the classes sorted by name, which is how TFDS and torchvision number them."""
    names = sorted({file.class_name for file in found["train"]})
    if unknown := sorted({file.class_name for file in found["validation"]}.difference(names)):
        raise DataError(
            f"--source={source} has validation classes without training images "
            f"({first_few(list(map(repr, unknown)), 3)}); give their folders the same names in "
            "both splits"
        )
    return names


def list_images(
    folder: pathlib.Path, show: Callable[[float], None], known: Mapping[str, str]
) -> Iterator[ImageFile]:
    """Lists class folders, and the images beside them whose class is `known` by their name."""
    if not folder.is_dir():
        return
    loose, folders, sorted_names = _loose_images(folder), _subfolders(folder), set()
    others = {x.name for x in _visible(folder)} - loose - {x.name for x in folders}
    for done, each in enumerate(folders):
        show(done / len(folders))
        class_name = unicodedata.normalize("NFC", each.name)  # macOS may decompose accents.
        for name in walk(each):
            if IMAGE.fullmatch(name):
                sorted_names.add(name)
                yield _file(each, name, class_name)
            else:
                others.add(f"{each.name}/{name}")
    kept = loose.intersection(known) - sorted_names
    yield from (_file(folder, name, known[name]) for name in kept)
    _warn_of(f"files without an image's suffix in {folder}", others)
    _warn_of(f"images outside the class folders in {folder}", loose - kept)


def _loose_images(folder: pathlib.Path) -> set[str]:
    return {path.name for path in folder.iterdir() if IMAGE.fullmatch(path.name)}


def _has_images(folder: pathlib.Path) -> bool:
    return any(map(IMAGE.fullmatch, walk(folder)))


def _file(folder: pathlib.Path, name: str, class_name: str) -> ImageFile:
    path = folder / name
    try:
        return ImageFile(name, class_name, path.stat().st_size, str(path))
    except FileNotFoundError:  # A broken link, which `check` names.
        return ImageFile(name, class_name, 0, str(path))
