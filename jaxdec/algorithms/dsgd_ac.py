"""Decentralized SGD with adaptive consensus, which gossips less as the learning rate decays."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdec.algorithms import blocks
from jaxdec.gossip import Gossip


class AdaptiveConsensusState(NamedTuple):
    """State of `dsgd_ac`."""

    momentum: optax.Updates  # The momentum buffer m.
    steps: jax.Array  # The number of completed steps.
    peak_rate: jax.Array  # The largest learning rate since `consensus_start`.


def dsgd_ac(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    consensus_power: float = 3.0,
    consensus_start: int = 0,
    consensus_floor: float = 0.0,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates decentralized SGD with adaptive consensus (DSGD-AC).

    Gossip weakens as the learning rate decays. The nodes' models therefore stay different late in
    training, which acts as regularization.

    With parameters X, gradients G, momentum buffer m, mixing matrix W and learning rate γ, the
    update is m ← β m + G; X ← X + α (W X − X) − γ m (arXiv 2602.02899).

    The gossip strength α is 1 before step `consensus_start`, and max((γ/γ₀)^p, α_min) from then on.
    γ₀ is the largest learning rate seen since `consensus_start`, so α stays 1 during a warm-up.
    With a constant learning rate, the algorithm equals `awc_dmsgd` (decentralized momentum SGD).
    The first author's simulator uses α = α_min + (1 − α_min)(γ/γ₀)^p, which is equal if α_min = 0.

    The nodes end with different models. Use the average of those models, and recompute any
    BatchNorm statistics for it.

    Args:
      gossip: The gossip operator. Its mixing matrices W must be doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      consensus_power: The exponent p.
      consensus_start: The first step at which α may be below 1.
      consensus_floor: The lower limit α_min, in [0, 1).
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform. Call its `update` inside a function wrapped by `jaxdec.nodes.simulate` or
      `jaxdec.nodes.on_mesh`. The keyword `phase` of `update` is the step number, which selects W.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.chain(2)
      >>> tx = jaxdec.algorithms.dsgd_ac(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1.5 0.5]
    """
    blocks.check_momentum(momentum=momentum)
    blocks.check_momentum(consensus_floor=consensus_floor)
    blocks.check_not_negative(consensus_power=consensus_power, consensus_start=consensus_start)

    def init_fn(params: optax.Params) -> AdaptiveConsensusState:
        return AdaptiveConsensusState(
            optax.tree.zeros_like(params), jnp.zeros([], jnp.int32), jnp.zeros([])
        )

    def step_fn(
        updates: optax.Updates,
        state: AdaptiveConsensusState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, AdaptiveConsensusState]:
        buffer = blocks.add(blocks.scale(momentum, state.momentum), updates)
        now = jnp.asarray(rate, state.peak_rate.dtype)
        peak = jnp.where(state.steps > consensus_start, jnp.maximum(state.peak_rate, now), now)
        is_positive, divisor = blocks.divisor(peak, peak.dtype)
        strength = jnp.where(is_positive, now / divisor, 1.0) ** consensus_power
        delta = blocks.scale(jnp.maximum(strength, consensus_floor), gossip(params, phase, key))
        step = blocks.subtract(delta, blocks.scale(rate, blocks.gradient_barrier(buffer)))
        return step, AdaptiveConsensusState(buffer, optax.safe_increment(state.steps), peak)

    core = blocks.transform_from_step("dsgd_ac", init_fn, step_fn, learning_rate, gossip=gossip)
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)
