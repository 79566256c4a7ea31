"""The loss scale of a float16 model, as a part of its statistics in a state or a checkpoint."""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec._typing import PyTree

KEY = "__loss_scale__"  # Its name among the statistics in a checkpoint.
LOWEST, FIRST, HIGHEST = -4, 15, 24  # Exponents of two.


class LossScale(NamedTuple):
    """One node's loss scale. Its fields are integers, so that nothing averages them."""

    exponent: Any  # The scale is two to this power.
    since_change: Any  # The number of microbatches since the scale last changed.
    overflows: Any  # The number of microbatches whose gradient has overflowed.

    @property
    def value(self) -> jax.Array:
        """The scale in float32. A shift is exact, which `exp2` need not be."""
        return jnp.float32(1 << (self.exponent - LOWEST)) * 2.0**LOWEST


@dataclasses.dataclass(frozen=True)
class Scaled:
    """A model's statistics and a loss scale, as a pytree in which the former keep their paths."""

    statistics: PyTree
    scale: LossScale


def _flatten(scaled: Scaled) -> tuple[list[Any], Any]:
    own = scaled.statistics
    children, structure = jax.tree.flatten_with_path(own, is_leaf=lambda x: x is not own)
    keyed = [(key, x) for (key,), x in children]
    return [*keyed, (jax.tree_util.DictKey(KEY), scaled.scale)], structure


def _unflatten(structure: Any, children: Any) -> Scaled:
    *own, scale = children
    return Scaled(jax.tree.unflatten(structure, own), scale)


jax.tree_util.register_pytree_with_keys(Scaled, _flatten, _unflatten)


def initial(statistics: PyTree, shape: tuple[int, ...] = ()) -> Scaled:
    """Adds the first scale to a model's statistics, whose node axis, if any, has `shape`."""
    return Scaled(statistics, LossScale(*(np.full(shape, x, np.int32) for x in (FIRST, 0, 0))))


def without_loss_scale(statistics: PyTree) -> PyTree:
    """Returns the model's own statistics."""
    return statistics.statistics if isinstance(statistics, Scaled) else statistics


def carried_over(old: PyTree, new: PyTree) -> PyTree:
    """Returns the model's statistics `new`, with the scale of `old` if that has one."""
    return Scaled(new, old.scale) if isinstance(old, Scaled) else new
