"""Lets a new learning rate scale the accumulated momentum, without dividing arrays by the rate.

Some methods define their momentum m by a change of the parameters, divided by the rate γ. That
change includes gossip and its rounding, which do not shrink with γ. So m grows without bound as γ
decays, and a warm restart blows it up.

These methods keep v = γ m and the last rate instead, and multiply v by `factor` before they use it.
The steps are the same while the rate is positive and at most doubles.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

LARGEST_FACTOR = 2.0
LAST_RATE = "last_rate"  # The field of an optimizer's state.


def initial_rate(params: optax.Params) -> jax.Array:
    """Returns the last rate before the first step: 0, as precise as `params` or as float32."""
    dtypes = (jnp.result_type(x) for x in jax.tree.leaves(params))
    is_double = any(dtype in (jnp.float64, jnp.complex128) for dtype in dtypes)
    return jnp.zeros([], jnp.float64 if is_double else jnp.float32)


def factor(rate: float | jax.Array, last_rate: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns min(rate / last_rate, 2), and `rate` as the next `last_rate`.

    After a rate of 0, which also stands for an unknown one, the factor is 1.

    Examples:
      >>> import jax.numpy as jnp
      >>> from jaxdec.algorithms import rescaling
      >>> [float(rescaling.factor(rate, jnp.float32(0.5))[0]) for rate in (0.0, 0.25, 0.75, 50.0)]
      [0.0, 0.5, 1.5, 2.0]
    """
    rate = jnp.asarray(rate, last_rate.dtype)
    divides = last_rate > 0
    bounded = jnp.where(rate > LARGEST_FACTOR * last_rate, LARGEST_FACTOR * last_rate, rate)
    return jnp.where(divides, bounded / jnp.where(divides, last_rate, 1), 1), rate


def unless_paused(rate: jax.Array, new: Any, old: Any) -> Any:
    """Returns `new`, or at a rate of 0 `old`, for a momentum that waits until the rate returns."""
    return optax.tree.where(rate > 0, new, old)
