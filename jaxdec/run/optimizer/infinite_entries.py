"""Keeps infinite entries of the parameters, as in an attention mask, out of optimizer and gossip.

Gossip subtracts one model from another, and ∞ − ∞ is NaN. The optimizer and the neighbours
therefore see zero in place of such an entry. Adding their finite update leaves the entry infinite.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms import keywords
from jaxdec.gossip import wire

zeroed = wire.without_infinities


def hidden_from(tx: optax.GradientTransformationExtraArgs) -> optax.GradientTransformationExtraArgs:
    """Returns a transform that calls `tx` with zero in place of infinite parameters."""

    def update(updates: PyTree, state: Any, params: PyTree, **extra: Any) -> Any:
        def restored(tree: PyTree) -> PyTree:
            return jax.tree.map(lambda x, y: jnp.where(jnp.isinf(x), x, y), params, tree)

        extra = keywords.with_functions(extra, lambda f: lambda tree: f(restored(tree)))
        return tx.update(updates, state, zeroed(params), **extra)

    return optax.GradientTransformationExtraArgs(lambda params: tx.init(zeroed(params)), update)
