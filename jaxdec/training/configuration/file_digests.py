"""The files whose content decides a run, and a digest of each, to tell whether one has changed.

A config only names them: mixing matrices, measured seconds, tokens, prepared sets.
"""

import hashlib
import os
import pathlib
from collections.abc import Mapping
from typing import Any

from jaxdec.data import fashion_mnist, imagenet, prepared, stdlib, token_files, trans_de_en, wmt14

# Where sets lie below the folder of all.
_FOLDERS = {
    "cifar10": "cifar10",
    "fashion_mnist": fashion_mnist.TFDS_NAME,
    "imagenet2012": imagenet.NAME,
    "stdlib": stdlib.FOLDER,
    "trans_de_en": trans_de_en.NAME,
    "wmt14_en_de": wmt14.NAME,
}
_WHOLE = 2**26  # bytes up to which all of a file is read
_PARTS, _PART = 64, 2**20  # of a larger one: so many parts of so many bytes


def files(config: Mapping[str, Any]) -> dict[str, list[pathlib.Path]]:
    """The files that a config names, by the field that does.

    Of a prepared set, which may have thousands, those that say what was prepared.

    Args:
      config: nested, as `ConfigDict.to_dict()` or config.json have it; fields may be missing.

    >>> files({"topology": {"matrices": "w.npy"}, "data": {"name": "digits"}})
    {'topology.matrices': [PosixPath('w.npy')]}
    """
    found = {}
    for group, field in (("topology", "matrices"), ("clock", "measured")):
        path = config.get(group, {}).get(field)
        if isinstance(path, str | os.PathLike):
            found[f"{group}.{field}"] = [pathlib.Path(path).expanduser()]
    data = config.get("data", {})
    name, root = data.get("name"), prepared.root(data.get("data_dir"))
    if name == token_files.NAME and data.get("folder"):
        found["data.folder"] = list(token_files.files(root, data["folder"]))
    elif name in _FOLDERS:
        found["data.name"] = sorted((root / _FOLDERS[name]).rglob("*.json"))
    return found


def digests(config: Mapping[str, Any]) -> dict[str, str]:
    """A digest of all files behind each field of `files`; where they lie does not count.

    Raises:
      OSError: one cannot be read.
    """
    return {
        field: hashlib.sha256("".join(map(digest, paths)).encode()).hexdigest()
        for field, paths in files(config).items()
    }


def digest(path: str | os.PathLike[str]) -> str:
    """A digest of a file's size and content: SHA-256, in hexadecimal.

    Of a file above 64 MiB, 64 parts of 1 MiB are read, from its beginning to its end: another text,
    tokenizer or order changes them all, a single byte may stay unseen. That takes a tenth of a
    second.

    Raises:
      OSError: it cannot be read.
    """
    with open(pathlib.Path(path).expanduser(), "rb") as file:
        size = file.seek(0, os.SEEK_END)
        found = hashlib.sha256(f"{size}:".encode())
        parts, length = (1, size) if size <= _WHOLE else (_PARTS, _PART)
        for part in range(parts):
            file.seek((size - length) * part // max(parts - 1, 1))
            found.update(file.read(length))
    return found.hexdigest()
