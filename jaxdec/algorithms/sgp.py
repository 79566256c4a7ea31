"""Stochastic gradient push, for directed graphs whose mixing matrices are not doubly stochastic."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdec.algorithms import blocks
from jaxdec.algorithms.push_sum import check, push_sum_step
from jaxdec.gossip import Gossip


class SgpState(NamedTuple):
    """State of `sgp`."""

    momentum: optax.Updates  # The momentum buffer m.
    push_weight: jax.Array  # The scalar w, whose sum over nodes stays n.


def sgp(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates stochastic gradient push, which is `push_sum` with heavy-ball momentum.

    With the parameters Z, their gradients G and the push-sum weights w, the update is m ← β m + G;
    w⁺ = W w; Z⁺ = W (w Z − γ m) / w⁺ (Assran et al., arXiv 1811.10792). If W is doubly stochastic,
    w stays one and the algorithm equals `dmsgd`.

    Args:
      gossip: The gossip operator. The columns of its mixing matrices W must sum to one. See
        `jaxdec.topology.column_stochastic`.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      weight_decay: The L2 coefficient λ. The term λ Z is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform. Call its `update` in a function that is written for one node and run on
      all nodes, for example by `jaxdec.nodes.simulate`. Pass the step number as `phase`.

    Raises:
      ValueError: If a hyperparameter is out of range, or `gossip` has a `wire_dtype` and its mixing
        matrices are not doubly stochastic.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.chain(2)
      >>> tx = jaxdec.algorithms.sgp(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1. 1.]
    """
    blocks.check_momentum(momentum=momentum)
    check("sgp", gossip)

    def init_fn(params: optax.Params) -> SgpState:
        return SgpState(optax.tree.zeros_like(params), jnp.ones([]))

    def step_fn(
        updates: optax.Updates,
        state: SgpState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, SgpState]:
        buffer = blocks.add(blocks.scale(momentum, state.momentum), updates)
        step = blocks.scale(-rate, buffer)
        updates, weight = push_sum_step(step, state.push_weight, params, gossip, phase, key)
        return updates, SgpState(buffer, weight)

    core = blocks.transform_from_step("sgp", init_fn, step_fn, learning_rate, gossip=gossip)
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)
