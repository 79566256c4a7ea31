"""DecentLaM: decentralized momentum SGD in which momentum adds no bias.

Decentralized SGD converges to a biased solution when the nodes have different data. Ordinary
momentum amplifies this bias, which matters most with large batches.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdec.algorithms import blocks, linear, rescaling, stability
from jaxdec.gossip import Gossip
from jaxdec.gossip.buffers import Mixer


class DecentlamState(NamedTuple):
    """State of `decentlam` with `rescale_momentum=False`."""

    velocity: optax.Updates  # The momentum buffer v.


class RescaledState(NamedTuple):
    """State of `decentlam`."""

    velocity: optax.Updates  # The paper's momentum times the last learning rate, v = γ m.
    last_rate: jax.Array  # The learning rate of the last step, a scalar.


def decentlam(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    nesterov: bool = False,
    lars: bool = False,
    order: blocks.Order = "atc",
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
    rescale_momentum: bool = True,
) -> optax.GradientTransformationExtraArgs:
    """Creates DecentLaM, a momentum SGD whose bias on non-IID data does not grow with momentum.

    Let X be the parameters, G the gradients, W the mixing matrix, γ the learning rate and β the
    momentum coefficient. The update is v ← β r v + d; X ← X − v, where v is the momentum buffer
    and r is the ratio of γ to the last step's rate, but at most 2. The direction d depends on
    `order`:

    - "atc" (adapt, then combine): d = X − W (X − γ G).
    - "awc" (adapt while communicating): d = X − W X + γ G. Gossip then overlaps with the gradient
      computation.

    A stable run converges to the same point as `dsgd` with the same `order` and γ, whatever β is.
    Some combinations of graph and β are unstable (see `analysis.check`). Close to instability,
    "awc" needs a smaller γ than "atc". For a loss with curvature h and each eigenvalue t of W,
    stability depends on t − γ h with "awc", but on t (1 − γ h) with "atc".

    Momentum also amplifies the rounding of messages. "int2" is therefore refused, and "int4" needs
    a stable graph and β ≤ 0.95, or β ≤ 0.9 with `nesterov`.

    See Yuan et al., arXiv 2104.11981. The paper has only "atc", and stores m = v/γ. The steps
    are the paper's while γ is positive and at most doubles per step. On one node, they are then
    those of momentum SGD. The bound on r keeps a warm restart from blowing up the momentum. Where γ
    is 0, the nodes only gossip, and the next r is 1.

    Args:
      gossip: The gossip operator. Its matrix W should be symmetric, and ideally positive definite.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      nesterov: Whether to use Nesterov momentum, X ← X − (β v + d) with the new v.
      lars: Whether to scale each leaf's gradient, including weight decay, by 0.001 ‖X‖/‖G‖.
      order: "awc" (adapt while communicating) or "atc" (adapt, then combine).
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.
      rescale_momentum: Whether a new γ also scales the accumulated momentum, as in the paper. If
        False, r is 1, so that each gradient keeps the rate of its own step.

    Returns:
      An optax transform. Call its `update` inside a function that runs on each node, such as one
      wrapped by `nodes.simulate` or `nodes.on_mesh`.

    Raises:
      ValueError: If a hyperparameter is out of range, or can diverge with the graph or wire format.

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
    transition = linear.decentlam_nesterov if nesterov else linear.decentlam
    _check_rounding(gossip, momentum, nesterov)
    stability.check("decentlam", gossip, transition, momentum)
    mixer = Mixer(gossip)

    def init_fn(params: optax.Params) -> optax.OptState:
        steps, velocity = jnp.zeros([], jnp.int32), optax.tree.zeros_like(params)
        inner: RescaledState | DecentlamState = DecentlamState(velocity)
        if rescale_momentum:
            inner = RescaledState(velocity, rescaling.initial_rate(params))
        return mixer.wrap(blocks.SteppedState(steps, inner), mixer.init(params))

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
        blocks.need_params("decentlam", params)
        (steps, inner), buffers = mixer.unwrap(state)
        phase = blocks.phase_of(gossip, phase, steps)
        updates = blocks.cast_like(updates, params)
        rate = blocks.rate_at(learning_rate, steps)
        grads = blocks.without_overflow(updates, gossip)

        # `step` becomes −d, the update of DSGD. The mixer returns W x − x for the x that is sent.
        if order == "atc":  # −d = W (X − γ G) − X
            step = blocks.scale(-rate, grads)
            sent = optax.apply_updates(params, step)
        else:  # −d = W X − γ G − X
            step = blocks.scale(-rate, blocks.gradient_barrier(grads))
            sent = params
        delta, buffers = mixer.mix(sent, buffers, phase, key, after=grads)
        step = blocks.add(step, delta)

        kept: float | jax.Array = momentum
        if rescale_momentum:
            ratio, last_rate = rescaling.factor(rate, inner.last_rate)
            kept = jnp.asarray(momentum, ratio.dtype) * ratio
            inner = inner._replace(last_rate=last_rate)
        velocity = blocks.subtract(blocks.scale(kept, inner.velocity), step)  # v ← β r v + d
        if nesterov:  # X ← X − (β v + d)
            change = blocks.subtract(step, blocks.scale(momentum, velocity))
        else:  # X ← X − v
            change = blocks.scale(-1.0, velocity)

        change = blocks.mark_overflow(change, updates, gossip)
        state = blocks.SteppedState(optax.safe_increment(steps), inner._replace(velocity=velocity))
        return change, mixer.wrap(state, buffers)

    core = optax.GradientTransformationExtraArgs(init_fn, update_fn)
    if lars:
        core = optax.with_extra_args_support(
            optax.chain(optax.scale_by_trust_ratio(trust_coefficient=0.001), core)
        )
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)


def _check_rounding(gossip: Gossip, momentum: float, nesterov: bool) -> None:
    """Refuses the settings in which rounding drives nodes apart that would otherwise agree."""
    if gossip.few_bits == 2:
        raise ValueError(
            "decentlam can diverge with wire_dtype='int2', because its momentum amplifies the "
            "rounding; use 'int4'"
        )
    most = 0.9 if nesterov else 0.95
    if gossip.few_bits == 4 and not blocks.is_traced(momentum) and momentum > most:
        raise ValueError(
            f"decentlam with momentum={momentum} and {nesterov=} can diverge with "
            f"wire_dtype='int4'; use a momentum up to {most}, or 'bfloat16'"
        )
