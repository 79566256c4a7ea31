"""Dynamic loss scaling, which keeps the small gradients of a float16 model from underflowing.

Each node has its own scale, because a common one would need an all-reduce in every step. After an
overflow, the scale is halved and the microbatch is repeated, unless zeros may replace its gradient.
No step is skipped, so the node still gossips as its neighbours expect. The scale is part of a
`TrainState`'s statistics, but the model never sees it.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdec._typing import PyTree
from jaxdec.run.tasks.assignments import StateWithAssignments
from jaxdec.workdir.scale_state import HIGHEST, LOWEST, LossScale, Scaled, without_loss_scale
from jaxdec.xla.compiled import hlo
from jaxdec.xla.simulation.predicates import on_any_simulated_node

GROWTH_INTERVAL = 2000  # The scale doubles after this many microbatches without an overflow.


def bind(bind_model: Callable[..., Any], params: PyTree, statistics: PyTree, frozen: PyTree) -> Any:
    """Calls a model's `Pure.bind` without the scale."""
    return bind_model(params, without_loss_scale(statistics), frozen)


class GradientResult(NamedTuple):
    """The results of a microbatch's forward and backward pass."""

    loss: jax.Array
    grads: PyTree
    metrics: dict[str, jax.Array]
    statistics: PyTree


def gradient(
    differentiate: Callable[[jax.Array | None], GradientResult],
    statistics: PyTree,
    *,
    repeats: bool,
    in_lockstep: bool,
    spans_nodes: bool,
) -> GradientResult:
    """Differentiates a microbatch, with a scaled backward pass if `statistics` has a scale.

    If the loss is not finite or the scale is at its lowest, an overflow stays in the gradient, so
    that the run reports divergence.

    Args:
      differentiate: Runs both passes, and multiplies the cotangent of the loss by its argument,
        unless that is None.
      statistics: The node's statistics before the forward pass.
      repeats: Whether an overflow repeats both passes. Otherwise, the gradient becomes zero.
      in_lockstep: Whether all nodes make this call, so that they can repeat together.
      spans_nodes: Whether the backward pass sums over the nodes, which then need the same scale.

    Returns:
      The results, with the gradient without the scale, and the next scale in the statistics.
    """
    scaled = statistics.statistics if isinstance(statistics, StateWithAssignments) else statistics
    if not isinstance(scaled, Scaled):
        return differentiate(None)
    scale = scaled.scale
    if spans_nodes:
        exponent, since_change = jax.lax.pmin((scale.exponent, scale.since_change), "node")
        scale = LossScale(exponent, since_change, scale.overflows)

    def attempt(exponent: jax.Array) -> tuple[GradientResult, jax.Array]:
        factor = scale._replace(exponent=exponent).value
        found = differentiate(factor)
        grads = jax.tree.map(lambda g: g.astype(jnp.promote_types(g.dtype, "float32")), found.grads)
        grads = jax.tree.map(lambda g: g / factor.astype(g.dtype), grads)
        is_finite = jnp.array([jnp.isfinite(g).all() for g in jax.tree.leaves(grads)]).all()
        overflows = _on_any_device(~is_finite & jnp.isfinite(found.loss))
        if spans_nodes:
            overflows = _on_any_node(overflows, ("node",))
        return found._replace(grads=grads), overflows

    if repeats:
        found, exponent = _retry_until_finite(attempt, scale.exponent, in_lockstep)
    else:
        found, exponent = _zero_on_overflow(attempt, scale.exponent)
    return found._replace(statistics=_with_scale(found.statistics, _next_scale(scale, exponent)))


# Given the exponent of the scale, it returns the results and whether the gradient has overflowed.
_Attempt = Callable[[jax.Array], tuple[GradientResult, jax.Array]]


def _zero_on_overflow(attempt: _Attempt, exponent: jax.Array) -> tuple[GradientResult, jax.Array]:
    """Returns the results, with zeros for a gradient that overflows, and the next exponent."""
    found, overflows = attempt(exponent)
    lowers = overflows & (exponent > LOWEST)
    grads = jax.tree.map(lambda g: jnp.where(lowers, 0, g), found.grads)
    return found._replace(grads=grads), exponent - jnp.int32(lowers)


def _retry_until_finite(
    attempt: _Attempt, first: jax.Array, in_lockstep: bool
) -> tuple[GradientResult, jax.Array]:
    """Lowers the exponent until the gradient is finite, and returns the results and exponent."""
    attempt = jax.jit(attempt, inline=True)  # It is then traced only once.
    mesh = jax.sharding.get_abstract_mesh()
    # XLA may permute arrays between a node's devices, and a permute involves the whole mesh.
    together = mesh.manual_axes if in_lockstep and _devices_per_node() > 1 else ()

    def again(carry: Any) -> Any:
        _, exponent, _ = carry
        found, overflows = attempt(exponent)
        lowers = overflows & (exponent > LOWEST)
        repeats = on_any_simulated_node(_on_any_node(lowers, together))
        return repeats, exponent - jnp.int32(lowers), (found, overflows)

    unused = jax.tree.map(jnp.zeros_like, jax.eval_shape(attempt, first))
    with hlo.loop_of_at_most(1):  # The audit predicts a step without an overflow.
        _, last, (found, overflows) = jax.lax.while_loop(
            lambda x: x[0], again, (True, first, unused)
        )
    return found, jnp.where(overflows, first, last)  # If no scale helps, it was not the cause.


def _devices_per_node() -> int:
    mesh = jax.sharding.get_abstract_mesh()
    return math.prod(mesh.shape[name] for name in mesh.auto_axes)


def _on_any_node(flag: jax.Array, axes: tuple[str, ...]) -> jax.Array:
    return jax.lax.pmax(jnp.int32(flag), axes) > 0 if axes else flag


def _on_any_device(flag: jax.Array) -> jax.Array:
    """Makes a node's devices agree, whose copies of a gradient can differ in the last bit."""
    if _devices_per_node() == 1:
        return flag
    axes = jax.sharding.get_abstract_mesh().auto_axes
    # XLA would remove the all-reduce of a value that it takes to be equal on all devices.
    votes = jax.lax.with_sharding_constraint(1 + jnp.arange(_devices_per_node()), jax.P(axes))
    return jnp.where(flag, votes, 0).max() > 0


def _next_scale(scale: LossScale, exponent: jax.Array) -> LossScale:
    """Returns the scale after a microbatch whose overflows have lowered it to `exponent`."""
    overflows = exponent < scale.exponent
    grows = ~overflows & (scale.since_change + 1 >= GROWTH_INTERVAL)
    return LossScale(
        exponent=jnp.minimum(exponent + jnp.int32(grows), HIGHEST),
        since_change=jnp.where(overflows | grows, 0, scale.since_change + 1),
        overflows=scale.overflows + jnp.int32(overflows),
    )


def _with_scale(statistics: StateWithAssignments | Scaled, scale: LossScale) -> PyTree:
    if isinstance(statistics, StateWithAssignments):
        return statistics._replace(statistics=_with_scale(statistics.statistics, scale))
    return Scaled(statistics.statistics, scale)


def metrics(before: PyTree, after: PyTree, microbatches: Any) -> dict[str, jax.Array]:
    """Returns a step's scale and share of overflows, given its first and last statistics."""
    if not isinstance(before, Scaled):
        return {}
    share = jnp.float32(after.scale.overflows - before.scale.overflows) / microbatches
    return {"loss_scale": before.scale.value, "overflow_share": share}
