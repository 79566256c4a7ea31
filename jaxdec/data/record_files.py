"""Reads records from JSON Lines, JSON and Parquet files, and tells where each one is."""

import glob
import json
import os
import pathlib
import re
from collections.abc import Iterator, Sequence
from typing import Any

from jaxdec import storage
from jaxdec.errors import DataError
from jaxdec.topology import text_files

Files = storage.PathLike | Sequence[storage.PathLike]

_SUFFIXES = {".json", ".jsonl", ".ndjson", ".parquet"}
# Concatenating files leaves byte-order marks, and on Windows a Ctrl-Z, between their records.
_BETWEEN = re.compile(r"[\s,\ufeff\x1a]*")


def find(files: Files) -> list[pathlib.Path]:
    """Returns the paths of some files, folders or glob patterns, in a list or separated by commas.

    Raises:
      DataError: One of them matches no file.
    """
    if isinstance(files, str | os.PathLike):
        text = os.path.expanduser(files)
        files = [text] if os.path.exists(text) else [each.strip() for each in text.split(",")]
    paths = []
    for each in files:
        path = storage.local_path(each, "data.files")
        if path.is_dir() and each:
            found = [x for x in path.rglob("[!.]*") if _SUFFIXES & {*map(str.lower, x.suffixes)}]
            found = [x for x in found if "/." not in x.relative_to(path).as_posix()]
        else:
            found = [path] if path.exists() else list(map(pathlib.Path, glob.glob(str(path))))
        if not (found := sorted(filter(pathlib.Path.is_file, found))):
            raise DataError(
                f"{os.fspath(each)!r} matches no JSON Lines, JSON or Parquet file; check the path"
            )
        paths += found
    return list(dict.fromkeys(paths))


def read(path: pathlib.Path) -> Iterator[tuple[str, Any]]:
    """Yields the place of each record, such as "chats.jsonl, line 3", and the record.

    The format is recognized by the content.

    Raises:
      DataError: The file cannot be read or parsed.
    """
    try:
        with open(path, "rb") as file:
            is_parquet = file.read(4) == b"PAR1"
        yield from _parquet(path) if is_parquet else _json(path)
    except OSError as error:
        raise DataError(f"{path} cannot be read ({error}); check the file") from error
    except ValueError as error:
        raise DataError(str(error)) from error


def _parquet(path: pathlib.Path) -> Iterator[tuple[str, Any]]:
    import pyarrow.parquet

    try:
        with pyarrow.parquet.ParquetFile(path) as file:
            rows = (row for batch in file.iter_batches(1024) for row in batch.to_pylist())
            for number, row in enumerate(rows, 1):
                yield f"{path}, row {number}", row
    except pyarrow.ArrowException as error:
        raise ValueError(f"{path} is truncated or corrupt ({error}); copy it again") from error


def _json(path: pathlib.Path) -> Iterator[tuple[str, Any]]:
    """Parses a sequence of JSON values, which may be in an array and may span several lines."""
    text, decoder = text_files.read(path), json.JSONDecoder()
    line, start, end, in_array, count = 1, 0, 0, False, 0
    is_one_line = "\n" not in text.strip()  # As json.dump writes an array.
    while (following := _BETWEEN.match(text, end).end()) < len(text):  # type: ignore[union-attr]
        line, start = line + text.count("\n", start, following), following
        if text[start] == "[]"[in_array]:
            end, in_array = start + 1, not in_array
            continue
        count += 1
        place = f"{path}, line {line}" + f", record {count}" * (in_array and is_one_line)
        try:
            record, end = decoder.raw_decode(text, start)
        except json.JSONDecodeError as error:
            raise ValueError(
                f"{place}: the record that starts here is not valid JSON ({error.msg} "
                f"at line {error.lineno}, column {error.colno}); repair or remove it"
            ) from error
        yield place, record
    if in_array:
        raise ValueError(f"{path} ends inside its JSON array, after line {line}; copy it again")
