"""Doubly averaged momentum SGD: the momentum is gossiped too."""

from typing import NamedTuple

import jax
import optax

from jaxdec.algorithms import blocks
from jaxdec.gossip import Gossip


class DaDmsgdState(NamedTuple):
    """State of `da_dmsgd`."""

    momentum: optax.Updates  # The momentum buffer m.


def da_dmsgd(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates doubly averaged momentum SGD, which gossips both momentum and parameters.

    With parameters X and gradients G, the update is m ← W (β m + G); X⁺ = W (X − γ m). It sends
    twice as many bytes as `dmsgd`.

    Args:
      gossip: The gossip operator. Its mixing matrices W must be doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform, whose `update` must be called inside a function that runs on every node
      through `jaxdec.nodes.simulate` or `jaxdec.nodes.on_mesh`. The `phase` argument of `update` is
      the step number, which selects the mixing matrix.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.complete(2)
      >>> tx = jaxdec.algorithms.da_dmsgd(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1. 1.]
    """
    blocks.check_momentum(momentum=momentum)

    def init_fn(params: optax.Params) -> DaDmsgdState:
        return DaDmsgdState(optax.tree.zeros_like(params))

    def step_fn(
        updates: optax.Updates,
        state: DaDmsgdState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, DaDmsgdState]:
        first, second = (None, None) if key is None else jax.random.split(key)
        local = blocks.add(blocks.scale(momentum, state.momentum), updates)
        mixed = blocks.add(local, gossip(local, phase, first))
        step = blocks.scale(-rate, mixed)
        delta = gossip(optax.apply_updates(params, step), phase, second)
        return blocks.add(step, delta), DaDmsgdState(mixed)

    core = blocks.transform_from_step("da_dmsgd", init_fn, step_fn, learning_rate, gossip=gossip)
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)
