"""Quasi-global momentum, which is computed from parameter changes instead of local gradients."""

from typing import NamedTuple

import jax
import optax

from jaxdec.algorithms import blocks, linear, rescaling, stability
from jaxdec.gossip import Gossip


class QgDmsgdState(NamedTuple):
    """State of `qg_dmsgd`."""

    velocity: optax.Updates  # The quasi-global momentum times the last learning rate, γ m̂.
    last_rate: jax.Array  # The last positive learning rate, a scalar.


def qg_dmsgd(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    mu: float | None = None,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates SGD with quasi-global momentum (Lin et al., arXiv 2102.04761).

    The momentum m̂ follows the change in the parameters X, including gossip. With gradients G,
    X⁺ = W (X − γ (G + β m̂)); m̂ ← μ m̂ + (1 − μ)(X − X⁺)/γ. A step with γ = 0 leaves m̂ unchanged.
    The graph may be time-varying. If γ more than doubles in a step, m̂ shrinks so that γ m̂ only
    doubles, which keeps a warm restart from blowing it up.

    Args:
      gossip: The gossip operator. Its mixing matrices W must be doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      mu: The decay rate μ of the momentum buffer, in [0, 1). It defaults to `momentum`.
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform, whose `update` must be called in a function that is mapped over the nodes,
      for example by `jaxdec.nodes.simulate`. The `phase` argument of `update` is the step number,
      which selects the mixing matrix.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.complete(2)
      >>> tx = jaxdec.algorithms.qg_dmsgd(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1. 1.]
    """
    mu_ = momentum if mu is None else mu
    blocks.check_momentum(momentum=momentum, mu=mu_)
    stability.check("qg_dmsgd", gossip, linear.quasi_global, momentum, mu_)

    def init_fn(params: optax.Params) -> QgDmsgdState:
        return QgDmsgdState(optax.tree.zeros_like(params), rescaling.initial_rate(params))

    def step_fn(
        updates: optax.Updates,
        state: QgDmsgdState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, QgDmsgdState]:
        ratio, last_rate = rescaling.factor(rate, state.last_rate)
        velocity = blocks.scale(ratio, state.velocity)
        step = blocks.subtract(blocks.scale(-rate, updates), blocks.scale(momentum, velocity))
        step = blocks.add(step, gossip(optax.apply_updates(params, step), phase, key))
        velocity = blocks.subtract(blocks.scale(mu_, velocity), blocks.scale(1 - mu_, step))
        return step, rescaling.unless_paused(last_rate, QgDmsgdState(velocity, last_rate), state)

    core = blocks.transform_from_step("qg_dmsgd", init_fn, step_fn, learning_rate, gossip=gossip)
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)
