"""Passes parameters to a user's optimizer in the pytree structure of the user's model.

jaxdec stores parameters in an internal pytree. Users write optax masks and labels for the pytree
that they would train without jaxdec, and the two structures may differ.
"""

import contextlib
import dataclasses
from collections.abc import Iterator
from typing import Any

import jax
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms import keywords
from jaxdec.models.adapters.base import ModelArrays, by_name, name_of
from jaxdec.models.pure import Pure


@dataclasses.dataclass(frozen=True)
class _Slot:
    """A placeholder for a parameter array: its index among the stored parameters, and its name."""

    index: int
    name: str


class OptimizerLayout:
    """Converts parameters between jaxdec's internal pytree and the one a user's optimizer expects.

    Args:
      stored: The internal pytree, with a `_Slot` placeholder for each array.
      shown: The pytree that the optimizer expects, with the same placeholders.

    Attributes:
      shown: The structure of the latter.
    """

    def __init__(self, stored: PyTree, shown: PyTree):
        self._stored: Any = jax.tree.structure(stored)
        self.shown: Any = jax.tree.structure(shown)
        self._slots = dict(jax.tree.leaves_with_path(shown))

    def show(self, tree: PyTree) -> PyTree:
        """Converts parameters from jaxdec's internal pytree to the user's model structure.

        Parameters that are None, such as those outside a fragment, stay None.
        """
        leaves = self._stored.flatten_up_to(tree)
        return self.shown.unflatten([leaves[slot.index] for slot in self._slots.values()])

    def store(self, tree: PyTree) -> PyTree:
        """Rearranges a pytree from the structure of the user's model to jaxdec's internal one."""
        indices = (slot.index for slot in self._slots.values())
        leaves = dict(zip(indices, self.shown.flatten_up_to(tree), strict=True))
        return self._stored.unflatten([leaves[i] for i in range(len(leaves))])

    @property
    def is_identity(self) -> bool:
        """Whether the optimizer expects jaxdec's internal pytree."""
        return self.shown == self._stored

    def show_state(self, state: dict[str, Any], like: optax.OptState) -> optax.OptState:
        """Converts the state of a wrapped transform to the structure of `like`, its own state."""
        leaves = [state[name] for name in self._flat(like)]
        return jax.tree.unflatten(jax.tree.structure(like), leaves)

    def wrap(
        self, tx: optax.GradientTransformationExtraArgs
    ) -> optax.GradientTransformationExtraArgs:
        """Adapts `tx`, which expects the user's model structure, to jaxdec's parameter pytree.

        The adapted transform's state is a flat dict of arrays, so it can be saved and sent without
        the pytree classes of the user's model.
        """
        if self.is_identity:
            return tx

        def init(params: PyTree) -> dict[str, jax.Array]:
            return self._flat(tx.init(self.show(params)))

        def update(updates: PyTree, state: Any, params: PyTree = None, **extra: Any) -> Any:
            params = self.show(params)
            like = jax.eval_shape(tx.init, params)
            names = list(self._flat(like))
            state = self.show_state(state, like)
            if "grad" in extra:
                extra["grad"] = self.show(extra["grad"])
            extra = keywords.with_functions(extra, lambda f: lambda tree: f(self.store(tree)))
            updates, state = tx.update(self.show(updates), state, params, **extra)
            return self.store(updates), dict(zip(names, jax.tree.leaves(state), strict=True))

        return optax.GradientTransformationExtraArgs(init, update)

    def _flat(self, state: optax.OptState) -> dict[str, Any]:
        """Flattens an optimizer state to {dotted path: array}.

        If an array belongs to one parameter, as an Adam moment does, its key ends with that
        parameter's name.
        """
        flat = {}
        for path, x in jax.tree.leaves_with_path(state):
            start = next((i for i in range(len(path) + 1) if path[i:] in self._slots), None)
            if start is not None:
                path = (*path[:start], jax.tree_util.DictKey(self._slots[path[start:]].name))
            flat[name_of(path)] = x
        return flat


def layouts(pure: Pure) -> Iterator[OptimizerLayout]:
    """Yields a layout for each pytree structure in which an optimizer may expect the parameters.

    `pure` is the model, split into arrays and pure functions. The most common structure comes
    first.

    In the pytree that the optimizer receives, every leaf that is not trained is None, as after
    `equinox.filter`.
    """
    assert pure.adapter is not None
    slots = [_Slot(i, name) for i, name in enumerate(by_name(pure.params))]
    stored = jax.tree.unflatten(jax.tree.structure(pure.params), slots)
    seen = []
    # A pytree class that converts its leaves to arrays cannot hold slots, and so no mask either.
    with contextlib.suppress(AssertionError, AttributeError, TypeError, ValueError):
        for tree in pure.adapter.layouts(ModelArrays(stored, pure.statistics, pure.frozen)):
            shown = jax.tree.map(lambda x: x if isinstance(x, _Slot) else None, tree)
            leaves, structure = jax.tree.flatten(shown)
            if sorted(leaves, key=lambda slot: slot.index) == slots and structure not in seen:
                seen.append(structure)
                yield OptimizerLayout(stored, shown)
    if jax.tree.structure(stored) not in seen:
        yield OptimizerLayout(stored, stored)
