"""Gradient tracking, which removes the bias from non-IID data."""

from typing import NamedTuple

import jax
import optax

from jaxdec.algorithms import blocks
from jaxdec.gossip import Gossip


class GradientTrackingState(NamedTuple):
    """State of `gradient_tracking`."""

    tracker: optax.Updates  # The estimate Y of the mean gradient over nodes.
    gradient: optax.Updates  # The gradient of the previous step.


def gradient_tracking(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates gradient tracking, in which each node follows an estimate Y of the mean gradient.

    With parameters X and gradients G, the update is Y ← W Y + G − G₋; X⁺ = W (X − γ Y), where Y and
    the previous gradient G₋ start at zero. It sends twice as many bytes as `dsgd`. With full-batch
    gradients it converges to the optimum on any connected graph, even with non-IID data. This is
    the adapt-then-combine form of the method of Nedić, Olshevsky and Shi (arXiv 1607.03218).

    Args:
      gossip: The gossip operator. Its mixing matrices W must be doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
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
      >>> tx = jaxdec.algorithms.gradient_tracking(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1. 1.]
    """

    def init_fn(params: optax.Params) -> GradientTrackingState:
        zeros = optax.tree.zeros_like(params)
        return GradientTrackingState(zeros, zeros)

    def step_fn(
        updates: optax.Updates,
        state: GradientTrackingState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, GradientTrackingState]:
        first, second = (None, None) if key is None else jax.random.split(key)
        mixed = blocks.add(state.tracker, gossip(state.tracker, phase, first))
        tracker = blocks.add(mixed, blocks.subtract(updates, state.gradient))
        step = blocks.scale(-rate, tracker)
        delta = gossip(optax.apply_updates(params, step), phase, second)
        return blocks.add(step, delta), GradientTrackingState(tracker, updates)

    core = blocks.transform_from_step(
        "gradient_tracking", init_fn, step_fn, learning_rate, gossip=gossip
    )
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)
