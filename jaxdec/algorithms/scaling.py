"""Converts all-reduce's settings of AdamW for nodes that each have their own moments.

The gradient of one of n nodes has √n times the noise of all-reduce's. Adam divides by that noise,
so with unchanged settings the mean model moves √n times too slowly. The rule resembles the square
root rule for Adam's batch size (arXiv 2205.10287).
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdec._typing import PyTree
from jaxdec.gossip import wire

RAMP_STEPS = 1000  # Early gradients are mostly signal, for which the full factor is too large.
LARGEST_B2 = 0.999  # The rule was not tried beyond it.


class NodeSettings(NamedTuple):
    """What each node uses in place of all-reduce's settings."""

    factor: float  # After the ramp, it multiplies the learning rate and divides the weight decay.
    b2: float
    clip_norm: float | None


def for_nodes(nodes: int, b2: float, clip_norm: float | None = None) -> NodeSettings:
    """Converts all-reduce's settings for `nodes` nodes that share the same global batch.

    >>> for_nodes(4, b2=0.96, clip_norm=1.0)
    NodeSettings(factor=2.0, b2=0.99, clip_norm=2.0)
    """
    factor = math.sqrt(nodes)
    slower: Any = 1 - (1 - b2) / nodes
    if isinstance(b2, jax.Array):  # As under `optax.inject_hyperparams`.
        slower = jnp.maximum(b2, jnp.minimum(slower, LARGEST_B2))
    else:
        slower = max(b2, min(slower, LARGEST_B2))
    return NodeSettings(factor, slower, None if clip_norm is None else factor * clip_norm)


def scale_by_node_adam(
    nodes: int, b1: float, b2: float, eps: float
) -> optax.GradientTransformation:
    """Returns Adam's direction with a node's β₂, times the factor on the learning rate.

    `b2` is all-reduce's. So is the scale of the stored second moment: it is divided by `nodes`,
    and has the bias of `b2`. The state thus stays valid on any number of nodes, and for all-reduce.
    """
    own = for_nodes(nodes, b2)
    adam = optax.scale_by_adam(b1, own.b2, eps)
    ramp = optax.linear_schedule(1.0, own.factor, RAMP_STEPS)

    def own_over_stored(count: jax.Array) -> jax.Array:
        steps = jnp.maximum(count, 1).astype(float)
        return nodes * (1 - own.b2**steps) / (1 - b2**steps)

    def update_fn(
        updates: optax.Updates, state: Any, params: optax.Params | None = None
    ) -> tuple[optax.Updates, optax.OptState]:
        count = state.count
        # Without the barrier, XLA may compute these scalars again for every entry.
        before, after, factor = jax.lax.optimization_barrier(
            (own_over_stored(count), own_over_stored(count + 1), ramp(count))
        )
        state = state._replace(nu=_times(before, state.nu))
        direction, state = adam.update(updates, state, params)
        return _times(factor, direction), state._replace(nu=_times(1 / after, state.nu))

    return optax.GradientTransformation(adam.init, update_fn)


def _times(factor: jax.Array, tree: PyTree) -> PyTree:
    """Multiplies in float32 or wider, because a factor's rounding would add up over the steps."""

    def leaf(x: jax.Array) -> jax.Array:
        wide = wire.sum_dtype(x.dtype)
        return (factor.astype(wide) * x.astype(wide)).astype(x.dtype)

    return jax.tree.map(leaf, tree)
