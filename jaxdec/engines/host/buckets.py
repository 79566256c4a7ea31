"""The buckets of a model, which are sent one after another and updated as they arrive."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec._typing import PyTree

BYTES = 1 << 20  # of a bucket, at least; leaves are not cut


def members(leaves: Sequence[Any], least: int = BYTES) -> list[tuple[int, ...]]:
    """The leaf numbers of each bucket: adjacent leaves of one dtype.

    >>> members([np.zeros(3), np.zeros(1), np.zeros(2), np.zeros(9, np.float32)], least=24)
    [(0,), (1, 2), (3,)]
    """
    found: list[tuple[int, ...]] = []
    filled = least
    for number, leaf in enumerate(leaves):
        opens = filled >= least or leaf.dtype != leaves[number - 1].dtype
        found.append((number,) if opens else (*found.pop(), number))
        filled = leaf.nbytes + (0 if opens else filled)
    return found


class Buckets:
    """Splits trees into buckets: trees of the same structure, None for all other leaves.

    Args:
      params: of one node.
      least: bytes of a bucket, at least.

    Attributes:
      members: the numbers of each bucket's leaves.

    >>> buckets = Buckets({"a": np.zeros(2), "b": np.ones(2)}, least=16)
    >>> [sorted(part) for part in buckets.split({"a": 1, "b": 2})], buckets.split({"a": 1, "b": 2})
    ([['a', 'b'], ['a', 'b']], [{'a': 1, 'b': None}, {'a': None, 'b': 2}])
    """

    def __init__(self, params: PyTree, least: int = BYTES):
        leaves, structure = jax.tree.flatten(params)
        self._structure: Any = structure
        self.members = members(leaves, least)

    def tree(self, leaves: Sequence[Any]) -> PyTree:
        """The tree with the leaves of all buckets."""
        return self._structure.unflatten(leaves)

    def leaves(self, tree: PyTree) -> list[list[Any]]:
        """The leaves of each bucket of a tree like the parameters."""
        leaves = jax.tree.leaves(tree)
        return [[leaves[number] for number in numbers] for numbers in self.members]

    def split(self, tree: PyTree) -> list[PyTree]:
        """The buckets of a tree like the parameters."""
        leaves = jax.tree.leaves(tree)
        return [
            self._structure.unflatten(
                [leaf if number in numbers else None for number, leaf in enumerate(leaves)]
            )
            for numbers in self.members
        ]

    def split_state(self, tx: optax.GradientTransformation, opt_state: PyTree) -> list[PyTree]:
        """The buckets of an optimizer's state; entries that belong to no leaf are in all."""
        every = self._structure.unflatten(range(self._structure.num_leaves))

        def part(numbers: tuple[int, ...]) -> PyTree:
            return optax.tree_map_params(
                tx,
                lambda leaf, number: leaf if number in numbers else None,
                opt_state,
                every,
            )

        return [part(numbers) for numbers in self.members]


def join(parts: Sequence[PyTree]) -> PyTree:
    """Join the buckets of a tree.

    >>> join([{"a": 1, "b": None}, {"a": None, "b": 2}])
    {'a': 1, 'b': 2}
    """

    def found(*leaves: Any) -> Any:
        return next((leaf for leaf in leaves if leaf is not None), None)

    return jax.tree.map(found, *parts, is_leaf=lambda leaf: leaf is None)


def ravel(arrays: Sequence[jax.Array | np.ndarray]) -> np.ndarray:
    """Copy arrays of one dtype into one flat message."""
    return np.concatenate([np.asarray(x).reshape(-1) for x in arrays])


def unravel(row: jax.Array, likes: Sequence[Any]) -> list[jax.Array]:
    """Split a flat message into arrays of these shapes.

    >>> [x.tolist() for x in unravel(jnp.arange(3), [np.zeros(1), np.zeros((1, 2))])]
    [[0], [[1, 2]]]
    """
    ends = np.cumsum([like.size for like in likes])[:-1].tolist()
    pieces = jnp.split(row, ends)
    return [x.reshape(like.shape) for x, like in zip(pieces, likes, strict=True)]
