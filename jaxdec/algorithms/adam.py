"""Decentralized AdamW, and a variant that updates its stored moments only every few steps."""

from typing import Any

import jax
import optax

from jaxdec.algorithms import blocks, scaling
from jaxdec.algorithms.accumulated import AccumulatedAdamState as AccumulatedAdamState
from jaxdec.algorithms.accumulated import scale_by_accumulated_adam
from jaxdec.algorithms.blocks import Decay
from jaxdec.algorithms.rounds import round_of
from jaxdec.gossip import Gossip
from jaxdec.gossip.buffers import Mixer


def decentralized_adamw(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    order: blocks.Order = "awc",
    weight_decay: float = 0.0,
    decay: Decay = "all",
    clip_norm: float | None = None,
    l2: float = 0.0,
    *,
    scale_to_nodes: bool = False,
    gossip_momentum: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Creates decentralized AdamW, in which each node keeps its own moments (arXiv 2410.11998).

    Let X be the parameters, X⁺ their next value, and u = m̂ / (√v̂ + ε) the Adam direction. Here m̂
    and v̂ are the bias-corrected moments of the gradients, which are taken at X.

    - "awc" computes X⁺ = (1 − γ λ) W X − γ u. Gossip overlaps with the gradient computation.
    - "atc" computes X⁺ = W ((1 − γ λ) X − γ u).

    Args:
      gossip: The gossip operator. Its mixing matrices W must be doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
      b1: The decay rate β₁ of the first moment, in [0, 1).
      b2: The decay rate β₂ of the second moment, in [0, 1).
      eps: The constant ε that is added to the denominator, outside the square root.
      order: "awc" (adapt while communicating) adds the local update after averaging the parameters.
        "atc" (adapt, then combine) adds it before averaging.
      weight_decay: The decoupled weight decay λ.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.
        That includes norm scales and biases that are stacked over layers.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      l2: The L2 coefficient. For decayed parameters X, l2 · X is added to the clipped gradient.
      scale_to_nodes: Whether the given settings are all-reduce's, for the same global batch. Each
        of n nodes then uses √n γ, λ / √n, √n times the clipping norm, and (1 − β₂) / n up to a β₂
        of 0.999. The factor on γ and λ grows from 1 to √n over the first 1,000 steps. The rule is
        for pretraining on IID data with a warm-up. See `scale_by_node_adam`.
      gossip_momentum: A momentum on gossip, such as 0.95. See `decentralize`.

    Returns:
      An optax transform, whose `update` must be called inside a per-node function.
      The `phase` argument of `update` is the step number, which selects the mixing matrix.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.complete(2)
      >>> tx = jaxdec.algorithms.decentralized_adamw(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])).round(2))
      [1.5 1.5]
    """
    blocks.check_momentum(b1=b1, b2=b2)
    blocks.check_not_negative(eps=eps)
    direction = optax.scale_by_adam(b1, b2, eps)
    if scale_to_nodes:
        direction = scaling.scale_by_node_adam(gossip.topology.n, b1, b2, eps)
        clip_norm = scaling.for_nodes(gossip.topology.n, b2, clip_norm).clip_norm
    return _adamw(
        direction, gossip, learning_rate, order, weight_decay, decay, clip_norm, l2, gossip_momentum
    )


def accumulated_adamw(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    window: int = 4,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    order: blocks.Order = "awc",
    weight_decay: float = 0.0,
    decay: Decay = "all",
    clip_norm: float | None = None,
    l2: float = 0.0,
) -> optax.GradientTransformationExtraArgs:
    """Creates decentralized AdamW that updates its stored moments once every `window` steps.

    The stored moments are updated with the mean gradient of those steps (arXiv 2410.11998).
    Parameters are still updated and averaged in every step. The update rule is that of
    `decentralized_adamw`, with `scale_by_accumulated_adam` in place of Adam's gradient scaling.

    Args:
      gossip: The gossip operator. Its mixing matrices W must be doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
      window: The number of steps between moment updates. A window of 1 is `decentralized_adamw`.
      b1: The decay rate β₁ of the first moment, in [0, 1).
      b2: The decay rate β₂ of the second moment, in [0, 1).
      eps: The constant ε that is added to the denominator, outside the square root.
      order: "awc" (adapt while communicating) adds the local update after averaging the parameters.
        "atc" (adapt, then combine) adds it before averaging.
      weight_decay: The decoupled weight decay λ.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.
        That includes norm scales and biases that are stacked over layers.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      l2: The L2 coefficient. For decayed parameters X, l2 · X is added to the clipped gradient.

    Returns:
      An optax transform, whose `update` must be called inside a per-node function.
      The `phase` argument of `update` is the step number, which selects the mixing matrix.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.complete(2)
      >>> tx = jaxdec.algorithms.accumulated_adamw(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])).round(2))
      [1.5 1.5]
    """
    direction = scale_by_accumulated_adam(window, b1, b2, eps)
    return _adamw(direction, gossip, learning_rate, order, weight_decay, decay, clip_norm, l2)


def _adamw(
    direction: optax.GradientTransformation,
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    order: blocks.Order,
    weight_decay: float,
    decay: Decay,
    clip_norm: float | None,
    l2: float,
    gossip_momentum: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Creates decentralized AdamW with the moments of `direction`, which maps G to u."""
    blocks.check_not_negative(weight_decay=weight_decay, l2=l2)
    blocks.check_order(order, gossip_momentum)
    add_decay = optax.add_decayed_weights(weight_decay, blocks.decay_mask(decay))
    scale_by_rate = optax.scale_by_learning_rate(learning_rate)
    mixer = Mixer(gossip, gossip_momentum)

    def init_fn(params: optax.Params) -> optax.OptState:
        # This is the state of `optax.adamw`, with the buffers of gossip around it if it has any.
        state = direction.init(params), add_decay.init(params), scale_by_rate.init(params)
        return mixer.wrap(state, mixer.init(params))

    def update_fn(
        updates: optax.Updates,
        state: optax.OptState,
        params: optax.Params | None = None,
        *,
        phase: int | jax.Array | None = None,
        key: jax.Array | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, optax.OptState]:
        del extra
        blocks.need_params("adamw", params)
        (moments, decay_state, rate_state), buffers = mixer.unwrap(state)
        phase = round_of(gossip, phase, moments)

        if order == "awc":  # X ← W X
            delta, buffers = mixer.mix(params, buffers, phase, key, after=updates)
            params = optax.apply_updates(params, delta)
            updates = blocks.gradient_barrier(updates)

        # m ← β₁ m + (1 − β₁) G;  v ← β₂ v + (1 − β₂) G²;  u = m̂ / (√v̂ + ε)
        u, moments = direction.update(updates, moments, params)
        # X ← X − γ (u + λ X)
        u, decay_state = add_decay.update(u, decay_state, params)
        step, rate_state = scale_by_rate.update(u, rate_state)

        if order == "atc":  # X ← W X
            sent = blocks.model_to_send(params, step, gossip)
            delta, buffers = mixer.mix(sent, buffers, phase, key, after=updates)

        return blocks.add(delta, step), mixer.wrap((moments, decay_state, rate_state), buffers)

    core = optax.GradientTransformationExtraArgs(init_fn, update_fn)
    return blocks.with_clipping_and_l2(core, l2, clip_norm, decay)
