"""Hashes the files that a config refers to, in order to detect changes.

These are mixing matrices, measured step times, token files, conversations and prepared datasets.
"""

import hashlib
import os
import pathlib
from collections.abc import Mapping
from typing import Any

from jaxdec.data import (
    conversations,
    fashion_mnist,
    imagenet,
    prepared,
    record_files,
    stdlib,
    token_files,
    trans_de_en,
    wmt14,
)
from jaxdec.storage import digest

# The subfolder of each dataset in the data directory.
_FOLDERS = {
    "cifar10": "cifar10",
    "fashion_mnist": fashion_mnist.TFDS_NAME,
    "imagenet2012": imagenet.NAME,
    "stdlib": stdlib.FOLDER,
    "trans_de_en": trans_de_en.NAME,
    "wmt14_en_de": wmt14.NAME,
}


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
    for field in ("files", "test_files"):
        if data.get("name") == conversations.NAME and data.get(field):
            found[f"data.{field}"] = record_files.find(data[field])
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
