"""Building blocks of the algorithms: clipping, weight decay, step counting and tree arithmetic."""

from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdec._typing import PyTree
from jaxdec.gossip import Gossip, stack_inspection, stacked, wire
from jaxdec.xla.tracing import replicated

Decay = Literal["all", "matrices"]
Order = Literal["awc", "atc"]

inside_delay = jax.make_user_context(False)  # Set while `delayed_allreduce` calls the inner `init`.


def check_order(order: Order, gossip_momentum: float | None = None) -> None:
    """Raises ValueError unless `order` is "awc", or "atc" without a momentum on gossip.

    These stand for "adapt while communicating" and "adapt, then combine".
    """
    if gossip_momentum is not None and order == "atc":
        raise ValueError(
            f"gossip_momentum={gossip_momentum} cannot be combined with order='atc'; use "
            "order='awc', or set it to None"
        )
    if order not in ("awc", "atc"):
        raise ValueError(
            f'order={order!r} is unknown; use "awc" or "atc" '
            "(awc: adapt while communicating; atc: adapt, then combine)"
        )


def decay_mask(decay: Decay) -> Callable[[PyTree], PyTree] | None:
    """Returns the optax `mask` for weight decay, or None if all parameters decay.

    "matrices" selects leaves with at least two axes, which excludes biases and norm scales unless
    they are stacked over layers.

    Examples:
      >>> import numpy as np
      >>> from jaxdec.algorithms.blocks import decay_mask
      >>> decay_mask("matrices")({"kernel": np.ones((2, 2)), "bias": np.ones(2)})
      {'bias': False, 'kernel': True}
    """
    if decay not in ("all", "matrices"):
        raise ValueError(f'decay={decay!r} is unknown; use "all" or "matrices"')
    if decay == "all":
        return None
    return lambda params: jax.tree.map(lambda x: jnp.ndim(x) >= 2, params)


def with_clipping_and_l2(
    core: optax.GradientTransformationExtraArgs,
    weight_decay: float,
    clip_norm: float | None,
    decay: Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Returns a transform that clips the gradient, adds L2 weight decay, and then applies `core`.

    Clipping uses the global norm of one node's gradient. `decay` selects the leaves that decay.
    """
    if clip_norm is not None and not is_traced(clip_norm) and not clip_norm > 0:
        raise ValueError(f"clip_norm={clip_norm} must be above 0, or None for no clipping")
    check_not_negative(weight_decay=weight_decay)
    mask = decay_mask(decay)
    blocks: list[optax.GradientTransformation] = []
    if clip_norm is not None:
        blocks.append(optax.clip_by_global_norm(clip_norm))
    # An injected array may become nonzero later, and the structure of the state must not change.
    if isinstance(weight_decay, jax.Array) or weight_decay:
        blocks.append(optax.add_decayed_weights(weight_decay, mask))
    return optax.with_extra_args_support(optax.chain(*blocks, core)) if blocks else core


class SteppedState(NamedTuple):
    """The state of an algorithm, together with its step count."""

    steps: jax.Array  # The number of completed steps, an int32 scalar.
    inner: Any  # The algorithm's own state.


def transform_from_step(
    name: str,
    init_fn: Callable[[optax.Params], Any],
    step_fn: Callable[..., tuple[optax.Updates, Any]],
    learning_rate: optax.ScalarOrSchedule,
    *,
    gossip: Gossip,
) -> optax.GradientTransformationExtraArgs:
    """Builds an optax transform from an algorithm's step function.

    The transform counts steps, evaluates the learning rate schedule, chooses the mixing matrix, and
    casts gradients to the dtypes of the parameters.

    Args:
      name: The algorithm's name, for error messages.
      init_fn: Maps parameters to the algorithm's initial state.
      step_fn: Maps (gradients, state, parameters, learning rate, step number, PRNG key) to
        (updates, state).
      learning_rate: The learning rate γ, a number or an optax schedule.
      gossip: The operator that `step_fn` calls, which supplies the safeguards. Normally, the step
        number passed as `update(..., phase=...)` selects the mixing matrix. Inside
        `optax.MultiSteps`, the transform's own step count does, unless `gossip.explicit_phase`.
    """
    gossip.check_graph()
    step_fn = keep_overflow(step_fn, gossip)

    def init(params: optax.Params) -> SteppedState:
        return SteppedState(jnp.zeros([], jnp.int32), init_fn(params))

    def update(
        updates: optax.Updates,
        state: SteppedState,
        params: optax.Params | None = None,
        *,
        phase: int | jax.Array | None = None,
        key: jax.Array | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, SteppedState]:
        del extra
        need_params(name, params)
        phase = phase_of(gossip, phase, state.steps)
        updates = cast_like(updates, params)
        rate = rate_at(learning_rate, state.steps)
        updates, inner = step_fn(updates, state.inner, params, rate, phase, key)
        return updates, SteppedState(optax.safe_increment(state.steps), inner)

    return optax.GradientTransformationExtraArgs(init, update)


def phase_of(gossip: Gossip, phase: int | jax.Array | None, count: jax.Array) -> int | jax.Array:
    """Returns the step number that selects the mixing matrix, given a node's `count` of updates.

    That is the caller's `phase`, unless there is none or `optax.MultiSteps` discards updates.
    """
    if phase is None or (
        not gossip.explicit_phase and stack_inspection.completed_steps() is not None
    ):
        return common_step(gossip, count)
    return phase


def rate_at(learning_rate: optax.ScalarOrSchedule, count: jax.Array) -> Any:
    """Returns the learning rate after `count` updates."""
    return learning_rate(count) if callable(learning_rate) else learning_rate


def cast_like(gradients: PyTree, params: PyTree) -> PyTree:
    """Returns the gradients in the dtypes of the parameters."""
    return jax.tree.map(lambda g, x: jnp.asarray(g, jnp.result_type(x)), gradients, params)


def common_step(gossip: Gossip, count: jax.Array) -> int | jax.Array:
    """Returns a step number on which all nodes agree, given this node's `count` of updates.

    The count of a node that has discarded an update lags behind.
    """
    if isinstance(gossip, stacked.NodesGossip):
        return gossip.phase
    if not gossip.safeguards or len(gossip.topology.distinct_phases) == 1:
        return replicated.assume_equal(count)
    return replicated.largest(count, gossip.axes)


def keep_overflow(update: Callable[..., Any], gossip: Gossip) -> Callable[..., Any]:
    """Keeps gradients that are not finite out of the messages of `update(gradients, ...)`.

    Such entries count as zero, and their updates become NaN on this node only. The caller can then
    discard the update, as loss scaling does, and otherwise sees the divergence.
    """

    def guarded(gradients: PyTree, *args: Any, **kwargs: Any) -> tuple[optax.Updates, Any]:
        updates, state = update(without_overflow(gradients, gossip), *args, **kwargs)
        return mark_overflow(updates, gradients, gossip), state

    return guarded if gossip.safeguards else update


def without_overflow(gradients: PyTree, gossip: Gossip) -> PyTree:
    """Replaces entries that are not finite by zero, if `gossip` has safeguards."""
    if not gossip.safeguards:
        return gradients
    return finite_or(gradients, optax.tree.zeros_like(gradients))


def mark_overflow(updates: PyTree, gradients: PyTree, gossip: Gossip) -> PyTree:
    """Puts NaN into the updates where `without_overflow` has replaced the gradients."""
    if not gossip.safeguards:
        return updates
    return jax.tree.map(lambda g, u: jnp.where(jnp.isfinite(g), u, jnp.nan), gradients, updates)


def model_to_send(params: PyTree, updates: PyTree, gossip: Gossip) -> PyTree:
    """Returns the updated parameters. With safeguards, entries that would not be finite stay.

    The overflow remains in `updates`, which the caller may discard.
    """
    updated = optax.apply_updates(params, updates)
    return finite_or(updated, params) if gossip.safeguards else updated


def finite_or(tree: PyTree, fallback: PyTree) -> PyTree:
    """Returns the entries of `tree` where they are finite, and those of `fallback` elsewhere."""
    return jax.tree.map(lambda x, y: jnp.where(jnp.isfinite(x), x, y), tree, fallback)


def compressor(
    algorithm: str, gossip: Gossip, consensus_rate: float, name: str | None, keep: float | None
) -> wire.Format:
    """Validates the arguments of an algorithm that compresses messages, and returns the compressor.

    `name` selects the compressor, and `keep` is the fraction of entries to send. `consensus_rate`
    is the gossip step size. `algorithm` names the caller in error messages.

    Raises:
      ValueError: If `consensus_rate` or the compressor is invalid, or `gossip` has a `wire_dtype`
        or `local_axis`.
    """
    if not is_traced(consensus_rate) and not 0 < consensus_rate <= 1:
        raise ValueError(f"consensus_rate={consensus_rate} must be in (0, 1]")
    if gossip.wire_dtype is not None:
        raise ValueError(
            f"wire_dtype={gossip.wire_dtype!r} is set, but {algorithm} encodes messages with "
            "its own compressor; set wire_dtype=None, and use compressor='int8' to quantize "
            "them"
        )
    gossip._check_flat(algorithm)
    need_node_axis(algorithm, gossip)
    return wire.compressor(name, keep)


def need_node_axis(algorithm: str, gossip: Gossip) -> None:
    """Raises ValueError if `gossip` supports only plain calls. `algorithm` names the caller."""
    if isinstance(gossip, stacked.NodesGossip):
        stacked.refuse(algorithm)


def gradient_barrier(gradients: PyTree) -> PyTree:
    """Returns the gradients behind a barrier, so that none is used before all are computed.

    Otherwise XLA may fuse the computation of one layer's gradient with an update that needs the
    result of gossip. The device would then wait for the transfer in the middle of the backward
    pass.
    """
    return jax.lax.optimization_barrier(gradients)


def wide_zeros(params: optax.Params) -> optax.Updates:
    """Returns zeros like the parameters, in float32 or wider."""
    return jax.tree.map(lambda x: jnp.zeros_like(x, wire.sum_dtype(jnp.result_type(x))), params)


def scale(factor: float | jax.Array, tree: PyTree) -> PyTree:
    """Multiplies every leaf by `factor`, keeping its dtype."""
    return jax.tree.map(lambda x: jnp.asarray(factor, x.dtype) * x, tree)


def add(*trees: PyTree) -> PyTree:
    """Adds pytrees leaf by leaf, in the dtypes of the first."""

    def add_leaves(x: jax.Array, y: jax.Array, *rest: jax.Array) -> jax.Array:
        return x + sum((z.astype(x.dtype) for z in rest), y.astype(x.dtype))

    return jax.tree.map(add_leaves, *trees)


def subtract(a: PyTree, b: PyTree) -> PyTree:
    """Returns a − b leaf by leaf, in the dtypes of `a`."""
    return jax.tree.map(lambda x, y: x - y.astype(x.dtype), a, b)


def divisor(rate: float | jax.Array, dtype: jax.typing.DTypeLike) -> tuple[jax.Array, jax.Array]:
    """Guards a division by the learning rate `rate`, which may be zero.

    Returns a pair: whether `rate` is positive when cast to `dtype`, and the value to divide by.
    That value is `rate` if it is positive, and 1 otherwise.
    """
    gamma = jnp.asarray(rate, dtype)
    moves = gamma >= jnp.finfo(dtype).tiny
    return moves, jnp.where(moves, gamma, jnp.ones_like(gamma))


def need_params(name: str, params: PyTree | None) -> None:
    """Raises ValueError if `update` was called without parameters."""
    if params is None:
        raise ValueError(f"{name}.update needs the parameters; call update(grads, state, params)")


def is_traced(value: Any) -> bool:
    """Returns whether a hyperparameter is a JAX tracer, whose value cannot be validated."""
    return isinstance(value, jax.core.Tracer)


def check_not_negative(**values: float) -> None:
    """Raises ValueError if a value is negative or not finite."""
    for name, value in values.items():
        if not is_traced(value) and not 0 <= value < float("inf"):
            raise ValueError(f"{name}={value} must be 0 or more, and finite")


def check_momentum(**values: float) -> None:
    """Raises ValueError if a value is outside [0, 1)."""
    for name, value in values.items():
        if not is_traced(value) and not 0 <= value < 1:
            raise ValueError(f"{name}={value} must be in [0, 1)")
