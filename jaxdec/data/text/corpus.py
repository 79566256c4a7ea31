"""Streams the documents of text, JSON Lines and Parquet files, in pieces of bounded size."""

import contextlib
import functools
import pathlib
import re
from collections.abc import Collection, Iterable, Iterator
from typing import Any, NamedTuple

from jaxdec.data import record_readers
from jaxdec.data.pieces import PIECE, cut
from jaxdec.data.record_readers import RawRecord
from jaxdec.errors import DataError
from jaxdec.files import tables
from jaxdec.files.text import opened

_SURROGATE = re.compile("[\ud800-\udfff]")


class Piece(NamedTuple):
    """A part of a document. A document is a text file, or one record of another file."""

    text: str
    is_first: bool  # Whether the document begins here.
    is_last: bool
    is_file: bool  # Whether the document is a whole file, which the splits may share.
    progress: float  # The share of the file that has been read.


def read(path: pathlib.Path, column: str, size: int = PIECE) -> Iterator[Piece]:
    """Yields the pieces of a file's documents. Documents without text are left out.

    Args:
      path: The file, which may be compressed.
      column: The field of a record that holds its text.
      size: The most characters in a piece of a text file.

    Raises:
      DataError: The file cannot be read, or a record has no text in `column`.
    """

    def is_record(names: Collection[str]) -> bool:
        return bool(_matching(names, column))

    if record_readers.format_of(path, is_record) in ("text", None):
        with opened(path) as file:
            blocks = iter(functools.partial(file.read, size), "")
            for i, (text, is_last) in enumerate(cut(blocks, size)):
                if text.strip() or i > 0 or not is_last:
                    yield Piece(text, i == 0, is_last, True, file.progress())
        return
    try:
        yield from _of_records(path, record_readers.read(path, is_record, one_column=True), column)
    except tables.NoHeaderError as error:
        raise DataError(f"{error}; name the column that holds the text with --column") from error


def _of_records(path: pathlib.Path, records: Iterable[RawRecord], column: str) -> Iterator[Piece]:
    for place, fields, progress in records:
        text = fields.get(column) if isinstance(fields, dict) else None
        if not isinstance(text, str):
            text = _text(f"{path}, {place}", fields, column)
        if not text.isascii():
            text = _encodable(text)
        if not text or text.isspace():
            continue
        for i, (part, is_last) in enumerate(cut([text])):
            yield Piece(part, i == 0, is_last, False, progress)


def _text(where: str, fields: Any, column: str) -> str:
    """Returns the text of a record that does not simply have a string under the name `column`."""
    if not isinstance(fields, dict):
        raise DataError(f'{where} is {fields!r:.60}; write objects such as {{"text": "..."}}')
    if len(found := [column] if column in fields else _matching(fields, column)) != 1:
        raise DataError(
            f"{where} has no column {column!r}, but {list(fields)!r:.200}; name the one that holds "
            "the text with --column"
        )
    if isinstance(text := fields[found[0]], bytes):
        with contextlib.suppress(UnicodeDecodeError):
            return text.decode()
    if not isinstance(text, str | None):
        raise DataError(
            f"{where}: {column!r} is {text!r:.60}, which is not text; name another --column"
        )
    return text or ""


def _encodable(text: str) -> str:
    """Replaces half characters, which JSON has where a string was truncated in UTF-16."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return _SURROGATE.sub("\ufffd", text)
    return text


def _matching(names: Iterable[str], column: str) -> list[str]:
    return [name for name in names if name.strip().lower() == column.lower()]
