"""Reads tables, whose cells are separated by commas, semicolons, tabs, bars or spaces."""

import csv
import functools
import itertools
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

from jaxdec import limits
from jaxdec.errors import DataError
from jaxdec.files import text

SPREADSHEET_ERROR = r"#(DIV/0!|N/A|NAME\?|NULL!|NUM!|REF!|VALUE!)"
DECIMAL_COMMA = re.compile(r"[-+]?\d+,\d+([eE][-+]?\d+)?")
_NO_SEPARATOR = "\ud800"  # Decoded text never has this half of a character.
_TITLE_ROWS = 50  # At most this many rows precede a table's header.


class NoHeaderError(DataError):
    """No row of a table has the names that are needed."""


def separator_of(line: str) -> str:
    """Returns the separator in a line of names or numbers. A space stands for any white space.

    >>> [separator_of(line) for line in ("1,0,0", "0,5;0,5", "0,5 0,5", '"a;b" c')]
    [',', ';', ' ', ' ']
    """
    unquoted = re.sub(r'"[^"]*"', "x", line).strip()
    if re.search(r"[^,;\s] *\t\s*[^,;\s]", unquoted):
        return "\t"
    first, *others = words = unquoted.split() or [""]
    is_numeric = len(others) > 1 or (others and re.fullmatch(r"[-+\d.,eE]+", first))
    if is_numeric and all(DECIMAL_COMMA.fullmatch(x) for x in words if re.search("[,;]", x)):
        return " "
    return next((mark for mark in ";," if mark in unquoted), " ")


def split(line: str, separator: str) -> list[str]:
    """Returns the cells of a line of names or numbers, without padding or empty ones at its end."""
    line = " ".join(line.split()) if separator == " " else line
    cells: list[str] = next(_reader([line], delimiter=separator, skipinitialspace=True), [])
    cells = [cell.strip("\ufeff\x1a").strip() for cell in cells]
    while cells and not cells[-1]:
        cells.pop()
    return cells


def records(
    path: text.Path, is_header: Callable[[Collection[str]], bool]
) -> Iterator[tuple[int, dict[str, str], float]]:
    """Yields each row's line number, its cells by column, and the share that has been read.

    Raises:
      DataError: The table has no header, or a row does not fit it.
    """
    skipped, header, dialect = _header(path, is_header)
    if repeated := [name for name in header if name and header.count(name) > 1]:
        raise DataError(f"{path} has several columns named {repeated[0]!r}; rename all but one")
    names = [name or f"column {i}" for i, name in enumerate(header, 1)]
    delimiter = dialect["delimiter"]
    if delimiter in ("\t", _NO_SEPARATOR) and _is_unquoted(path, skipped, len(names), delimiter):
        dialect = {"delimiter": delimiter, "quoting": csv.QUOTE_NONE}
    has_bare_ends = functools.cache(lambda: _has_bare_ends(path))  # Few files need this pass.
    with text.opened(path, "") as file:
        for number, cells in _rows(path, file, skipped, **dialect):
            if not "".join(cells).strip() or _names(cells) == header:  # Joined files repeat it.
                continue
            if any(map(str.strip, cells[len(names) :])):
                raise DataError(
                    f"{path}, line {number}: the row has {len(cells)} cells, but the header has "
                    f"{len(names)} names; put text that contains {delimiter!r} in "
                    "double quotes"
                )
            if any("\r" in x for x in cells) and not has_bare_ends():
                cells = [re.sub(r"\r\r?\n|\r", "\n", x) for x in cells]
            yield number, dict(zip(names, cells, strict=False)), file.progress()


def _header(
    path: text.Path, is_header: Callable[[Collection[str]], bool]
) -> tuple[int, list[str], dict[str, Any]]:
    """Returns the header's line number and names, and the dialect that reveals it."""
    widest: list[str] = []
    for number, line in enumerate(itertools.islice(text.lines(path), _TITLE_ROWS), 1):
        options = {separator: _names(split(line, separator)) for separator in ",;\t|"}
        separator, names = max(options.items(), key=lambda x: (is_header(x[1]), len(x[1])))
        if is_header(names):
            # A table of one column has no separator, and its text may have unquoted ones.
            delimiter = separator if separator in line else _NO_SEPARATOR
            is_spaced = f"{delimiter} " in line
            return number, names, {"delimiter": delimiter, "skipinitialspace": is_spaced}
        widest = widest if len(widest) > 1 else list(filter(None, names))
    raise NoHeaderError(
        f"{path} has no header with the usual names, but begins with {widest!r:.200}"
    )


def _names(cells: list[str]) -> list[str]:
    names = [cell.strip('\ufeff \t\xa0"') for cell in cells]
    return names[: max((i for i, name in enumerate(names, 1) if name), default=0)]


def _has_bare_ends(path: text.Path) -> bool:
    """Returns whether a line ends in a bare line feed. Carriage returns are then a cell's own."""
    return any(x[-1] == "\n" and x[-2:] != "\r\n" for x in text.lines(path, ""))


def _is_unquoted(path: text.Path, skipped: int, width: int, delimiter: str) -> bool:
    """Returns whether the quotation marks of TSV are just text, as many programs write it.

    They are if they are not valid as quoting, or if they join lines that are all rows themselves.
    """

    def is_row(line: str) -> bool:
        is_indented = width == 2 and line.startswith("\t")
        return 0 < line.count("\t") < width and not is_indented

    joins = False
    try:
        for _, cells in _rows(path, text.lines(path, ""), skipped, delimiter=delimiter):
            joins |= len(cells) > width or "\t" in "".join(cells)
    except DataError:  # If the text itself is at fault, reading it without quoting fails too.
        return True
    body = itertools.islice(text.lines(path), skipped, None)
    return joins and all(is_row(line) for line in body if line.strip())


def _reader(lines: Iterable[str], **dialect: Any) -> Any:
    csv.field_size_limit(limits.RECORD.most)  # The module has one limit for all of its readers.
    return csv.reader(lines, **dialect)


def _rows(
    path: text.Path, lines: Iterable[str], skipped: int, **dialect: Any
) -> Iterator[tuple[int, list[str]]]:
    """Yields the first line's number and the cells of each row after `skipped` lines."""
    body = (line for line in itertools.islice(lines, skipped, None) if line != "\x1a")
    reader, number = _reader(body, strict=True, **dialect), skipped + 1
    try:
        for cells in reader:
            yield number, cells
            number = skipped + reader.line_num + 1
    except csv.Error as error:
        raise DataError(
            f"{path}, line {number}: the row that starts here has a stray quotation mark "
            f"({error}); put the cell in double quotes, and write those inside it twice"
        ) from error
