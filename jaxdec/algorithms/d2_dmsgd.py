"""The D² algorithm (Tang et al., arXiv 1803.07068) with momentum.

On static symmetric graphs, D² removes the bias that non-IID data causes in decentralized SGD.
"""

from typing import NamedTuple

import jax
import optax

from jaxdec.algorithms import blocks, linear, stability
from jaxdec.gossip import Gossip


class D2DmsgdState(NamedTuple):
    """State of `d2_dmsgd`."""

    momentum: optax.Updates  # The momentum buffer m.
    correction: optax.Updates  # The correction c = X − X₋ + γ₋ m₋.


def d2_dmsgd(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates D² with momentum, which converges to the optimum even with non-IID data.

    Let X be the parameters, G the gradients and m the momentum buffer. The suffix ⁺ marks a value
    of the next step, and ₋ a value of the previous step. The update is

        m ← β m + G;  X⁺ = W (2X − X₋ − (γ m − γ₋ m₋))

    The code uses an equivalent form, with a correction term c that starts at zero:

        X⁺ = W (X − γ m + c);  c ← X⁺ − X + γ m

    This is the algorithm of Tang et al. (arXiv 1803.07068), with m in place of G.

    Args:
      gossip: The gossip operator. Its matrix W must be static, symmetric and doubly stochastic,
        with all eigenvalues above −1/3. `topology.lazy` ensures the last condition.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform, whose `update` must be called inside a per-node function.
      The `phase` argument of `update` is the step number.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.complete(2)
      >>> tx = jaxdec.algorithms.d2_dmsgd(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1. 1.]
    """
    core = _d2("d2_dmsgd", gossip, learning_rate, momentum, lazy=False)
    stability.check("d2_dmsgd", gossip, linear.d2, momentum)
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)


def exact_diffusion(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.0,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates exact diffusion, which is `d2_dmsgd` with the lazy mixing matrix (I + W)/2.

    It has no condition on the eigenvalues of W. With the default momentum of zero, it is the
    algorithm of Yuan et al. (arXiv 1702.05122).

    Args:
      gossip: The gossip operator. Its matrix W must be static, symmetric and doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform, whose `update` must be called inside a per-node function.
      The `phase` argument of `update` is the step number.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.chain(2)
      >>> tx = jaxdec.algorithms.exact_diffusion(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [0.75 1.25]
    """
    core = _d2("exact_diffusion", gossip, learning_rate, momentum, lazy=True)
    stability.check("exact_diffusion", gossip, linear.exact_diffusion, momentum)
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)


def _d2(
    name: str, gossip: Gossip, learning_rate: optax.ScalarOrSchedule, momentum: float, *, lazy: bool
) -> optax.GradientTransformationExtraArgs:
    blocks.check_momentum(momentum=momentum)

    def init_fn(params: optax.Params) -> D2DmsgdState:
        zeros = optax.tree.zeros_like(params)
        return D2DmsgdState(zeros, zeros)

    def step_fn(
        updates: optax.Updates,
        state: D2DmsgdState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, D2DmsgdState]:
        new_momentum = blocks.add(blocks.scale(momentum, state.momentum), updates)
        descent = blocks.scale(rate, new_momentum)
        step = blocks.subtract(state.correction, descent)
        delta = gossip(optax.apply_updates(params, step), phase, key)
        step = blocks.add(step, blocks.scale(0.5, delta) if lazy else delta)
        return step, D2DmsgdState(new_momentum, blocks.add(step, descent))

    return blocks.transform_from_step(name, init_fn, step_fn, learning_rate, gossip=gossip)
