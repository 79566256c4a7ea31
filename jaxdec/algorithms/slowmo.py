"""SlowMo: decentralized momentum SGD with an outer momentum step after each global average."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdec.algorithms import blocks, rescaling
from jaxdec.gossip import Gossip


class SlowmoState(NamedTuple):
    """State of `slowmo`."""

    momentum: optax.Updates  # The inner momentum m.
    slow_velocity: optax.Updates  # The outer momentum times the last learning rate, γ u.
    anchor: optax.Params  # The parameters x₀ after the last outer step.
    last_rate: jax.Array  # The last positive learning rate, a scalar.


def slowmo(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    slow_momentum: float = 0.5,
    slow_learning_rate: float = 1.0,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates SlowMo, which adds an outer momentum step to `dmsgd` after each global average.

    Let X be the parameters, X⁺ their next value, G their gradients and W the mixing matrix. Let m
    be the inner momentum, u the outer momentum, and x₀ the parameters after the previous outer
    step. Every step computes m ← β m + G; X⁺ = W (X − γ m). In the steps where the topology takes a
    global average, every node gets the same result x̄, and the outer step follows:
    u ← β_s u + (x₀ − x̄)/γ; x₀ ← x₀ − α γ u; X⁺ = x₀. If γ is zero, the outer step uses
    x₀ ← x₀ − α (x₀ − x̄) and u is unchanged. The inner momentum m stays local and is never reset.
    If γ more than doubles in a step, u shrinks so that γ u only doubles, which keeps a warm restart
    from blowing it up. See Wang et al., arXiv 1910.00643, algorithm 1.

    Args:
      gossip: The gossip operator. Its topology must come from `topology.with_mean`.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      slow_momentum: The outer momentum coefficient β_s, in [0, 1).
      slow_learning_rate: The outer learning rate α.
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform, whose `update` must be called inside a per-node function.

    Raises:
      ValueError: If the topology has no periodic global average, or a hyperparameter is invalid.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.with_mean(jaxdec.topology.isolated(2), every=1)
      >>> tx = jaxdec.algorithms.slowmo(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1. 1.]
    """
    blocks.check_momentum(momentum=momentum, slow_momentum=slow_momentum)
    blocks.check_not_negative(slow_learning_rate=slow_learning_rate)
    every = gossip.topology.mean_every
    if every is None:
        raise ValueError(
            f"slowmo needs periodic global averages, but {gossip.topology.name} has none; use "
            "topology.with_mean(topology, every=12), or set topology.mean_every=12 in a "
            "config"
        )

    def init_fn(params: optax.Params) -> SlowmoState:
        zeros = optax.tree.zeros_like(params)
        anchor = jax.tree.map(jnp.array, params)
        return SlowmoState(zeros, zeros, anchor, rescaling.initial_rate(params))

    def step_fn(
        updates: optax.Updates,
        state: SlowmoState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, SlowmoState]:
        fast = blocks.add(blocks.scale(momentum, state.momentum), updates)
        step = blocks.scale(-rate, fast)
        step = blocks.add(step, gossip(optax.apply_updates(params, step), phase, key))
        mean = optax.apply_updates(params, step)
        at_mean = phase % every == every - 1

        ratio, last_rate = rescaling.factor(rate, state.last_rate)
        velocity = blocks.scale(ratio, state.slow_velocity)
        drift = blocks.subtract(state.anchor, mean)
        outer_step = blocks.add(blocks.scale(slow_momentum, velocity), drift)
        moved = blocks.subtract(state.anchor, blocks.scale(slow_learning_rate, outer_step))
        velocity, anchor = optax.tree.where(at_mean, (outer_step, moved), (velocity, state.anchor))
        step = jax.tree.map(
            lambda x, new, base: jnp.where(at_mean, new - x, base), params, anchor, step
        )
        velocity, last_rate = rescaling.unless_paused(
            last_rate, (velocity, last_rate), (state.slow_velocity, state.last_rate)
        )
        return step, SlowmoState(fast, velocity, anchor, last_rate)

    core = blocks.transform_from_step("slowmo", init_fn, step_fn, learning_rate, gossip=gossip)
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)
