"""The binary formats: a message of arrays, and a request for a part of one.

A message is a header followed by the arrays' bytes. It does not describe the arrays. The reader
knows their shapes and dtypes from its own model, so a sender cannot make it allocate anything.
"""

import contextlib
import enum
import math
import os
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from jaxdec.contrib.peers.protocol.records import MessageError
from jaxdec.errors import CheckpointError

_MAGIC = b"jaxdec"
FORMAT = 1
_HEADER = struct.Struct("<6sHQd")  # The magic, the format and the fields of `Header`.
_REQUEST = struct.Struct("<H?QQQ")
ALIGNMENT = 64  # Arrays are aligned so that XLA can use the mapped file without a copy.
REQUEST_BYTES = _REQUEST.size


class Header(NamedTuple):
    """The round of a message, and the size of its sender's largest recent update."""

    round: int
    largest_update: float = 0.0


class Spec(NamedTuple):
    """What a reader expects of one array. `is_finite` rejects NaN and infinity."""

    shape: tuple[int, ...]
    dtype: np.dtype
    is_finite: bool = True

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize


def spec_of(array: np.ndarray) -> Spec:
    """Returns what to expect of other peers' arrays. A mask with ∞ here may have it there too."""
    return Spec(array.shape, array.dtype, _is_finite(array))


def size(specs: Sequence[Spec]) -> int:
    """Returns the number of bytes in a message."""
    return ALIGNMENT + sum(_padded(spec.nbytes) for spec in specs)


@contextlib.contextmanager
def writing(path: str, keeps: bool = False) -> Iterator[BinaryIO]:
    """Opens a temporary file for a message. With `keeps`, what the file already holds stays.

    Raises:
      CheckpointError: Its disk is full.
    """
    try:
        with open(path, "r+b") if keeps and os.path.exists(path) else open(path, "wb") as file:
            yield file
    except OSError as error:
        raise CheckpointError(
            f"cannot write {path}: {error.strerror}; set TMPDIR to a folder with more space"
        ) from error


def write(path: str, header: Header, arrays: Iterable[Any]) -> list[Spec]:
    """Writes a message to a file, and returns what reading it should expect."""
    specs = []
    with writing(path) as file:
        file.write(_HEADER.pack(_MAGIC, FORMAT, *header).ljust(ALIGNMENT, b"\0"))
        for array in map(np.asarray, arrays):
            specs.append(spec_of(array))
            file.write(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
            file.write(bytes(-array.nbytes % ALIGNMENT))
    return specs


def read(path: str, specs: Sequence[Spec]) -> tuple[Header, list[np.ndarray]]:
    """Returns the header and the arrays of a message. They map the file, which may then be deleted.

    Raises:
      MessageError: The message has another size or version, or values that are not finite.
    """
    if (found := os.path.getsize(path)) != size(specs):
        raise MessageError(f"it has {found} bytes instead of {size(specs)}")
    content = np.asarray(np.memmap(path, np.uint8, "r"))
    header = header_of(content.data)
    arrays = []
    offset = ALIGNMENT
    for spec in specs:
        arrays.append(content[offset : offset + spec.nbytes].view(spec.dtype).reshape(spec.shape))
        offset += _padded(spec.nbytes)
        if spec.is_finite and not _is_finite(arrays[-1]):
            raise MessageError("it has values that are not finite")
    return header, arrays


def header_of(content: bytes | memoryview) -> Header:
    """Returns the header with which a message begins, or raises `MessageError`."""
    magic, version, *fields = _HEADER.unpack_from(content)
    if (magic, version) != (_MAGIC, FORMAT):
        raise MessageError(f"it is not a message of format {FORMAT}")
    return Header(*fields)


def _padded(count: int) -> int:
    return count + -count % ALIGNMENT


def _is_finite(array: np.ndarray) -> bool:
    return array.dtype.kind in "iub" or bool(np.isfinite(array).all())


class BytesRequest(NamedTuple):
    """Asks a peer for `length` bytes of a message, from `offset` on.

    `number` is the round of a model. With `is_state`, it is a joiner's name for a copy of the
    peer's state. See `jaxdec.contrib.peers.protocol.offers`.
    """

    is_state: bool
    number: int
    offset: int
    length: int

    def encode(self) -> bytes:
        return _REQUEST.pack(FORMAT, *self)

    @classmethod
    def parse(cls, content: bytes) -> "BytesRequest":
        """Returns the request in `content`, or raises `MessageError`."""
        if len(content) != REQUEST_BYTES or _REQUEST.unpack(content)[0] != FORMAT:
            raise MessageError(f"it is not a request of format {FORMAT}")
        return cls(*_REQUEST.unpack(content)[1:])


class Reply(bytes, enum.Enum):
    """The first byte of the answer to a request. After `DATA` come the requested bytes."""

    DATA = b"D"
    NOT_YET = b"N"
    BUSY = b"B"
    GONE = b"G"
