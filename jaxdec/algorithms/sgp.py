"""Stochastic gradient push, for directed graphs whose mixing matrices are not doubly stochastic."""

import dataclasses
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdec.algorithms import blocks
from jaxdec.gossip import Gossip


class PushSumState(NamedTuple):
    """State of `sgp`."""

    momentum: optax.Updates  # The momentum buffer m.
    push_weight: jax.Array  # The scalar w, whose sum over nodes stays n.


def sgp(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Creates stochastic gradient push, which needs only column-stochastic mixing matrices.

    Such matrices bias the average, which push-sum corrects. Each node gossips a scalar weight w
    that starts at one, and divides its model by w. The parameters Z are the models after this
    division. With their gradients G, the update is m ← β m + G; w⁺ = W w; Z⁺ = W (w Z − γ m) / w⁺
    (Assran et al., arXiv 1811.10792, with heavy-ball momentum). If W is doubly stochastic, w stays
    one and the algorithm equals `dmsgd`.

    The mean model is Σ w Z / Σ w, which is what the trainer evaluates and exports. In your own
    loop, get w with `optax.tree.get(state, "push_weight")`.

    Args:
      gossip: The gossip operator. The columns of its mixing matrices W must sum to one. See
        `jaxdec.topology.column_stochastic`.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      weight_decay: The L2 coefficient λ. The term λ Z is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.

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
    topology = gossip.topology
    if topology.column_stochastic and gossip.wire_dtype is not None:
        raise ValueError(
            f"wire_dtype={gossip.wire_dtype!r} would bias the push-sum average of sgp on "
            f"{topology.name}; set wire_dtype=None"
        )

    def init_fn(params: optax.Params) -> PushSumState:
        return PushSumState(blocks.zeros_like(params), jnp.ones([]))

    def step_fn(
        updates: optax.Updates,
        state: PushSumState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, PushSumState]:
        buffer = blocks.add(blocks.scale(momentum, state.momentum), updates)
        weight, step = state.push_weight, blocks.scale(-rate, buffer)
        mass = blocks.add(blocks.scale(weight, params), step)
        change = blocks.add(step, gossip(mass, phase, key))
        if not topology.column_stochastic:
            return change, PushSumState(buffer, weight)
        # Gossip sums differences, so it returns W x − r x, where r is the row sum of W.
        surplus = gossip.surplus(phase)
        gain = dataclasses.replace(gossip, specs=None)(weight, phase) + surplus * weight
        change = blocks.add(change, blocks.scale(surplus, mass), blocks.scale(-gain, params))
        return blocks.scale(1 / (weight + gain), change), PushSumState(buffer, weight + gain)

    core = blocks.stepped("sgp", init_fn, step_fn, learning_rate, gossip=gossip)
    return blocks.prepared(core, weight_decay, clip_norm)
