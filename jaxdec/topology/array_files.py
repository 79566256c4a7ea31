"""Reads a numeric array from a .npy, .mat or delimited text file."""

import pathlib
import re
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdec import limits
from jaxdec.errors import ConfigError
from jaxdec.files import tables, text
from jaxdec.topology.labels import are_positions

_NUMBER = re.compile(r"[-+]?[\d.,]+([eE][-+]?\d+)?")
# Tells data rows from headers: a cell starts with a number, is missing, or contains a decimal.
_VALUE = re.compile(
    r"""(^|[;,\t])[\s"']*([-+]?[.,]?\d|([-?]*|#.*|n/?a|nan|none|null|[-+]?inf)[\s"']*($|[;,\t]))|\d[.,]\d""",
    re.IGNORECASE,
)
_COMMENT = re.compile(rf"(?!{tables.SPREADSHEET_ERROR})#.*")


class FileArray(NamedTuple):
    """The content of a file."""

    values: np.ndarray
    labels: Sequence[str] = ()  # Those of a square matrix's nodes.
    heading: str = ""  # The text above the numbers.


def load(path: text.Path, *, square: bool = False) -> FileArray:
    """Returns the array in a .npy, .mat or text file. Text is read as a float64 matrix.

    Numbers in a text file are separated by semicolons, tabs, spaces or commas. Decimal commas are
    accepted unless the separator is a comma. Header lines and comments after # are skipped.

    Args:
      path: The file.
      square: Whether a text file holds a square matrix, which may have labels.

    Raises:
      ValueError: If the file cannot be read, contains no numbers, or is ambiguous. For example, a
        file with only "1,5" could hold one number or two.
    """
    path = pathlib.Path(path).expanduser()
    if is_npy(path):
        return FileArray(_array(path))
    if text.begins(path, (b"MATLAB 5.0", b"MATLAB 7.3")):
        return FileArray(_matlab(path))
    return _numbers(path, square)


def is_npy(path: pathlib.Path) -> bool:
    """Returns whether a file is in .npy format, judging by its first bytes."""
    return text.begins(path, b"\x93NUMPY")


def _array(path: pathlib.Path) -> np.ndarray:
    try:
        found = np.load(path, allow_pickle=False)
    except (EOFError, MemoryError, ValueError) as error:
        reason = " ".join(str(error).split())
        raise ValueError(
            f"{path} is not a complete numeric .npy file ({reason}); save it again"
        ) from error
    if found.dtype.kind not in "fiub":
        raise ValueError(f"{path} has dtype {found.dtype}; save an array of real numbers")
    return found


def _matlab(path: pathlib.Path) -> np.ndarray:
    """Returns the only array in a .mat file.

    For a 3-D array, the last axis is moved to the front, so MATLAB's W(:, :, k) becomes W[k].
    """
    import scipy.io
    import scipy.sparse

    remedy = "save it with save('W.mat', 'W', '-v7')"
    unreadable = (scipy.io.matlab.MatReadError, NotImplementedError, zlib.error)
    try:
        variables = scipy.io.loadmat(path, spmatrix=False)
    except (*unreadable, IndexError, OSError, TypeError, ValueError) as error:
        raise ValueError(f"{path} is damaged or in MATLAB's v7.3 format; {remedy}") from error
    arrays = {
        name: x.toarray() if scipy.sparse.issparse(x) else x
        for name, x in variables.items()
        if not name.startswith("__") and x.dtype.kind in "fiub" and x.shape != (1, 1)
    }
    if len(arrays) != 1:
        raise ValueError(f"{path} must hold one real array, but has {list(arrays)}; {remedy}")
    (array,) = arrays.values()
    is_stack = array.ndim == 3 and array.shape[0] == array.shape[1]
    return np.moveaxis(array, 2, 0) if is_stack else array


def _numbers(path: pathlib.Path, square: bool) -> FileArray:
    above: list[str] = []
    body: list[tuple[int, str]] = []
    for number, whole in enumerate(text.read(path, limits.WHOLE_FILE).splitlines(), 1):
        if (line := _COMMENT.sub("", whole).strip().rstrip(";, \t")).strip('";, \t\x1a'):
            if body or _VALUE.search(line):
                body.append((number, line))
            else:
                above.append(line)
    if not body:
        raise ValueError(f"{path} holds no numbers; write one row of numbers per line")
    with_commas = [(number, line) for number, line in body if "," in line]
    if with_commas and all(tables.DECIMAL_COMMA.fullmatch(line) for _, line in with_commas):
        number, line = with_commas[0]
        raise ValueError(
            f"{path}, line {number}: {line!r} may be one number or two; write "
            f"{line.replace(',', '.')} or {line.replace(',', ';')}"
        )
    separator = tables.separator_of(body[0][1])
    grid = [_cells(line, separator) for _, line in body]
    header = _cells(above[-1], separator) if above else []
    grid, labels = _without_labels(path, grid, header) if square else (grid, [])
    rows: list[list[float]] = []
    for (number, line), cells in zip(body[-len(grid) :], grid, strict=True):
        try:
            rows.append([float(cell.replace(",", ".")) for cell in cells])
        except ValueError as error:
            raise ValueError(
                f"{path}, line {number}: cannot parse {line[:60]!r} as numbers"
            ) from error
        if len(cells) != len(rows[0]):
            raise ValueError(
                f"{path}, line {number} has {len(cells)} numbers, but the first row has "
                f"{len(rows[0])}; give all rows the same length"
            )
    return FileArray(np.array(rows), labels, " ".join(above))


def _cells(line: str, separator: str) -> list[str]:
    is_lined_up = separator == "\t" and not re.search(r"[^\W\deE]", line)  # Names may have spaces.
    return tables.split(line, " " if is_lined_up else separator)


def _without_labels(
    path: pathlib.Path, grid: list[list[str]], header: list[str]
) -> tuple[list[list[str]], list[str]]:
    """Splits a square matrix read as text into its cells and its labels, as pandas writes them.

    `grid` holds the cells of each row, and `header` the column labels if they were already split
    off. Labels are removed only if the remaining cells form a square.
    """
    n, width = len(grid) - 1, len(grid[-1])
    has_corner = len(grid[0]) == n or not _NUMBER.fullmatch(grid[0][0])
    if n > 1 and width in (n, n + 1) and has_corner and _are_labels(grid[0][-n:]):
        header, *grid = grid
    index = [row[0] for row in grid]
    if width != len(grid) + 1 or not _are_labels(index):
        return grid, header if len(header) == width and _are_labels(header) else []
    check_labels(str(path), index, header[-len(grid) :])
    return [row[1:] for row in grid], index


def _are_labels(cells: list[str]) -> bool:
    """Returns whether all cells differ, and each is non-numeric text or a non-negative integer."""
    are_names = all(
        re.fullmatch(r"\d+([.,]0*)?", cell) or not _NUMBER.fullmatch(cell) for cell in cells
    )
    return are_names and len(set(cells)) == len(cells)


def check_labels(name: str, rows: list[str], columns: list[str]) -> None:
    """Raises ValueError if the rows and columns of a matrix list its nodes in different orders."""
    if rows != columns and set(rows) == set(columns):
        raise ValueError(
            f"{name} has row labels {rows[:8]} but column labels {columns[:8]}; "
            "put both in the same order"
        )


def row_labels(frames: Any) -> tuple[Any, ...]:
    """Returns the labels of a DataFrame or a list of them, which must have one order."""
    listed = frames if isinstance(frames, list | tuple) else [frames]
    axes = [tuple(axis) for table in listed for axis in getattr(table, "axes", ())]
    first = next((axis for axis in axes if not are_positions(axis)), ())
    if any(axis != first and set(axis) == set(first) for axis in axes):
        raise ConfigError(
            "the topology's DataFrames list their labels in different orders, but row i is always "
            "node i; give them one order with table.loc[labels, labels], or pass table.to_numpy()"
        )
    return first
