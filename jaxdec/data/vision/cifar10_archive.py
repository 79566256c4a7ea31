"""Reads the Python or the binary version of CIFAR-10's archive."""

import gzip
import io
import pathlib
import pickle
import tarfile
import zlib
from typing import Any

import numpy as np

from jaxdec.errors import DataError

NAMES = "cifar-10-python.tar.gz or cifar-10-binary.tar.gz"
_BATCHES = {"train": [f"data_batch_{i}" for i in range(1, 6)], "test": ["test_batch"]}
_PIXELS = 3 * 32 * 32


def read(path: pathlib.Path) -> dict[str, np.ndarray]:
    """Returns uint8 [images, 3073] for each split: a label, and then three planes of colour."""
    invalid = (EOFError, gzip.BadGzipFile, pickle.UnpicklingError, tarfile.TarError, zlib.error)
    try:
        content = path.expanduser().read_bytes()
        if content.startswith(b"\x1f\x8b"):
            content = gzip.decompress(content)  # Unlike tarfile, this verifies the checksum.
        with tarfile.open(fileobj=io.BytesIO(content), mode="r:") as archive:
            files = {x.name.rpartition("/")[2]: archive.extractfile(x) for x in archive}
            return {
                split: np.concatenate([_batch(files, name) for name in names])
                for split, names in _BATCHES.items()
            }
    except (*invalid, IsADirectoryError, KeyError, ValueError) as error:
        raise DataError(
            f"--source={path} is not a complete archive of CIFAR-10 ({error}); pass {NAMES}"
        ) from error


def _batch(files: dict[str, Any], name: str) -> np.ndarray:
    if binary := files.get(f"{name}.bin"):
        return np.frombuffer(binary.read(), np.uint8).reshape(-1, 1 + _PIXELS)
    batch = _Unpickler(files[name], encoding="bytes").load()
    pixels = np.frombuffer(batch[b"data"].content, np.uint8).reshape(-1, _PIXELS)
    return np.column_stack([np.array(batch[b"labels"], np.uint8), pixels])


class _PickledArray:
    """Takes the place of a pickled NumPy array, and keeps its bytes."""

    def __init__(self, *_: object):
        self.content = b""

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self.content = state[-1]


class _Unpickler(pickle.Unpickler):
    """Imports nothing, so that an archive cannot run code."""

    def find_class(self, module: str, name: str) -> type:
        return _PickledArray
