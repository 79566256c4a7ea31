"""Reads JSON and JSON Lines."""

import json
import re
from collections.abc import Iterator
from typing import Any

from jaxdec import limits
from jaxdec.errors import DataError
from jaxdec.files import text

# Concatenating files leaves byte-order marks, and on Windows a Ctrl-Z, between their records.
_BETWEEN = re.compile(r"[\s,\ufeff\x1a]*")
_LONGEST_WORD = 16  # Such as -Infinity, or an escaped character.


def document(path: text.Path) -> Any:
    """Returns the only value in a file, such as a profile, or raises a ValueError."""
    try:
        return json.loads(text.read(path, limits.WHOLE_FILE))
    except RecursionError:
        raise limits.NESTING.error(str(path), "flatten it") from None


def values(file: text.TextFile) -> Iterator[tuple[str, Any]]:
    """Yields the place and content of each value, of which only one is in memory at a time.

    The values may be in an array, and may span several lines or share one.

    Raises:
      DataError: A value is invalid, too long or too deeply nested.
    """
    decoder = json.JSONDecoder()
    buffer, start, end, has_ended = "", 0, 0, False
    line, last_line, count, in_array = 1, 0, 0, False
    while True:
        following = _BETWEEN.match(buffer, end).end()  # type: ignore[union-attr]
        line += buffer.count("\n", start, following)
        start = end = following
        if buffer.startswith("[]"[in_array], start):
            end, in_array, last_line = start + 1, not in_array, line
            continue
        if has_ended and start == len(buffer):
            break
        place = f"line {line}" + f", record {count + 1}" * (line == last_line)
        try:
            value, end = decoder.raw_decode(buffer, start)
        except RecursionError:
            raise limits.NESTING.error(f"{file.name}, {place}", "flatten it") from None
        except json.JSONDecodeError as error:
            if has_ended or not _may_go_on(error):
                at = line + buffer.count("\n", start, error.pos)
                raise DataError(
                    f"{file.name}, {place}: the record that starts here is not valid JSON "
                    f"({error.msg.removesuffix(' at')} in line {at}); repair or remove it"
                ) from None
        else:
            if _depth(value) > limits.NESTING.most:
                raise limits.NESTING.error(f"{file.name}, {place}", "flatten it")
            count, last_line = count + 1, line
            yield place, value
            continue
        if (size := len(buffer) - start) >= limits.RECORD.most:
            remedy = "split it, or write one record on each line"
            raise limits.RECORD.error(f"{file.name}, {place}", remedy)
        buffer = buffer[start:] + file.read(min(max(size, text.BLOCK), limits.RECORD.most - size))
        start, end, has_ended = 0, 0, len(buffer) == size
    if in_array:
        raise DataError(f"{file.name} ends inside its JSON array, in line {line}; copy it again")


def _may_go_on(error: json.JSONDecodeError) -> bool:
    """Returns whether the text that follows could complete a value."""
    return error.msg.startswith("Unterminated") or error.pos > len(error.doc) - _LONGEST_WORD


def _depth(value: Any) -> int:
    depth, level = 0, [value]
    while level := [x for x in level if isinstance(x, dict | list)]:
        level = [y for x in level for y in (x.values() if isinstance(x, dict) else x)]
        depth += 1
    return depth
