"""Groups a model's arrays into buckets, which are sent to the neighbours one after another.

A node can update a bucket as soon as its neighbours' copies of that bucket have arrived.
"""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
import optax

from jaxdec._typing import PyTree

BYTES = 1 << 20  # A bucket is full at this size. Arrays are never split.


def members(leaves: Sequence[Any], least: int = BYTES) -> list[tuple[int, ...]]:
    """Groups consecutive arrays of the same dtype, and returns the indices in each group.

    A new group starts when the dtype changes, or when the current group has `least` bytes or more.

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
    """Splits parameter pytrees into buckets, which are groups of arrays that are sent together.

    Each bucket has the structure of the whole tree, with None for the leaves of other buckets.

    Args:
      params: The parameters of one node.
      least: The size in bytes at which a bucket is full.

    Attributes:
      members: The leaf indices of each bucket.

    Below, each 16-byte array fills one bucket. Both buckets keep the keys "a" and "b".

    >>> buckets = Buckets({"a": np.zeros(2), "b": np.ones(2)}, least=16)
    >>> [sorted(part) for part in buckets.split({"a": 1, "b": 2})], buckets.split({"a": 1, "b": 2})
    ([['a', 'b'], ['a', 'b']], [{'a': 1, 'b': None}, {'a': None, 'b': 2}])
    """

    def __init__(self, params: PyTree, least: int = BYTES):
        leaves, structure = jax.tree.flatten(params)
        self._structure: Any = structure
        self.members = members(leaves, least)

    def tree(self, leaves: Sequence[Any]) -> PyTree:
        """Builds the parameter pytree from a flat list of all its leaves."""
        return self._structure.unflatten(leaves)

    def leaves(self, tree: PyTree) -> list[list[Any]]:
        """Returns the leaves of `tree`, grouped into buckets of arrays that are sent together.

        `tree` must have the same structure as the model's parameters.
        """
        leaves = jax.tree.leaves(tree)
        return [[leaves[number] for number in numbers] for numbers in self.members]

    def split(self, tree: PyTree) -> list[PyTree]:
        """Returns one tree per bucket. A bucket is a group of arrays that are sent together.

        `tree` and each returned tree have the structure of the parameters. A returned tree has None
        for the leaves of other buckets.
        """
        leaves = jax.tree.leaves(tree)
        return [
            self._structure.unflatten(
                [leaf if number in numbers else None for number, leaf in enumerate(leaves)]
            )
            for numbers in self.members
        ]

    def split_state(self, tx: optax.GradientTransformation, opt_state: PyTree) -> list[PyTree]:
        """Splits the state of the optimizer `tx` into one state per bucket (group of parameters).

        Entries that belong to no parameter, such as step counts, are included in every state.
        """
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
    """Merges several partial pytrees into one complete pytree.

    All trees in `parts` have the same structure, with None in place of their missing leaves.

    >>> join([{"a": 1, "b": None}, {"a": None, "b": 2}])
    {'a': 1, 'b': 2}
    """

    def found(*leaves: Any) -> Any:
        return next((leaf for leaf in leaves if leaf is not None), None)

    return jax.tree.map(found, *parts, is_leaf=lambda leaf: leaf is None)


def ravel(arrays: Sequence[jax.Array | np.ndarray]) -> np.ndarray:
    """Copies arrays of one dtype into one flat array in host memory."""
    return np.concatenate([np.asarray(x).reshape(-1) for x in arrays])
