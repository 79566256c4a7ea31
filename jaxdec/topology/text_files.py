"""Text files as people save them: in UTF-8 or UTF-16, with a byte-order mark or without, packed."""

import bz2
import codecs
import gzip
import io
import lzma
import os
import pathlib
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

COMPRESSED: dict[str, Callable[..., Any]] = {".bz2": bz2.open, ".gz": gzip.open, ".xz": lzma.open}
_MARKS = {  # the longer first: UTF-32's begins with that of UTF-16
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}


def lines(path: str | os.PathLike[str]) -> Iterator[str]:
    r"""The lines of a text, one after the other; only \n ends one, and stays with it.

    A code page such as Latin-1 is not guessed: no file says which one it has.

    Raises:
      ValueError: it is neither UTF-8 nor, by its first bytes, UTF-16 or UTF-32; or is packed and
        damaged.
      OSError: it cannot be read.
    """
    path = pathlib.Path(path).expanduser()
    with COMPRESSED.get(path.suffix, open)(path, "rb") as file:
        try:
            encoding = _encoding(file.read(4))
            file.seek(0)
            decoded = io.TextIOWrapper(file, encoding, newline="\n")
            try:
                yield from decoded
            except UnicodeDecodeError as error:
                file.seek(0)
                where = _undecodable(file) if encoding.startswith("utf-8") else error.reason
                raise ValueError(
                    f"{path} is no {encoding[:6].upper()} text ({where}); convert it, such as by "
                    "iconv -f latin1 -t utf-8"
                ) from error
        except (EOFError, lzma.LZMAError, zlib.error) as error:
            raise ValueError(f"{path} is truncated or corrupt ({error}); copy it again") from error


def read(path: str | os.PathLike[str]) -> str:
    """All of a text; it raises what `lines` does."""
    return "".join(lines(path))


def _encoding(head: bytes) -> str:
    r"""That of a file which begins so: by its mark, or where half of its first letter is zero.

    >>> _encoding(b"\xff\xfeH\0"), _encoding(b"H\0e\0"), _encoding(b"Hell")
    ('utf-16', 'utf-16-le', 'utf-8')
    """
    for mark, encoding in _MARKS.items():
        if head.startswith(mark):
            return encoding
    if 0 in head[:2]:
        return "utf-16-le" if head[0] else "utf-16-be"
    return "utf-8"


def _undecodable(file: Iterable[bytes]) -> str:
    """The first line that is no UTF-8, and what stands there."""
    for number, line in enumerate(file, 1):
        try:
            line.decode()
        except UnicodeDecodeError as error:
            near = line[max(error.start - 10, 0) : error.end + 10]
            return f"line {number}: {near.decode(errors='replace').strip()!r}"
    return "its end"
