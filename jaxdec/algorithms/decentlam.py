"""DecentLaM: momentum SGD without the bias that momentum adds at large batches."""

from typing import NamedTuple

import jax
import optax

from jaxdec.algorithms import blocks
from jaxdec.gossip import Gossip


class DecentlamState(NamedTuple):
    """State of `decentlam`."""

    velocity: optax.Updates  # The momentum times the learning rate, v = γ m.


def decentlam(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    nesterov: bool = False,
    lars: bool = False,
    order: blocks.Order = "atc",
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Creates DecentLaM, a momentum SGD whose bias on non-IID data does not grow with momentum.

    With parameters X and gradients G, the update is X⁺ = X − v, where v ← β v + d and

    - d = X − W (X − γ G) for "atc";
    - d = X − W X + γ G for "awc", in which gossip overlaps with the gradient computation.

    For any β, the limit is that of `dsgd` with the same order and learning rate. Not every graph is
    stable with every β (see `analysis.check`). Near the stability limit "awc" needs a smaller γ: if
    the loss has curvature h, stability depends on t − γ h for each eigenvalue t of W, whereas for
    "atc" it depends on t (1 − γ h).

    See Yuan et al., arXiv 2104.11981, algorithm 2. The paper has only "atc", and stores m = v/γ.
    Storing v allows a warm-up from γ = 0, and a decaying γ does not rescale earlier contributions.

    Args:
      gossip: The gossip operator. Its matrix W should be symmetric, and ideally positive definite.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      nesterov: Whether to use Nesterov momentum, X⁺ = X − (β v + d) with the new v.
      lars: Whether to scale each leaf's gradient, including weight decay, by 0.001 ‖X‖/‖G‖.
      order: "awc" (adapt while communicating) or "atc" (adapt, then combine).
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.

    Returns:
      An optax transform, whose `update` must be called inside a per-node function.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.complete(2)
      >>> tx = jaxdec.algorithms.decentlam(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1. 1.]
    """
    blocks.check_momentum(momentum=momentum)
    blocks.check_order(order)

    def init_fn(params: optax.Params) -> DecentlamState:
        return DecentlamState(blocks.zeros_like(params))

    def step_fn(
        updates: optax.Updates,
        state: DecentlamState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, DecentlamState]:
        if order == "awc":
            updates = blocks.gradient_barrier(updates)
        step = blocks.scale(-rate, updates)
        sent = optax.apply_updates(params, step) if order == "atc" else params
        step = blocks.add(step, gossip(sent, phase, key))
        # `step` is now the DSGD update. Apply heavy-ball momentum to it.
        velocity = blocks.subtract(blocks.scale(momentum, state.velocity), step)
        moved = blocks.scale(-1.0, velocity)
        if nesterov:
            moved = blocks.subtract(step, blocks.scale(momentum, velocity))
        return moved, DecentlamState(velocity)

    core = blocks.stepped("decentlam", init_fn, step_fn, learning_rate, gossip.explicit_phase)
    if lars:
        core = optax.with_extra_args_support(
            optax.chain(optax.scale_by_trust_ratio(trust_coefficient=0.001), core)
        )
    return blocks.prepared(core, weight_decay, clip_norm)
