"""Momentum on gossip, which keeps the nodes closer together and sends no further byte.

An optimizer's momentum pushes a node the same way for many steps, while plain gossip forgets at
once. With δ = W x − x or its quantized form, the optimizer's update u, and a velocity c from zero:

    x ← x + δ + β c + u
    c ← β c + 0.2 δ

The c sum to zero over the nodes, so the mean model is kept. DecentLaM (arXiv 2104.11981) also feeds
gossip into a momentum, but its messages wait for the gradient.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec._typing import PyTree
from jaxdec.errors import warn
from jaxdec.gossip import rows, wire
from jaxdec.topology import Topology, iteration

GAIN = 0.2  # On pairs, 0.5 diverges with 32 nodes, and 0.3 with 128.
LARGEST = 0.99  # Much closer to 1, β c would round back to c in bfloat16, and never decay.
SLOW = 0.98  # Above this spectral radius, rounding to 2 bits can keep the nodes apart.
_MARGIN = 1e-6  # The error of a computed radius.


def initial_velocity(params: PyTree) -> PyTree:
    """Returns the velocity for the start of a run."""
    return optax.tree.zeros_like(params, jnp.bfloat16)


def accelerate(delta: PyTree, velocity: PyTree, beta: float) -> tuple[PyTree, PyTree]:
    """Returns δ + β c in the dtypes of `delta`, and the next velocity.

    >>> [float(x) for x in accelerate(jnp.float32(5), jnp.bfloat16(4), beta=0.5)]
    [7.0, 3.0]
    """
    kept = jax.tree.map(lambda d, c: beta * c.astype(wire.sum_dtype(d.dtype)), delta, velocity)
    change = jax.tree.map(lambda d, c: (c + d.astype(c.dtype)).astype(d.dtype), delta, kept)
    velocity = jax.tree.map(lambda d, c: c + GAIN * d.astype(c.dtype), delta, kept)
    return change, jax.tree.map(rows.as_bfloat16, velocity)


@functools.lru_cache(maxsize=16)
def radius(topology: Topology, beta: float) -> float:
    """Returns the factor per step on the differences between nodes, without updates."""

    def transition(W: np.ndarray) -> np.ndarray:
        eye = np.broadcast_to(np.eye(W.shape[-1]), W.shape)
        return np.block([[W, beta * eye], [GAIN * (W - eye), beta * eye]])

    return iteration.radii(topology)(transition)


def harms(topology: Topology, beta: float) -> bool:
    """Returns whether the nodes agree slowly or never, and sooner without momentum."""
    if topology.n == 1 or radius(topology, beta) <= SLOW:
        return False
    return radius(topology, beta) > radius(topology, 0.0) + _MARGIN


def check(topology: Topology, beta: float) -> None:
    """Raises ValueError if `beta` is out of range or unstable, and warns if it is only slow."""
    if not 0 <= round(beta, 6) <= LARGEST:
        raise ValueError(f"gossip_momentum={beta:g} must be in [0, {LARGEST}], or None")
    if not harms(topology, beta):
        return
    factor = radius(topology, beta)
    message = (
        f"gossip_momentum={beta:g} is {'unstable' if factor >= 1 else 'slow'} on {topology.name}: "
        f"each step multiplies the differences between nodes by {factor:.4f}; lower it, set it to "
        "None, or use one_peer_exponential on 2, 4, 8, ... nodes"
    )
    if factor >= 1:
        raise ValueError(message)
    warn(message)
