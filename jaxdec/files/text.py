"""Opens a text file, which may be compressed, and may be in any encoding of Unicode."""

import contextlib
import io
import json
import os
import pathlib
from collections.abc import Iterator
from typing import Any

from jaxdec import limits
from jaxdec.errors import DataError

Path = str | os.PathLike[str]

COMPRESSED = (".bz2", ".gz", ".xz", ".zst", ".zstd")
BLOCK = 2**15  # characters
_OTHER_FORMATS = {
    b"PK\x03\x04": "an archive, such as .zip, .npz or .xlsx; unpack it, or save it as CSV",
    b"\xd0\xcf\x11\xe0": "a workbook; save it as CSV",
    b"%PDF": "a PDF file; save its text as a .txt file",
    b"version https://git-lfs": "a pointer of Git LFS; run `git lfs pull`",
}


class TextFile:
    """The text in a binary file. Iterating yields its lines, with their endings.

    Legacy encodings such as Latin-1 are refused, because they cannot be told apart.

    Args:
      name: The file's name in errors.
      raw: The binary file.
      newline: As for `open`.

    Raises:
      DataError: The file is damaged or no Unicode text, or a line is too long.
    """

    def __init__(self, name: Path, raw: io.BufferedReader, newline: str | None = None):
        import xopen

        self.name, self._raw, self._line = name, raw, 1
        with self._explained():
            content: Any = xopen.xopen(raw, "rb", threads=0)
            head = content.peek(1024)[:1024]
        for start, what in _OTHER_FORMATS.items():
            if head.startswith(start):
                raise DataError(f"{name} is {what}")
        if bytes(16) in head:
            raise DataError(f"{name} is not text; unpack it, or save it as text")
        self._text = io.TextIOWrapper(content, json.detect_encoding(head), newline=newline)

    def __iter__(self) -> Iterator[str]:
        with self._explained():
            while line := self._text.readline(limits.RECORD.most + 1):
                if len(line) > limits.RECORD.most:
                    raise limits.RECORD.error(f"{self.name}, line {self._line}", "split it")
                self._line += 1
                yield line

    def read(self, size: int = BLOCK) -> str:
        """Returns the next `size` characters, or those that are left."""
        with self._explained():
            block = self._text.read(size)
        self._line += block.count("\n")
        return block

    def progress(self) -> float:
        """Returns the share of the file that has been read."""
        return self._raw.tell() / max(os.fstat(self._raw.fileno()).st_size, 1)

    def close(self) -> None:
        self._text.close()

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except UnicodeDecodeError as error:
            before, after = error.object[: error.start], error.object[error.start :]
            near = before[-20:].rpartition(b"\n")[2] + after[:20].partition(b"\n")[0]
            line = self._line + before.count(b"\n")
            raise DataError(
                f"{self.name} is not {error.encoding.upper()} text (line {line}: "
                f"{near.decode(errors='replace')!r}); convert it, for example with iconv -f latin1 "
                "-t utf-8"
            ) from error
        except (DataError, MemoryError):
            raise
        except Exception as error:  # Each decompressor has an exception type of its own.
            raise DataError(
                f"{self.name} is truncated or corrupt ({error}); copy it again"
            ) from error


@contextlib.contextmanager
def opened(path: Path, newline: str | None = None) -> Iterator[TextFile]:
    """Opens a user's text file. See `TextFile`."""
    with binary(path) as raw, contextlib.closing(TextFile(path, raw, newline)) as file:
        yield file


def binary(path: Path) -> io.BufferedReader:
    """Opens a user's file for its bytes, or raises a `DataError`."""
    try:
        return open(pathlib.Path(path).expanduser(), "rb")
    except OSError as error:
        raise DataError(f"{path} cannot be read ({error.strerror}); check the file") from error


def begins(path: Path, mark: bytes | tuple[bytes, ...]) -> bool:
    """Returns whether a file begins with the mark of a binary format."""
    with binary(path) as file:
        return file.read(16).startswith(mark)


def head(path: Path) -> str:
    """Returns the beginning of a text file."""
    with opened(path) as file:
        return file.read()


def lines(path: Path, newline: str | None = None) -> Iterator[str]:
    """Yields the lines of a text file, with their endings."""
    with opened(path, newline) as file:
        yield from file


def read(path: Path, limit: limits.Limit = limits.RECORD) -> str:
    """Returns the whole text of a file, or raises a `DataError` if it exceeds `limit`."""
    blocks = []
    with opened(path) as file:
        for block in iter(file.read, ""):
            blocks.append(block)
            if (len(blocks) - 1) * BLOCK + len(block) > limit.most:
                raise limit.error(str(path), "split it")
    return "".join(blocks)
