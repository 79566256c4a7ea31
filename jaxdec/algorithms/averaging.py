"""Averages gradients over all nodes, exactly or in fewer bits."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jaxdec.algorithms import blocks
from jaxdec.errors import warn
from jaxdec.gossip import (
    Gossip,
    all_reduce_bytes,
    axis_size,
    feedback,
    permute,
    rows,
    stack_inspection,
    stacked,
    wire,
)


class FeedbackState(NamedTuple):
    """The state of `mean_gradients` in "int4"."""

    gradient_errors: optax.Updates  # Like the parameters; bfloat16. They differ between nodes.


def mean_gradients(gossip: Gossip) -> optax.GradientTransformationExtraArgs:
    """Returns a transform that averages gradients over all nodes.

    If `update` is given the keyword `weight`, such as this node's number of tokens, the result is
    the weighted mean of the nodes' gradients, which is the gradient of their combined batch. The
    result is zero if all weights are zero.

    If `gossip.wire_dtype` is "bfloat16", arrays are sent and summed in that dtype, which halves
    the traffic. Scalars keep their dtype. With "int4", gradients are quantized to 4 bits, and each
    node adds its rounding error to its next gradient (error feedback), unless it is the large error
    of a spike. No other format applies to an all-reduce. All nodes get a bitwise equal result, so
    one node's NaN or infinity reaches all.

    In a step of `jaxdec.Nodes` with `phase=None`, nothing is averaged. Put this transform inside
    `optax.MultiSteps`, which discards those results, and not before it.

    Args:
      gossip: The gossip operator, which supplies the axis names. Its topology is not used. That of
        `jaxdec.Nodes` needs `wire_dtype="int4"`.

    Returns:
      An optax transform, to put before the optimizer in `optax.chain`. Its state is empty, except
      for the errors of "int4".

    Raises:
      ValueError: If `gossip` is that of `jaxdec.Nodes`, and has another format than "int4".

    Examples:
      >>> import jax, jax.numpy as jnp, jaxdec
      >>> from jaxdec.algorithms import mean_gradients
      >>> tx = mean_gradients(jaxdec.Gossip(jaxdec.topology.complete(2)))
      >>> jax.vmap(lambda g: tx.update(g, tx.init(g))[0], axis_name="node")(jnp.array([1.0, 3.0]))
      Array([2., 2.], dtype=float32)
    """
    if isinstance(gossip, stacked.NodesGossip) and gossip.few_bits != 4:
        raise ValueError(
            f"jaxdec.Nodes cannot run an allreduce with wire_dtype={gossip.wire_dtype!r}; pass "
            "wire_dtype='int4' to Nodes"
        )
    tx = _with_feedback(gossip) if gossip.few_bits == 4 else psum_gradients(gossip)

    def init_fn(params: optax.Params) -> optax.OptState:
        if blocks.inside_delay.value:
            warn("mean_gradients inside delayed_allreduce only adds traffic; remove it")
        return tx.init(params)

    return optax.GradientTransformationExtraArgs(init_fn, tx.update)


def mean_value(gossip: Gossip, value: jax.Array, weight: jax.Array | None) -> Any:
    """Returns the exact mean of a scalar over all nodes, with weights as in `mean_gradients`."""

    def mean(over: Gossip, x: Any, weight: jax.Array | None) -> Any:
        return psum_gradients(over).update(x, optax.EmptyState(), weight=weight)[0]

    def on_device(spare: Any, weight: jax.Array | None, values: list[jax.Array]) -> tuple[Any]:
        return (mean(Gossip(gossip.topology, explicit_phase=True), values, weight),)

    if isinstance(gossip, stacked.NodesGossip):
        return rows.on_shards(gossip, on_device, lambda *same: same, weight, value)[0]
    return mean(gossip, value, weight)


def _with_feedback(gossip: Gossip) -> optax.GradientTransformationExtraArgs:
    def init_fn(params: optax.Params) -> FeedbackState:
        return FeedbackState(optax.tree.zeros_like(params, jnp.bfloat16))

    def update_fn(
        updates: optax.Updates,
        state: FeedbackState,
        params: Any = None,
        *,
        weight: jax.Array | None = None,
        overlaps_with: optax.Updates | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, FeedbackState]:
        del params, extra
        if isinstance(gossip, stacked.NodesGossip):
            gossip.begin_all_reduce()
        else:
            _check_all_take_part(gossip)
        mean, errors = feedback.mean(gossip, updates, state.gradient_errors, weight, overlaps_with)
        return mean, FeedbackState(errors)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _check_all_take_part(gossip: Gossip) -> None:
    if not gossip.explicit_phase:
        stack_inspection.check_none_skips(gossip.axes, all_reduces=True)
    for axis in gossip.axes:
        axis_size(axis)


def psum_gradients(gossip: Gossip) -> optax.GradientTransformationExtraArgs:
    """Returns `mean_gradients` as one `psum`, which is exact unless the format is "bfloat16"."""

    def total(x: jax.Array) -> jax.Array:
        if not is_rounded(gossip, x):
            return permute.psum(x, gossip.axes)
        message = rows.as_bfloat16(x)
        if _is_on_cpu_mesh():  # XLA widens such a sum itself, but aborts if the node is sharded.
            message = message.astype(jnp.float32)
        return wire.rounded(permute.psum(message, gossip.axes), jnp.bfloat16).astype(x.dtype)

    def update_fn(
        updates: optax.Updates,
        state: optax.OptState,
        params: Any = None,
        *,
        weight: jax.Array | None = None,
        **extra: Any,
    ) -> Any:
        del params, extra
        _check_all_take_part(gossip)
        if weight is None:
            return jax.tree.map(lambda g: total(g) / lax.axis_size(gossip.axes), updates), state
        sums = jax.tree.map(total, blocks.scale(weight, updates))
        return divided_by_weight(sums, lax.psum(weight, gossip.axes)), state

    return optax.GradientTransformationExtraArgs(lambda params: optax.EmptyState(), update_fn)


def _is_on_cpu_mesh() -> bool:
    mesh = jax.sharding.get_abstract_mesh()
    device = mesh.abstract_device
    return bool(mesh.manual_axes) and device is not None and device.device_kind == "cpu"


def is_rounded(gossip: Gossip, x: Any) -> bool:
    """Returns whether `mean_gradients` sends an array like `x` in bfloat16."""
    if gossip.wire_dtype is None or jnp.dtype(gossip.wire_dtype) != jnp.bfloat16:
        return False
    return bool(getattr(x, "shape", ())) and jnp.issubdtype(x.dtype, jnp.floating)


def bytes_reduced(gossip: Gossip, params: optax.Params, n: int) -> float:
    """Returns the bytes that each of `n` members of a ring sends for `mean_gradients`."""
    if gossip.few_bits == 4:
        return feedback.bytes_sent(params, n)
    return sum(
        all_reduce_bytes(jax.ShapeDtypeStruct(x.shape, jnp.float32), n) / 2
        if is_rounded(gossip, x)
        else all_reduce_bytes(x, n)
        for x in jax.tree.leaves(params)
    )


def divided_by_weight(sums: optax.Updates, weight: jax.Array) -> optax.Updates:
    """Divides weighted sums by their total weight, or by one if that weight is zero."""
    divisor = jnp.where(weight == 0, 1, weight)
    return jax.tree.map(lambda x: x / divisor.astype(x.dtype), sums)
