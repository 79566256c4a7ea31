"""Momentum tracking, a momentum method without bias from non-IID data."""

from typing import NamedTuple

import jax
import optax

from jaxdec.algorithms import blocks
from jaxdec.gossip import Gossip


class MomentumTrackingState(NamedTuple):
    """State of `momentum_tracking`."""

    momentum: optax.Updates  # The momentum buffer m.
    correction: optax.Updates  # The estimate c of how m differs from its mean over nodes.


def momentum_tracking(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates momentum tracking, in which each node follows an estimate of the mean momentum.

    X holds the parameters of all nodes, G their gradients, and m their momentum. The correction c
    makes m − c track the mean of m over the nodes. Each step computes, in order: m ← β m + G;
    X ← W X − γ (m − c); c ← W (c − m) + m.

    The algorithm sends twice as many bytes as `dsgd`, and with full-batch gradients it converges to
    the optimum even with non-IID data. This is the method of Takezawa et al. (arXiv 2209.15505),
    except that m and c start at zero, which avoids an initial all-reduce.

    Args:
      gossip: The gossip operator. Its mixing matrices W must be doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform. Call its `update` inside a function that runs on every node, such as one
      wrapped by `jaxdec.nodes.simulate`.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.chain(2)
      >>> tx = jaxdec.algorithms.momentum_tracking(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1.5 0.5]
    """
    blocks.check_momentum(momentum=momentum)

    def init_fn(params: optax.Params) -> MomentumTrackingState:
        return MomentumTrackingState(optax.tree.zeros_like(params), optax.tree.zeros_like(params))

    def step_fn(
        updates: optax.Updates,
        state: MomentumTrackingState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, MomentumTrackingState]:
        buffer = blocks.add(blocks.scale(momentum, state.momentum), updates)
        first, second = (None, None) if key is None else jax.random.split(key)
        direction = blocks.subtract(state.correction, buffer)
        step = blocks.add(gossip(params, phase, first), blocks.scale(rate, direction))
        correction = blocks.add(state.correction, gossip(direction, phase, second))
        return step, MomentumTrackingState(buffer, correction)

    core = blocks.transform_from_step(
        "momentum_tracking", init_fn, step_fn, learning_rate, gossip=gossip
    )
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)
