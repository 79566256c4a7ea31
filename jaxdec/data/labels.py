"""Finds the class labels in a user's arrays, by which the non-IID partitions split them."""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.data.normalize import column_names, is_table, named_arrays


def find(given: Any, tree: PyTree, names: Sequence[str]) -> Any:
    """Returns the column of labels, or else the column "y" or the y of a pair (x, y), or None.

    Args:
      given: The user's arrays.
      tree: The result of `Normalizer.batch` for them, which lacks the columns of text.
      names: The names that a column of labels may have. One of integers is preferred.
    """
    columns = [(path.split(".")[-1], x) for path, x in named_arrays(tree).items()]
    if is_table(given):
        dropped = set(column_names(given)) - set(tree)
        columns += [(name, given[name]) for name in (*names, "y") if name in dropped]
    elif type(given) is tuple and len(given) == 2:
        arrays = jax.tree.leaves(tree[1])
        columns.append(("y", arrays[0] if len(arrays) == 1 else given[1]))
    named = [x for name, x in columns if name in names]
    preferred = [*filter(_is_integers, named), *named, *(x for name, x in columns if name == "y")]
    return preferred[0] if preferred else None


def as_integers(labels: Any, rows: int) -> np.ndarray:
    """Returns one integer per example, which sort like the labels.

    Raises:
      ValueError: `labels` is not one whole number or string for each of `rows` examples.

    >>> as_integers([["dog"], ["cat"], ["dog"]], rows=3).tolist()
    [1, 0, 1]
    """
    if labels is None:
        raise ValueError("train is neither a pair (x, y) of arrays, nor has an array 'label'")
    labels = labels if isinstance(labels, np.ndarray) else np.asarray(labels, object)
    if labels.shape not in ((rows,), (rows, 1)):
        raise ValueError(f"the labels of train have the shape {labels.shape}, not {(rows,)}")
    labels = labels.reshape(rows)
    if _is_integers(labels):
        return labels
    if labels.dtype.kind in "OSUTMm":
        text = bytes if isinstance(labels[0], bytes) else str
        is_class = np.array([isinstance(x, text) for x in labels])
    else:
        is_class = np.isfinite(labels) & (labels == np.round(labels))
    if not is_class.all():
        row = int(is_class.argmin())
        raise ValueError(f"the label in row {row} of train is {labels[row]!s}")
    return np.unique(labels, return_inverse=True)[1]


def _is_integers(x: Any) -> bool:
    return isinstance(x, np.ndarray) and x.ndim == 1 and np.issubdtype(x.dtype, np.integer)
