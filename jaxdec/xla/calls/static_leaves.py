"""Carries leaves that are not arrays, such as Equinox's activation functions, through `jax.jit`."""

import dataclasses
import sys
from typing import Any

import jax
import numpy as np

from jaxdec._typing import PyTree

_ARRAYS = (jax.Array, jax.ShapeDtypeStruct, np.ndarray, np.generic)


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class _Static:
    value: Any


def hide(tree: PyTree) -> PyTree:
    """Moves static leaves into the structure of a tree.

    Python numbers count as arrays, as in `jax.jit`, except inside Equinox modules.
    """
    if all(issubclass(kind, _ARRAYS) for kind in set(map(type, jax.tree.leaves(tree)))):
        return tree
    modules = getattr(sys.modules.get("equinox"), "Module", ())

    def hidden(x: Any) -> Any:
        if isinstance(x, (*_ARRAYS, int, float, complex)):
            return x
        return jax.tree.map(lambda leaf: leaf if isinstance(leaf, _ARRAYS) else _Static(leaf), x)

    return jax.tree.map(hidden, tree, is_leaf=lambda x: isinstance(x, modules))


def show(tree: PyTree) -> PyTree:
    """Undoes `hide`."""
    return jax.tree.map(lambda x: x.value if _is_static(x) else x, tree, is_leaf=_is_static)


def _is_static(x: Any) -> bool:
    return isinstance(x, _Static)
