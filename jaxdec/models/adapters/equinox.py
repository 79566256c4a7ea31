"""Equinox support for the pytree adapter.

jaxdec does not depend on Equinox. This module looks for Equinox in `sys.modules`, because a user
with an Equinox model has already imported the package.
"""

import contextlib
import sys
from collections.abc import Collection, Mapping
from typing import Any

import jax

from jaxdec.models.adapters.base import PyTree, by_name, frozen_layers, name_of


def is_state(x: Any) -> bool:
    """Returns whether `x` is an `equinox.nn.State`."""
    return "equinox" in sys.modules and isinstance(x, sys.modules["equinox"].nn.State)


def _is_module(x: Any) -> bool:
    return "equinox" in sys.modules and isinstance(x, sys.modules["equinox"].Module)


def fields(tree: PyTree) -> dict[str, Any]:
    """Returns {dotted path: leaf} for the leaves of `tree` that are inside Equinox modules."""
    return {
        name_of((*outer, *inner)): leaf
        for outer, module in jax.tree.leaves_with_path(tree, _is_module)
        if _is_module(module)
        for inner, leaf in jax.tree.leaves_with_path(module)
    }


def inference_flags(leaves: Mapping[str, Any]) -> list[str]:
    """Returns the names of the boolean `inference` fields among a model's named leaves.

    These are the fields that `equinox.nn.inference_mode` sets.
    """
    return [
        name
        for name, x in leaves.items()
        if name.rpartition(".")[2] == "inference" and isinstance(x, bool)
    ]


def training_flags(
    leaves: Mapping[str, Any], trained: Collection[str], frozen: Collection[str]
) -> list[str]:
    """Returns the `inference` fields to clear for training, given the names of the parameters.

    If all layers are in inference mode, as in the result of an earlier run, those that are not
    frozen are switched to training mode. Any other model is trained in the modes that it has.
    """
    flags = inference_flags(leaves)
    if not all(leaves[name] for name in flags):
        return []
    is_frozen = frozen_layers(*([tuple(x.split(".")) for x in each] for each in (trained, frozen)))
    return [name for name in flags if not is_frozen(tuple(name.split(".")[:-1]))]


def batch_norms(tree: PyTree) -> frozenset[str]:
    """Returns the names of the arrays that BatchNorm layers keep in the model's states."""
    if "equinox" not in sys.modules:
        return frozenset()

    def is_norm(x: Any) -> bool:
        return isinstance(x, sys.modules["equinox"].nn.BatchNorm)

    owned: set[int] = set()
    for state in filter(is_state, jax.tree.leaves(tree, is_state)):
        for norm in filter(is_norm, jax.tree.leaves(tree, is_norm)):
            with contextlib.suppress(KeyError):  # The layer belongs to another state.
                owned.update(map(id, jax.tree.leaves(state.substate(norm))))
    return frozenset(name for name, x in by_name(tree).items() if id(x) in owned)
