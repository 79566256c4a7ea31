"""Notices when the nodes of `jaxdec.Nodes` differ although they all-reduce their gradients.

Only gradients are averaged, so nothing brings such nodes together again.
"""

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import Mesh
from jax.tree_util import keystr

from jaxdec._typing import PyTree
from jaxdec.errors import warn
from jaxdec.gossip import feedback

_EVERY = 100  # A comparison reads the state and waits for the devices.
_WRAPPED = "wrapped_state"  # The field of `delayed.DelayedState`.
_ACCUMULATED = "acc_grads"  # The field of `optax.MultiStepsState`.
_ROUNDING = 1e-4  # How far the sums of arrays may differ between nodes that agree up to rounding.


class Watch:
    """Compares the nodes after the first update and then periodically, until it has warned."""

    def __init__(self, mesh: Mesh):
        self._updates, self._has_warned = 0, False
        self._everywhere = jax.NamedSharding(mesh, jax.P())

    def after_update(self, state: PyTree) -> None:
        """Takes the stacked state after each all-reduce. All processes must call it."""
        is_due = self._updates % _EVERY == 0 and not self._has_warned
        self._updates += 1
        if not is_due:
            return
        arrays, compare = _like_parameters(state), _differ
        if feedback.is_delayed(state):  # Only the optimizers agree, and only up to rounding.
            arrays, compare = {k: x for k, x in arrays.items() if _WRAPPED in k}, _are_apart
        with jax.transfer_guard("allow"):
            differs = jax.device_get(jax.jit(compare, out_shardings=self._everywhere)(arrays))
        if names := [name for name in differs if differs[name]]:
            self._has_warned = True
            warn(
                f"state{names[0]} differs between nodes, and an all-reduce of gradients never "
                "mends that; let no update depend on a node's own loss or key, and with phase=None "
                "accumulate first: optax.MultiSteps(optax.chain(mean_gradients(gossip), tx), k), "
                "or optax.MultiSteps(delayed_allreduce(tx, gossip), k)"
            )


def _like_parameters(state: PyTree) -> dict[str, jax.Array]:
    """Returns the arrays on devices that should be equal on all nodes, by their paths."""
    arrays = {
        keystr(path): x
        for path, x in jax.tree.leaves_with_path(state)
        if isinstance(x, jax.Array) and jnp.issubdtype(x.dtype, jnp.floating)
    }
    shapes = {x.shape for name, x in arrays.items() if feedback.ERRORS in name}
    # Matrices are preferred, because a node's own batch statistics have the shapes of biases.
    shapes = {shape for shape in shapes if len(shape[1:]) > 1} or shapes
    return {
        name: x
        for name, x in arrays.items()
        if x.shape in shapes and feedback.ERRORS not in name and _ACCUMULATED not in name
        if jax.typeof(x).memory_space == jax.memory.Space.Device
    }


def _differ(arrays: dict[str, jax.Array]) -> dict[str, jax.Array]:
    return {name: jnp.ptp(jax.vmap(_checksum)(x)) > 0 for name, x in arrays.items()}


def _are_apart(arrays: dict[str, jax.Array]) -> dict[str, jax.Array]:
    sums = {name: abs(x).sum(tuple(range(1, x.ndim)), float) for name, x in arrays.items()}
    return {name: jnp.ptp(x) > _ROUNDING * x.max() for name, x in sums.items()}


def _checksum(x: jax.Array) -> jax.Array:
    """Sums the bits as integers, so that the order of the sum does not matter."""
    bits = lax.bitcast_convert_type(x, jnp.dtype(f"uint{jnp.finfo(x.dtype).bits}"))
    return bits.sum(dtype=jnp.uint32)
