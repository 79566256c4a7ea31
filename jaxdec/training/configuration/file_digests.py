"""Hashes the files that a config refers to, in order to detect changes.

These are mixing matrices, measured step times, token files and prepared datasets.
"""

import hashlib
import os
import pathlib
from collections.abc import Mapping
from typing import Any

from jaxdec.data import fashion_mnist, imagenet, prepared, stdlib, token_files, trans_de_en, wmt14

# The subfolder of each dataset in the data directory.
_FOLDERS = {
    "cifar10": "cifar10",
    "fashion_mnist": fashion_mnist.TFDS_NAME,
    "imagenet2012": imagenet.NAME,
    "stdlib": stdlib.FOLDER,
    "trans_de_en": trans_de_en.NAME,
    "wmt14_en_de": wmt14.NAME,
}
_WHOLE = 2**26  # Files up to this many bytes are hashed completely.
_PARTS, _PART = 64, 2**20  # The number and size of the chunks sampled from larger files.


def files(config: Mapping[str, Any]) -> dict[str, list[pathlib.Path]]:
    """Returns the files that a config refers to, keyed by field name.

    A prepared dataset may have thousands of files, so only its JSON metadata is listed.

    Args:
      config: A nested dict, as in config.json. Fields may be missing.

    Examples:
      >>> files({"topology": {"matrices": "w.npy"}, "data": {"name": "digits"}})
      {'topology.matrices': [PosixPath('w.npy')]}
    """
    found = {}
    for group, field in (("topology", "matrices"), ("clock", "measured")):
        path = config.get(group, {}).get(field)
        if isinstance(path, str | os.PathLike):
            found[f"{group}.{field}"] = [pathlib.Path(path).expanduser()]
    data = config.get("data", {})
    name, given = data.get("name"), data.get("data_dir")
    if name == token_files.NAME and data.get("folder"):
        found["data.folder"] = list(token_files.files(prepared.root(given), data["folder"]))
    elif name in _FOLDERS:
        found["data.name"] = sorted((prepared.root(given) / _FOLDERS[name]).rglob("*.json"))
    return found


def digests(config: Mapping[str, Any]) -> dict[str, str]:
    """Returns a hash of the file contents for each config field that refers to files.

    The hashes do not depend on where the files are.

    Raises:
      OSError: A file cannot be read.
    """
    return {
        field: hashlib.sha256("".join(map(digest, paths)).encode()).hexdigest()
        for field, paths in files(config).items()
    }


def digest(path: str | os.PathLike[str]) -> str:
    """Returns the hexadecimal SHA-256 of a file's size and content.

    For a file above 64 MiB, only 64 evenly spaced chunks of 1 MiB are read. This is fast, but may
    miss a change to a single byte. It does detect a token file that was rebuilt from another text,
    with another tokenizer or in another order.

    Raises:
      OSError: The file cannot be read.
    """
    with open(pathlib.Path(path).expanduser(), "rb") as file:
        size = file.seek(0, os.SEEK_END)
        found = hashlib.sha256(f"{size}:".encode())
        parts, length = (1, size) if size <= _WHOLE else (_PARTS, _PART)
        for part in range(parts):
            file.seek((size - length) * part // max(parts - 1, 1))
            found.update(file.read(length))
    return found.hexdigest()
