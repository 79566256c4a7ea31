"""Equinox support for the pytree adapter.

jaxdec does not depend on Equinox. This module looks for Equinox in `sys.modules`, because a user
with an Equinox model has already imported the package.
"""

import sys
from collections.abc import Mapping
from typing import Any

import jax

from jaxdec.errors import warn
from jaxdec.models.adapters.base import PyTree, name_of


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


def warn_if_in_inference_mode(leaves: Mapping[str, Any]) -> None:
    """Warns if all layers of an Equinox model that is about to be trained are in inference mode.

    A model returned by an earlier training run is in that mode. `leaves` maps the path of each leaf
    of the model to its value.
    """
    flags = inference_flags(leaves)
    if flags and all(leaves[name] for name in flags):
        warn(
            f"model has {flags[0]}=True and is trained in inference mode; for dropout and batch "
            "statistics, pass equinox.nn.inference_mode(model, False)"
        )
