"""Reads a folder of .txt or .jsonl files as UTF-8 bytes."""

import pathlib
from collections.abc import Iterator, Mapping

import numpy as np

from jaxdec.errors import DataError
from jaxdec.files import folders, json_files, text

# Large files are cut into sections, so that a corpus of one file has a test split too.
_SECTIONS = 25
_MIN_SECTION_BYTES, _MAX_SECTION_BYTES = 2**10, 2**24


def listed(source: pathlib.Path) -> dict[str, pathlib.Path]:
    """Returns {relative path: path} for a single file, or for all visible ones in a folder."""
    source = source.expanduser()
    if source.is_file():
        return {source.name: source}
    return {name: source / name for name in sorted(folders.walk(source))}


def is_text(path: pathlib.Path) -> bool:
    """Returns whether `sections` can read a file."""
    return _suffix(path) in (".txt", ".jsonl") and path.is_file()


def sections(paths: Mapping[str, pathlib.Path]) -> Iterator[tuple[str, np.ndarray]]:
    """Yields (file name, bytes) pairs. A large file is yielded in several consecutive pieces.

    Raises:
      DataError: a file cannot be decoded, or a line of a .jsonl file has no "text" string.
    """
    total = sum(path.stat().st_size for path in paths.values())
    size = min(max(total // _SECTIONS, _MIN_SECTION_BYTES), _MAX_SECTION_BYTES)
    for name, path in paths.items():
        pending = bytearray()
        with text.opened(path, newline="") as file:
            for part in _documents(file) if _suffix(path) == ".jsonl" else iter(file.read, ""):
                pending += part.encode(errors="replace")
                while len(pending) >= 2 * size:
                    yield name, np.frombuffer(pending[:size], np.uint8)
                    del pending[:size]
        if pending:
            yield name, np.frombuffer(pending, np.uint8)


def _suffix(path: pathlib.Path) -> str:
    """Returns a file's extension, ignoring a compression suffix: ".txt" for "a.txt.gz"."""
    return (path.with_suffix("") if path.suffix in text.COMPRESSED else path).suffix.lower()


def _documents(file: text.TextFile) -> Iterator[str]:
    for place, fields in json_files.values(file):
        if not (isinstance(fields, dict) and isinstance(fields.get("text"), str)):
            raise DataError(
                f'{file.name}, {place}: {fields!r:.60} has no "text" string; write one JSON object '
                'per line, such as {"text": "..."}'
            )
        yield fields["text"] + "\n"
