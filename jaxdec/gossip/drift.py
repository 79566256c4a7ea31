"""Notices when the nodes of `jaxdec.Nodes` differ although they all-reduce their gradients.

Only gradients are averaged, so nothing brings such nodes together again.
"""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh
from jax.tree_util import keystr

from jaxdec._typing import PyTree
from jaxdec.gossip import feedback
from jaxdec.gossip.gossip import ALLOW

_EVERY = 100  # A comparison reads the state and waits for the devices.
_WRAPPED = "wrapped_state"  # The field of `delayed.DelayedState`.
_ACCUMULATED = "acc_grads"  # The field of `optax.MultiStepsState`.
_ROUNDING = 1e-4  # How far the sums of arrays may differ between nodes that agree up to rounding.
_APART = 1e-3  # The same for common models, relative to their norm. Their rounding errors add up.
_DELAY = _WRAPPED, feedback.ERRORS, feedback.UNSENT, feedback.LOOK_AHEAD


class DriftCheck:
    """Compares the nodes after the first update and then periodically."""

    def __init__(self, mesh: Mesh):
        self._updates, self._is_due = 0, False
        self._everywhere = jax.NamedSharding(mesh, jax.P())

    def count_update(self) -> None:
        """Records an all-reduce."""
        self._is_due = self._updates % _EVERY == 0
        self._updates += 1

    def check(self, state: PyTree) -> None:
        """Takes the stacked state before each step donates it. All processes must call it.

        Raises:
          ValueError: If a comparison is due, and the nodes differ.
        """
        if not self._is_due:
            return
        arrays, compare = _like_parameters(state), _differ
        if feedback.is_delayed(state):  # Only the optimizers agree, and only up to rounding.
            arrays, compare = {k: x for k, x in arrays.items() if _WRAPPED in k}, _are_apart
        differs = self._evaluate(compare, arrays)
        if names := [name for name in differs if differs[name]]:
            raise ValueError(
                f"state{names[0]} differs between nodes, and an all-reduce of gradients never "
                "mends that; let no update depend on a node's own loss or key, and with phase=None "
                "accumulate first: optax.MultiSteps(optax.chain(mean_gradients(gossip), tx), k), "
                f"or optax.MultiSteps(delayed_allreduce(tx, gossip), k); {ALLOW}"
            )
        if edited := self._edited_parameter(state):
            raise ValueError(
                f"state{edited} differs between nodes by more than their look-ahead, and the "
                "delayed all-reduce never mends that; move all that changes the parameters, such "
                "as a projection, into the optimizer that delayed_allreduce wraps, let no update "
                "depend on a node's own loss or key, and with phase=None accumulate first: "
                f"optax.MultiSteps(delayed_allreduce(tx, gossip), k); {ALLOW}"
            )
        self._is_due = False

    def _edited_parameter(self, state: PyTree) -> str | None:
        """Returns the path of a parameter whose common model differs between nodes, if any."""
        arrays = _floating_leaves(state)
        copies = {name: _copies(name, arrays) for name in arrays if feedback.LOOK_AHEAD in name}
        if not copies:
            return None
        needed = {*copies}.union(*copies.values())
        found = self._evaluate(_sketches, {name: arrays[name] for name in needed})
        for name, candidates in copies.items():
            ahead, ahead_norm = found[name]
            # One array is the parameter. Others may be its moving average, or a fixed reference.
            moved = {each: found[each] for each in candidates if np.ptp(found[each][0]) > 0}
            distances = [np.ptp(y - ahead) / max(norm + ahead_norm) for y, norm in moved.values()]
            if np.ptp(ahead) > 0 and min(distances, default=0) > _APART:
                return next(iter(moved))
        return None

    def _evaluate(self, f: Callable[[PyTree], PyTree], arrays: dict[str, jax.Array]) -> PyTree:
        with jax.transfer_guard("allow"):
            return jax.device_get(jax.jit(f, out_shardings=self._everywhere)(arrays))


def _floating_leaves(state: PyTree) -> dict[str, jax.Array]:
    return {
        keystr(path): x
        for path, x in jax.tree.leaves_with_path(state)
        if isinstance(x, jax.Array) and jnp.issubdtype(x.dtype, jnp.floating)
    }


def _copies(look_ahead: str, arrays: dict[str, jax.Array]) -> list[str]:
    """Returns the paths of the arrays that may be the parameter of a look-ahead."""
    alike = [name for name, x in arrays.items() if x.shape == arrays[look_ahead].shape]
    outside = [name for name in alike if not any(field in name for field in _DELAY)]
    ending = look_ahead.partition(feedback.LOOK_AHEAD)[2]
    return [name for name in outside if name.endswith(ending)] or outside


def _like_parameters(state: PyTree) -> dict[str, jax.Array]:
    """Returns the arrays on devices that should be equal on all nodes, by their paths."""
    arrays = _floating_leaves(state)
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


def _sketches(arrays: dict[str, jax.Array]) -> dict[str, tuple[jax.Array, jax.Array]]:
    return {name: _sketch(x) for name, x in arrays.items()}


def _sketch(x: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns each node's projection on a pseudorandom direction, and its norm."""
    if jax.typeof(x).memory_space != jax.memory.Space.Device:
        x = jax.device_put(x, jax.memory.Space.Device)
    x = x.astype(float)
    norm = jnp.sqrt((x**2 + 1e-6).sum(tuple(range(1, x.ndim))))  # Tiny entries may be all rounding.
    return project_down(x), norm


def project_down(x: jax.Array, size: int = 0) -> jax.Array:
    """Projects a stacked array's last axes away, down to a scalar or fewer than `size` numbers.

    The projection is linear and about preserves distances, so no node needs another's array.
    """
    while x.ndim > 1 and math.prod(x.shape[1:]) >= size:
        direction = 2**0.5 * jnp.cos(jnp.arange(x.shape[-1], dtype=float) ** 2)
        x = (x * lax.expand_dims(direction, range(x.ndim - 1))).sum(-1)
    return x


def _checksum(x: jax.Array) -> jax.Array:
    """Sums the bits as integers, so that the order of the sum does not matter."""
    bits = lax.bitcast_convert_type(x, jnp.dtype(f"uint{jnp.finfo(x.dtype).bits}"))
    return bits.sum(dtype=jnp.uint32)
