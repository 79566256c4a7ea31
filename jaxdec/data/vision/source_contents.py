"""Tells whether a folder of images still holds what a dataset was prepared from."""

import contextlib
import hashlib
import io
import itertools
import pathlib
from collections.abc import Iterable, Mapping, Sequence

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec.data.vision import appearance, class_folders, record_writer, records
from jaxdec.data.vision.class_folders import ImageFile, Splits

with lazy_imports():
    from PIL import Image

# Beside the shards: `of_contents`, and `of_stamps` of the files in which those were last seen.
FILE = "jaxdec_contents.txt"
_SCORED = "train", "validation"
_CHUNK = 256  # Records that are compared at a time.


def _digest(lines: Iterable[str]) -> str:
    hashed = hashlib.sha256()
    for line in lines:
        hashed.update(f"{line}\n".encode(errors="surrogateescape"))
    return hashed.hexdigest()


def of_names(found: Splits) -> str:
    """Returns a hash of the names, classes and sizes of the images that runs use."""
    splits = {split: files for split, files in found.items() if split in _SCORED}
    return _digest(f"{i}/{x.class_name}/{x.name} {x.size}" for i in splits for x in splits[i])


def of_contents(found: Splits, checksums: Mapping[ImageFile, str]) -> str:
    """Returns a hash of the images' classes and bytes, wherever they are stored."""
    return _digest(f"{i}/{x.class_name} {checksums[x]}" for i in found for x in found[i])


def of_stamps(found: Splits) -> str:
    """Returns a hash that changes when any file is written, and needs none to be read."""
    return _digest(file.stamp for files in found.values() for file in files)


def check(
    name: str, data_dir: pathlib.Path, source: pathlib.Path, found: Splits, *, is_shrunk: bool
) -> None:
    """Raises `OtherSourceError` unless the dataset `name` was prepared from the images `found`.

    Their names and sizes must be known to match. Without `FILE`, the records are compared.
    """
    folder = records.usable(name, data_dir)
    assert folder is not None
    path, stamps = folder / FILE, of_stamps(found)
    contents, _, seen = path.read_text().partition(" ") if path.exists() else ("", "", "")
    if seen == stamps:
        return
    files = [file for each in found.values() for file in each]
    sums = record_writer.on_all_cores(
        lambda file: class_folders.checksum(file.read()), files, "comparing images"
    )
    checksums = dict(zip(files, sums, strict=True))
    now = of_contents(found, checksums)
    if contents:
        is_same = contents == now
    else:
        copied = [split for split in _SCORED if not (is_shrunk and split == "train")]
        stored = {split: records.Records(name, name, data_dir, split) for split in copied}
        is_same = all(_are_copies(stored[split], found[split], checksums) for split in copied)
    if not is_same:
        raise record_writer.other_source_error(folder, source)
    with contextlib.suppress(OSError):  # It only saves time, and the folder may be read-only.
        storage.write_atomically(path, f"{now} {stamps}".encode())


def _are_copies(
    stored: records.Records, files: Sequence[ImageFile], checksums: Mapping[ImageFile, str]
) -> bool:
    """Compares records with their files, except those that were turned and so encoded anew."""
    for chunk in itertools.batched(range(len(files)), _CHUNK):  # noqa: B911
        for index, record in zip(chunk, stored.take(chunk), strict=True):
            file = files[index]
            if class_folders.checksum(record["image"]) != checksums[file] and not _is_turned(file):
                return False
    return True


def _is_turned(file: ImageFile) -> bool:
    return appearance.orientation(Image.open(io.BytesIO(file.read()))) != 1
