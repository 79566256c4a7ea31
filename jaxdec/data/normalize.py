"""Converts a user's examples and batches to pytrees of numeric NumPy arrays."""

from collections.abc import Callable, Sized
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.errors import ConfigError

# (batch, train) → the names of the columns that the loss reads.
ColumnsRead = Callable[[PyTree, bool], set[str]]

# If the shapes are ambiguous, a list of at most this many arrays is read as columns, not rows.
_FEW_COLUMNS = 4
_USUAL = frozenset(map(np.dtype, "?bhilqBHILQefd"))  # JAX takes these types as they are.
_PLAIN = frozenset((np.ndarray, np.memmap, *(x.type for x in _USUAL)))


class Normalizer:
    """Converts all training and test data of one run to pytrees of NumPy arrays.

    Tables become dicts. Tuples and other pytree nodes keep their type. Non-numeric columns are
    dropped. A list of examples is stacked into one array, but a list of columns, such as
    `[inputs, labels]`, stays a list. The two are told apart by the number, types and shapes of
    their items.

    Args:
      report: called once with each distinct message for the user.
    """

    def __init__(self, report: Callable[[str], None] = lambda _: None):
        self._report = report
        self._reported: set[str] = set()
        self._x64 = jax.enable_x64.value  # read here, because it does not reach prefetch threads
        self._columns_read: ColumnsRead | None = None
        self._unchecked: list[tuple[PyTree, str]] = []
        self._unread: set[tuple[str, str]] = set()

    def note(self, message: str) -> None:
        """Reports a message, unless it was reported before."""
        if message not in self._reported:
            self._reported.add(message)
            self._report(message)

    def example(self, example: Any, name: str) -> PyTree:
        """Converts one example to NumPy arrays. `name` identifies its data source in messages."""

        def holds_columns(items: list[Any]) -> bool:
            if items is not example and not all(hasattr(x, "shape") for x in items):
                return False
            return len({(np.shape(x), isinstance(x, str)) for x in items}) > 1

        return self._convert(example, name, holds_columns, keep_none=False)

    def batch(self, batch: Any, name: str, expected_rows: int | None = None) -> PyTree:
        """Converts a batch, or a whole dataset split, to NumPy arrays with one row per example.

        `name` identifies the data source in messages. `expected_rows` is the expected number of
        examples, which helps to tell a list of examples from a list of columns.

        >>> Normalizer().batch({"x": [[1, 2], [3, 4]], "name": ["a", "b"]}, "train")["x"].shape
        (2, 2)
        >>> Normalizer().batch([np.zeros(3), np.ones(3)], "train")
        [array([0., 0., 0.]), array([1., 1., 1.])]
        """
        is_columns = isinstance(batch, list) and _is_list_of_columns(batch, expected_rows)
        top = tuple(batch) if is_columns else batch
        parts = jax.tree.leaves(top, is_leaf=lambda x: isinstance(x, list))
        lengths = [_length(x) for x in parts if _column_length(x) is None]
        rows = next(filter(None, lengths), expected_rows)

        def holds_columns(items: list[Any]) -> bool:
            if items is batch:
                return is_columns
            length = _column_length(items)
            if length is None:
                return False
            if len({x.shape for x in jax.tree.leaves(items)}) > 1 and len(items) != rows:
                return True
            if rows is None:
                return len(items) <= _FEW_COLUMNS and len(items) < length
            return len(items) != rows and length == rows

        return self._convert(batch, name, holds_columns, keep_none=True)

    def _convert(
        self, tree: Any, name: str, holds_columns: Callable[[list[Any]], bool], *, keep_none: bool
    ) -> PyTree:
        def convert(x: Any, path: str) -> PyTree:
            if type(x) in _PLAIN and x.dtype in _USUAL:
                return np.asarray(x)  # The usual case needs none of the checks below.
            if is_table(x):
                given = {key: x[key] for key in column_names(x)}
                found = {key: convert(value, f"{path}[{key!r}]") for key, value in given.items()}
                return {
                    key: value
                    for key, value in found.items()
                    if value is not None or (keep_none and given[key] is None)
                }
            if holds_columns(x) if isinstance(x, list) else is_container(x):
                return jax.tree.map_with_path(
                    lambda key, child: convert(child, path + jax.tree_util.keystr(key)),
                    x,
                    is_leaf=lambda child: child is not x,
                )
            array = _to_array(x, path)
            if array is None:
                self.note(f"{path} is not numeric, and is dropped")
            return convert(array, path) if is_table(array) else array

        converted = convert(tree, name)
        if not jax.tree.leaves(converted):
            raise ConfigError(
                f"{name} yields a {type(tree).__name__} without numeric columns; use a dict or "
                "tuple of arrays"
            )
        return converted

    def set_columns_read(self, columns_read: ColumnsRead) -> None:
        """Registers `columns_read`, a function that lists the batch columns that the loss uses.

        Integers in those columns must fit 32 bits. Batches that were read before this call could
        not be checked for that, so they are checked now.
        """
        self._columns_read = columns_read
        while self._unchecked:
            self.check_integers(*self._unchecked.pop(0))

    def check_integers(self, batch: PyTree, name: str) -> PyTree:
        """Checks that integer columns used by the loss fit in 32 bits.

        Returns `batch` unchanged. `name` is the batch's data source, such as "train" or "test".

        Raises:
          ConfigError: the loss reads a column with an integer that does not fit 32 bits.
        """
        for column, x in columns(batch).items():
            if self._x64 or (name, column) in self._unread or (value := _too_wide(x)) is None:
                continue
            if self._columns_read is None:
                self._unchecked.append((batch, name))
                break
            if column in self._columns_read(batch, not name.startswith("test")):
                raise ConfigError(
                    f"{name}{column} has the integer {value}, which does not fit 32 bits, and the "
                    "loss uses this column; rescale or renumber it, or set JAX_ENABLE_X64=1"
                )
            self._unread.add((name, column))
        return batch


def columns(tree: PyTree) -> dict[str, Any]:
    """Returns the leaves of a batch by their paths, such as "['x']"."""
    return {jax.tree_util.keystr(path): x for path, x in jax.tree.leaves_with_path(tree)}


def is_table(x: Any) -> bool:
    """Returns whether `x` has named columns, as a dict, a DataFrame or a structured array does."""
    if isinstance(x, np.ndarray | np.generic):
        return x.dtype.names is not None
    is_record = hasattr(x, "_fields") or hasattr(x, "__dataclass_fields__")
    return (hasattr(x, "keys") and not hasattr(type(x), "dtype") and not is_record) or _is_arrow(x)


def _is_arrow(x: Any) -> bool:
    """Returns whether `x` is a table of pyarrow or Polars, rather than a column or a stream."""
    return all(hasattr(type(x), name) for name in ("__arrow_c_stream__", "schema", "__len__"))


def column_names(table: Any) -> list[Any]:
    """Returns the keys by which the columns of a table are indexed."""
    if isinstance(table, np.ndarray | np.generic):
        return list(table.dtype.names or ())
    if _is_arrow(table):
        return list(table.column_names if hasattr(table, "column_names") else table.columns)
    return list(table.keys())


def as_array(x: Any) -> np.ndarray:
    """Like `np.asarray`, but keeps what that would lose, and gives numbers that JAX can take.

    >>> as_array(np.ma.array([1, -999], ">i2", mask=[False, True]))
    array([ 1., nan])
    """
    if isinstance(x, np.ma.MaskedArray) and x.dtype.kind in "biuf" and np.ma.is_masked(x):
        x = x.astype(float).filled(np.nan)  # As pandas and Arrow give missing numbers.
    elif getattr(getattr(x, "type", None), "extension_name", None) == "arrow.fixed_shape_tensor":
        x = (x.combine_chunks() if hasattr(x, "chunks") else x).to_numpy_ndarray()
    array = np.asarray(x)
    if array.dtype.type is np.longdouble:
        return array.astype(np.float64)
    is_swapped = not array.dtype.isnative and array.dtype.names is None
    return array.astype(array.dtype.newbyteorder("=")) if is_swapped else array


def is_container(x: Any) -> bool:
    """Returns whether `x` is a pytree node, such as a tuple or a registered dataclass."""
    return not jax.tree_util.all_leaves([x])


def _is_list_of_columns(batch: list[Any], expected_rows: int | None) -> bool:
    """Returns whether a list holds a batch's columns, like `[inputs, labels]`, not its examples.

    `expected_rows` is the expected number of examples, if known.
    """
    if any(map(np.isscalar, batch)):
        return False
    kinds = {(type(x), getattr(x, "shape", None)) for x in batch}
    return (
        len(batch) <= _FEW_COLUMNS
        or len(kinds) > 1
        or len(batch) != expected_rows == _length(batch[0])
    )


def _length(x: Any) -> int | None:
    if hasattr(x, "shape"):
        return x.shape[0] if len(x.shape) else None
    return len(x) if isinstance(x, Sized) and not isinstance(x, str) and not is_table(x) else None


def _holds_arrays(tree: PyTree) -> bool:
    return all(hasattr(x, "shape") for x in jax.tree.leaves(tree))


def _column_length(items: Any) -> int | None:
    """Returns the leading size shared by all arrays in `items`, or None if there is no such size.

    `items` is a list of arrays, or a list of dicts of arrays.
    """
    if not isinstance(items, list) or not items or not _holds_arrays(items[0]):
        return None
    lengths = set(map(_length, jax.tree.leaves(items)))
    return lengths.pop() if len(lengths) == 1 else None


def _to_array(x: Any, path: str) -> np.ndarray | None:
    """Returns a column as a numeric array; None if it holds text, dates or other objects."""
    first = x
    while isinstance(first, list) and first:
        first = next((item for item in first if _length(item) != 0), None)
    if isinstance(first, str | bytes):
        return None
    try:
        array = as_array(x)
    except ValueError as error:
        raise ConfigError(
            f"{path} has rows of different shapes; pad them, or use an iterator of batches in "
            "which the rows of each batch have the same shape"
        ) from error
    if array.dtype == object and array.ndim and not isinstance(x, list):
        return _to_array(_nested_lists(array), path)
    is_bytes = array.dtype.type is np.void and not is_table(array)
    return None if is_bytes or array.dtype.kind in "OSUTMm" else array


def _nested_lists(x: Any) -> Any:
    """Unpacks the arrays of objects in which pandas and Arrow store lists and arrays."""
    if not (isinstance(x, np.ndarray) and x.dtype == object and x.ndim):
        return x
    return [_nested_lists(each) for each in x]


def _too_wide(x: np.ndarray) -> int | None:
    """Returns an integer of `x` that changes when it is narrowed to 32 bits, if there is one."""
    if x.dtype.kind not in "iu" or x.itemsize <= 4 or not x.size:
        return None
    limits = np.iinfo(f"{x.dtype.kind}4")
    return next((int(v) for v in (x.max(), x.min()) if not limits.min <= v <= limits.max), None)


def named_arrays(tree: PyTree) -> dict[str, np.ndarray]:
    """Returns the leaves of a batch by their dotted paths, such as "inputs.x"."""
    leaves = jax.tree_util.tree_leaves_with_path(tree)
    return {jax.tree_util.keystr(path, simple=True, separator="."): x for path, x in leaves}


def leading_sizes(batch: PyTree) -> list[int]:
    """Returns the distinct leading-axis sizes of a batch's arrays, sorted. Scalars count as 0."""
    return sorted({len(x) if x.ndim else 0 for x in jax.tree.leaves(batch)})


def format_shapes(batch: PyTree) -> str:
    """Returns the names and shapes of a batch's arrays, for error messages."""
    return ", ".join(f"{path or 'arrays'} {x.shape}" for path, x in named_arrays(batch).items())
