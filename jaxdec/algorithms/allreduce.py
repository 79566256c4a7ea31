"""The data-parallel baseline, which applies an optimizer to the gradient averaged over nodes."""

from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jaxdec.algorithms import blocks
from jaxdec.algorithms.blocks import Decay
from jaxdec.gossip import (
    Gossip,
    all_reduce_bytes,
    axis_size,
    feedback,
    permute,
    stack_inspection,
    stacked,
)

MOMENTUM = 0.9  # The default for "momentum" and "lars".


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

    Examples:
      >>> import jax, jax.numpy as jnp, jaxdec
      >>> from jaxdec.algorithms import mean_gradients
      >>> tx = mean_gradients(jaxdec.Gossip(jaxdec.topology.complete(2)))
      >>> jax.vmap(lambda g: tx.update(g, tx.init(g))[0], axis_name="node")(jnp.array([1.0, 3.0]))
      Array([2., 2.], dtype=float32)
    """
    return _with_feedback(gossip) if gossip.few_bits == 4 else summed(gossip)


def _with_feedback(gossip: Gossip) -> optax.GradientTransformationExtraArgs:
    def init_fn(params: optax.Params) -> FeedbackState:
        return FeedbackState(optax.tree.zeros_like(params, jnp.bfloat16))

    def update_fn(
        updates: optax.Updates,
        state: FeedbackState,
        params: Any = None,
        *,
        weight: jax.Array | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, FeedbackState]:
        del params, extra
        if isinstance(gossip, stacked.Stacked):
            gossip.begin_all_reduce()
        else:
            _check_all_take_part(gossip)
        mean, errors = feedback.mean(gossip, updates, state.gradient_errors, weight)
        return mean, FeedbackState(errors)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _check_all_take_part(gossip: Gossip) -> None:
    if not gossip.explicit_phase:
        stack_inspection.check_none_skips(gossip.axes)
    for axis in gossip.axes:
        axis_size(axis)


def summed(gossip: Gossip) -> optax.GradientTransformationExtraArgs:
    """Returns `mean_gradients` as one `psum`, which is exact unless the format is "bfloat16"."""

    def total(x: jax.Array) -> jax.Array:
        if not is_rounded(gossip, x):
            return permute.psum(x, gossip.axes)
        message = x.astype(jnp.bfloat16)
        if _is_on_cpu_mesh():  # XLA widens such a sum itself, but aborts if the node is sharded.
            message = message.astype(jnp.float32)
        return permute.psum(message, gossip.axes).astype(jnp.bfloat16).astype(x.dtype)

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


def allreduce(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    optimizer: Literal["momentum", "lars", "lamb", "adamw"] = "momentum",
    momentum: float | None = None,
    b1: float | None = None,
    b2: float | None = None,
    eps: float | None = None,
    weight_decay: float = 0.0,
    decay: Decay = "all",
    clip_norm: float | None = None,
    l2: float = 0.0,
) -> optax.GradientTransformationExtraArgs:
    """Creates a synchronous data-parallel optimizer, which averages gradients over all nodes.

    Args:
      gossip: The gossip operator, which supplies the axis names. Its topology is not used. With
        `wire_dtype="bfloat16"` or `"int4"`, gradients are rounded as in `mean_gradients`.
      learning_rate: The learning rate γ, a number or an optax schedule.
      optimizer: "momentum" (SGD with momentum), "lars", "lamb" or "adamw".
      momentum: The momentum coefficient for "momentum" and "lars". The default is 0.9.
      b1: The decay rate of the first moment for "lamb" and "adamw". The default is 0.9.
      b2: The decay rate of the second moment for "lamb" and "adamw". The default is 0.999.
      eps: The constant in the denominator. The default is 1e-6 for "lamb" and 1e-8 for "adamw".
      weight_decay: The weight decay. It is added to the gradient for "momentum", included in the
        trust ratio for "lars" and "lamb", and decoupled for "adamw".
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.
      clip_norm: If set, the averaged gradient is clipped to this global norm.
      l2: The L2 coefficient. For decayed parameters X, l2 · X is added to the clipped gradient.

    Returns:
      An optax transform, whose `update` must be called under a `vmap` or `shard_map` over the node
      axis (see `jaxdec.nodes`).

    Raises:
      ValueError: If the optimizer is unknown, or a hyperparameter is invalid for it.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.complete(2)
      >>> tx = jaxdec.algorithms.allreduce(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [0. 2.]
    """
    adaptive = {"b1": b1, "b2": b2, "eps": eps}
    takes = {
        "momentum": {"momentum"},
        "lars": {"momentum"},
        "lamb": set(adaptive),
        "adamw": set(adaptive),
    }
    if optimizer not in takes:
        raise ValueError(f"optimizer={optimizer!r} is unknown; use one of {', '.join(takes)}")
    given = {k: v for k, v in {"momentum": momentum, **adaptive}.items() if v is not None}
    for name in given.keys() - takes[optimizer]:
        raise ValueError(
            f"allreduce with optimizer={optimizer!r} does not take {name}; "
            f"it takes: {', '.join(sorted(takes[optimizer]))}"
        )
    blocks.check_not_negative(weight_decay=weight_decay, l2=l2, eps=given.get("eps", 0.0))
    beta = given.pop("momentum", MOMENTUM)
    blocks.check_momentum(momentum=beta)
    coupled_decay = l2
    mask = blocks.decay_mask(decay)
    match optimizer:
        case "momentum":
            inner = optax.sgd(learning_rate, beta)
            coupled_decay += weight_decay
        case "lars":
            inner = optax.lars(learning_rate, weight_decay, mask, momentum=beta)
        case "lamb":
            inner = optax.lamb(learning_rate, **given, weight_decay=weight_decay, mask=mask)
        case _:
            inner = optax.adamw(learning_rate, **given, weight_decay=weight_decay, mask=mask)
    core = blocks.prepared(optax.with_extra_args_support(inner), coupled_decay, clip_norm, decay)
    return optax.with_extra_args_support(optax.chain(mean_gradients(gossip), core))
