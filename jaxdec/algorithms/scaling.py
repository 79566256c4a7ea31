"""Converts all-reduce's settings of AdamW for nodes that each have their own moments.

The gradient of one of n nodes has √n times the noise of all-reduce's. Adam divides by that noise,
so with unchanged settings the mean model moves √n times too slowly. The rule resembles the square
root rule for Adam's batch size (arXiv 2205.10287).
"""

import math
import numbers
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from jaxdec._typing import PyTree
from jaxdec.algorithms import blocks
from jaxdec.errors import ConfigError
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
    nodes: int,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    eps_root: float = 0.0,
    mu_dtype: DTypeLike | None = None,
    *,
    nesterov: bool = False,
) -> optax.GradientTransformation:
    """Replaces `optax.scale_by_adam` on each of n nodes, and takes all-reduce's settings.

    It returns f m̂ / (√v̂ + ε), where the factor f grows linearly from 1 to √n over the first 1,000
    steps. The second moment decays at the rate 1 − (1 − β₂) / n, up to 0.999. Keep all-reduce's
    learning rate and weight decay, and multiply its clipping norm by √n.

    The second moment is stored at all-reduce's scale. A checkpoint therefore suits any number of
    nodes with the same global batch, and `optax.scale_by_adam` too. That moment has at least
    float32, which the slower decay needs; the first update widens one that was loaded in bfloat16.

    Args:
      nodes: The number n of nodes that share the global batch.
      b1: The decay rate β₁ of the first moment, in [0, 1).
      b2: All-reduce's decay rate β₂ of the second moment, in [0, 1).
      eps: The constant ε that is added to the denominator, outside the square root.
      eps_root: A constant that is added inside the square root.
      mu_dtype: The dtype of the first moment, by default that of the parameters.
      nesterov: Whether to use Nesterov momentum.

    Returns:
      An optax transform with the state `optax.ScaleByAdamState`. It does not communicate.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> tx = jaxdec.algorithms.scale_by_node_adam(16, b2=0.95)
      >>> state = tx.init(jnp.zeros(()))
      >>> for _ in range(101):
      ...     direction, state = tx.update(jnp.float32(8), state)
      >>> print(f"{direction:.2f} {state.nu:.1f}")  # A tenth of the way to 4, and 8² / 16.
      1.30 4.0
    """
    if not isinstance(nodes, numbers.Integral) or nodes < 1:
        raise ValueError(
            f"nodes={nodes!r} must be a Python int of at least 1; under "
            "optax.inject_hyperparams, pass static_args='nodes'"
        )
    blocks.check_momentum(b1=b1, b2=b2)
    blocks.check_not_negative(eps=eps, eps_root=eps_root)
    own = for_nodes(nodes, b2)
    adam = optax.scale_by_adam(b1, own.b2, eps, eps_root, mu_dtype, nesterov=nesterov)
    ramp = optax.linear_schedule(1.0, own.factor, RAMP_STEPS)

    def own_over_stored(count: jax.Array) -> jax.Array:
        steps = jnp.maximum(count, 1).astype(float)
        return nodes * (1 - own.b2**steps) / (1 - b2**steps)

    def init_fn(params: optax.Params) -> optax.OptState:
        if nodes > 1 and blocks.inside_delay.value:
            raise ConfigError(
                "scale_by_node_adam is inside delayed_allreduce, which has already averaged the "
                f"gradients, so its steps would be {own.factor:.3g} times too large; use "
                "optax.scale_by_adam, and all-reduce's clipping norm"
            )
        state: Any = adam.init(params)
        return state._replace(nu=jax.tree.map(_wide, state.nu))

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
        direction = jax.tree.map(_as_in_optax, _times(factor, direction), updates, state.mu)
        return direction, state._replace(nu=_times(1 / after, state.nu))

    return optax.GradientTransformation(init_fn, update_fn)


def _times(factor: jax.Array, tree: PyTree) -> PyTree:
    return jax.tree.map(lambda x: factor.astype(wire.sum_dtype(x.dtype)) * _wide(x), tree)


def _wide(x: jax.Array) -> jax.Array:
    return x.astype(wire.sum_dtype(x.dtype))


def _as_in_optax(direction: jax.Array, gradient: jax.Array, mu: jax.Array) -> jax.Array:
    """Undoes the promotion of a direction by the wide second moment."""
    return direction.astype(jnp.result_type(gradient, mu))
