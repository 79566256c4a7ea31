"""Lets Orbax save arrays without elements, which it refuses.

Such an array is saved as `{"empty_axes_1": zeros}`, in which axis 1 has length one.
"""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree

_PREFIX = "empty_axes_"


def replace_empty(tree: PyTree) -> PyTree:
    """Replaces each empty array by the dict that stands for it in a checkpoint.

    >>> replace_empty({"a": np.zeros((2, 0), np.int8)})["a"]["empty_axes_1"].shape
    (2, 1)
    """

    def pad(x: Any) -> Any:
        shape = getattr(x, "shape", ())
        if 0 not in shape:
            return x
        axes = "_".join(str(axis) for axis, size in enumerate(shape) if size == 0)
        return {_PREFIX + axes: np.zeros([size or 1 for size in shape], x.dtype)}

    return jax.tree.map(pad, tree)


def restore_empty(tree: PyTree, make: Callable[[tuple[int, ...], Any], Any] = np.zeros) -> PyTree:
    """Replaces each dict that stands for an empty array by `make(shape, dtype)`.

    >>> restore_empty(replace_empty([np.zeros((2, 0))]))[0].shape
    (2, 0)
    """

    def is_padded(x: Any) -> bool:
        return isinstance(x, dict) and len(x) == 1 and str(*x).startswith(_PREFIX)

    def unpad(x: Any) -> Any:
        if not is_padded(x):
            return x
        [(key, array)] = x.items()
        axes = key.removeprefix(_PREFIX).split("_")
        shape = tuple(0 if str(axis) in axes else size for axis, size in enumerate(array.shape))
        return make(shape, array.dtype)

    return jax.tree.map(unpad, tree, is_leaf=is_padded)
