"""Streams the documents of text, JSON Lines and Parquet files, in pieces of bounded size."""

import bz2
import contextlib
import functools
import gzip
import io
import itertools
import json
import lzma
import pathlib
import re
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, NamedTuple

from jaxdec.data import record_readers
from jaxdec.data.record_readers import Record
from jaxdec.errors import DataError

PIECE = 2**15  # The most characters of a piece.
ZSTD = (".zst", ".zstd")
_ROWS = 256  # The most rows of a Parquet file that are read at once,
_ROW_BYTES = 2**20  # and about the most bytes.
_JSON_OBJECT = re.compile(r'\s*\{\s*"')
_SURROGATE = re.compile("[\ud800-\udfff]")
# Tokenizers start a new token at a space between two words, and mostly at the start of a line.
_CUTS = [re.compile(cut, re.DOTALL) for cut in (r".*\S(?= \S)", r".*\n(?=\S)", r".*\S(?=\s)")]


class Piece(NamedTuple):
    """A part of a document. A document is a text file, or one record of another file."""

    text: str
    is_first: bool  # Whether the document begins here.
    is_last: bool
    is_separable: bool  # Whether it may go to another split than the piece before it.
    progress: float  # The share of the file that has been read.


def read(path: pathlib.Path, column: str, size: int = PIECE) -> Iterator[Piece]:
    """Yields the pieces of a file's documents. Documents without text are left out.

    JSON arrays and CSV files are read whole. Of other files, at most one record or a few Parquet
    pages are in memory.

    Args:
      path: The file, which may be compressed.
      column: The field of a record that holds its text.
      size: The most characters in a piece of a text file.

    Raises:
      DataError: The file cannot be read, or a record has no text in `column`.
    """
    try:
        if record_readers.is_parquet(path):
            yield from _of_records(path, _parquet(path, column), column)
        elif (form := _form(path, column)) == "whole":
            yield from _of_records(path, _whole(path, column), column)
        else:
            with _opened(path) as (file, progress):
                if form == "lines":
                    yield from _of_records(path, _json_lines(path, file, progress), column)
                    return
                blocks = iter(functools.partial(file.read, size), "")
                for i, (text, is_last) in enumerate(_cut(blocks, size)):
                    if text.strip() or i > 0 or not is_last:
                        yield Piece(text, i == 0, is_last, True, progress())
    except (EOFError, OSError, lzma.LZMAError, zlib.error) as error:
        raise DataError(f"{path} cannot be read ({error}); check or copy it again") from error
    except UnicodeError as error:
        raise DataError(
            f"{path} is not UTF-8 text ({_excerpt(error)}); convert it, for example with "
            "iconv -f latin1 -t utf-8"
        ) from error
    except ValueError as error:
        raise DataError(str(error)) from error


def _excerpt(error: UnicodeError) -> str:
    if not isinstance(error, UnicodeDecodeError):
        return str(error)
    return f"at {error.object[max(error.start - 20, 0) : error.end + 20]!r}"


def _cut(blocks: Iterable[str], size: int) -> Iterator[tuple[str, bool]]:
    """Yields a text in pieces of at most `size` characters, and whether each is the last.

    >>> list(_cut(["one two th", "ree"], size=9))
    [('one two', False), (' three', True)]
    """
    rest = ""
    for block in blocks:
        text = rest + block
        start = 0
        while len(text) - start > size:
            found = (cut.match(text, start, start + size) for cut in _CUTS)
            end = next((each.end() for each in found if each), start + size)
            yield text[start:end], False
            start = end
        rest = text[start:]
    yield rest, True


@contextlib.contextmanager
def _opened(path: pathlib.Path) -> Iterator[tuple[io.TextIOWrapper, Callable[[], float]]]:
    """Yields a decoded file, and a function that returns the share that has been read."""
    size = max(path.stat().st_size, 1)
    with open(path, "rb") as raw:
        content = _decompressed(raw)
        encoding = json.detect_encoding(content.peek(4)[:4])
        with io.TextIOWrapper(content, encoding) as file:
            yield file, lambda: raw.tell() / size


def _decompressed(raw: io.BufferedReader) -> Any:
    head = raw.peek(10)
    if head.startswith(b"\x1f\x8b"):
        return gzip.open(raw)
    if head.startswith(b"\xfd7zXZ"):
        return lzma.open(raw)
    if re.match(rb"BZh\d(1AY|\x17rE)", head):
        return bz2.open(raw)
    if re.match(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", head):
        import pyarrow

        return io.BufferedReader(pyarrow.CompressedInputStream(raw, "zstd"))
    return raw


def _form(path: pathlib.Path, column: str) -> str:
    """Returns "text", "lines" for JSON Lines, or "whole" for records that cannot be streamed."""
    kind = record_readers.kind(path)
    with _opened(path) as (file, _):
        lines = filter(str.strip, iter(functools.partial(file.readline, PIECE), ""))
        first = next(lines, "")
        if "\0" * 4 in first[:1024]:
            raise ValueError(f"{path} is not text; unpack it, or save it as JSON Lines or Parquet")
        if kind == "table":
            return "whole"
        if not _JSON_OBJECT.match(first):
            return "whole" if kind == "json" else "text"
        if kind == "text":
            return "lines" if json.dumps(column) in first else "text"
        # A single object may wrap the records, as in {"data": [...]}.
        is_ended = first.endswith("\n") or any(line.endswith("\n") for line in lines)
        is_single = not (is_ended and next(lines, ""))
        return "whole" if is_single and path.suffix not in ZSTD else "lines"


def _of_records(path: pathlib.Path, records: Iterable[Record], column: str) -> Iterator[Piece]:
    for place, fields, progress, _ in records:
        text = fields.get(column) if isinstance(fields, dict) else None
        if not isinstance(text, str):
            text = _text(f"{path}, {place}", fields, column)
        if not text.isascii():
            text = _encodable(text)
        if not text or text.isspace():
            continue
        parts = _cut([text], PIECE) if len(text) > PIECE else [(text, True)]
        for i, (part, is_last) in enumerate(parts):
            yield Piece(part, i == 0, is_last, i == 0, progress)


def _text(where: str, fields: Any, column: str) -> str:
    """Returns the text of a record that does not simply have a string under the name `column`."""
    if not isinstance(fields, dict):
        raise ValueError(f'{where} is {fields!r:.60}; write objects such as {{"text": "..."}}')
    text = fields[_named(where, fields, column)]
    if isinstance(text, bytes):
        return text.decode()
    if not isinstance(text, str | None):
        raise ValueError(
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


def _named(where: object, names: Collection[str], column: str) -> str:
    """Returns the name that is `column`, apart from case and padding."""
    if len(found := [column] if column in names else _matching(names, column)) != 1:
        raise ValueError(
            f"{where} has no column {column!r}, but {list(names)!r:.200}; name the one that holds "
            "the text with --column"
        )
    return found[0]


def _json_lines(
    path: pathlib.Path, file: io.TextIOWrapper, progress: Callable[[], float]
) -> Iterator[Record]:
    decoder = json.JSONDecoder()
    share = 0.0
    for number, line in enumerate(file, 1):
        if number % _ROWS == 0 or len(line) > PIECE:  # It takes a system call.
            share = progress()
        end = 0
        while (start := record_readers.next_value(line, end)) < len(line):
            try:
                fields, end = decoder.raw_decode(line, start)
            except json.JSONDecodeError as error:
                raise ValueError(
                    f"{path}, line {number} is not valid JSON ({error.msg}: column {error.colno}); "
                    "write one whole object on each line"
                ) from error
            yield Record(f"line {number}", fields, share)


def _parquet(path: pathlib.Path, column: str) -> Iterator[Record]:
    import pyarrow.parquet

    try:
        # Without a buffer's size, pyarrow reads a row group's whole column at once.
        with pyarrow.parquet.ParquetFile(path, buffer_size=_ROW_BYTES, pre_buffer=False) as file:
            name = _named(path, file.schema_arrow.names, column)
            count = file.metadata.num_rows
            groups = map(file.metadata.row_group, range(file.metadata.num_row_groups))
            size = sum(group.total_byte_size for group in groups)
            rows = max(1, min(_ROWS, _ROW_BYTES * count // max(size, 1)))
            batches = file.iter_batches(rows, columns=[name], use_threads=False)
            texts = itertools.chain.from_iterable(x.column(0).to_pylist() for x in batches)
            for number, text in enumerate(texts, 1):
                yield Record(f"row {number}", {column: text}, number / count)
    except MemoryError:  # That of pyarrow is also an ArrowException.
        raise
    except pyarrow.ArrowException as error:
        raise ValueError(f"{path} is truncated or corrupt ({error}); copy it again") from error


def _whole(path: pathlib.Path, column: str) -> Iterator[Record]:
    try:
        yield from record_readers.read(path, lambda names: bool(_matching(names, column)))
    except record_readers.NoHeaderError as error:
        raise ValueError(
            f"{path} has no column {column!r}; name the one that holds the text with --column"
        ) from error
