"""CHOCO-SGD, in which nodes send compressed changes of their models."""

from typing import NamedTuple

import jax
import optax

from jaxdec.algorithms import blocks
from jaxdec.gossip import Gossip


class ChocoState(NamedTuple):
    """State of `choco`."""

    # The neighbours' estimate x̂ of this node's parameters, in float32 or wider.
    copy: optax.Params
    mixing: optax.Updates  # The gossip term (W − I) x̂, in float32 or wider.


def choco(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    consensus_rate: float,
    order: blocks.Order = "atc",
    compressor: str | None = None,
    keep: float | None = None,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates CHOCO-SGD, which gossips model estimates that are updated by compressed differences.

    Let X be the parameters, G their gradients, γ the learning rate, W the mixing matrix, Q the
    compressor and α the gossip step size. A local SGD step gives x½ = X − γ G. The estimates x̂ of
    the models start at zero, and are stored in `state.inner.copy`. The next parameters X⁺ depend on
    `order`:

    - "atc": q = Q(x½ − x̂); x̂ ← x̂ + q; X⁺ = x½ + α (W − I) x̂;
    - "awc": X⁺ = x½ + α (W − I) x̂; q = Q(X⁺ − x̂); x̂ ← x̂ + q.

    Only q is sent. At a fixed point, x̂ equals x½ ("atc") or X ("awc"). For any Q, the fixed points
    are therefore those of `dsgd` with the same `order` and the mixing matrix I + α (W − I). Strong
    compression needs a small α. When the largest 10 % of entries are sent, α = 1 diverges and
    α = 0.3 works. Sending a random 10 % needs an even smaller α.

    See Koloskova et al., arXiv 1902.00340 ("atc") and 1907.09356 ("awc"). Unlike the papers, this
    version accumulates (W − I) x̂ instead of W x̂, so identical replicas stay bitwise identical.

    Args:
      gossip: The gossip operator. Its matrix W must be static, symmetric and doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
      consensus_rate: The gossip step size α, in (0, 1].
      order: "awc" (adapt while communicating) or "atc" (adapt, then combine).
      compressor: The compressor Q: "top_k", "random_k", "int8", or None for no compression.
      keep: The fraction of each leaf's entries that "top_k" and "random_k" send.
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform, whose `update` must be called inside a per-node function.

    Raises:
      ValueError: If the graph is time-varying, a hyperparameter is invalid, or `gossip` has a
        `wire_dtype` or `local_axis`.

    Examples:
      >>> import jax, jax.numpy as jnp, optax, jaxdec
      >>> from jaxdec.algorithms import choco
      >>> gossip = jaxdec.Gossip(jaxdec.topology.complete(2))
      >>> tx = choco(gossip, 0.5, consensus_rate=0.5, compressor="top_k", keep=0.5)
      >>> def step(x):
      ...     updates, state = tx.update(0 * x, tx.init(x), x, phase=0)
      ...     return optax.apply_updates(x, updates), state.inner.copy
      >>> x, copy = jax.vmap(step, axis_name="node")(jnp.array([[1.0, 8.0], [3.0, 4.0]]))
      >>> x.tolist(), copy.tolist()
      ([[1.0, 7.0], [3.0, 5.0]], [[0.0, 8.0], [0.0, 4.0]])
    """
    blocks.check_order(order)
    form = blocks.compressor("choco", gossip, consensus_rate, compressor, keep)
    if len(gossip.topology.distinct_phases) > 1:
        raise ValueError(
            f"choco needs a static graph; {gossip.topology.name} changes over "
            f"{gossip.topology.period} steps; use ring, grid or symmetric_exponential"
        )

    def init_fn(params: optax.Params) -> ChocoState:
        zeros = blocks.wide_zeros(params)
        return ChocoState(zeros, zeros)

    def send_changes(
        models: optax.Params, state: ChocoState, phase: int | jax.Array, key: jax.Array | None
    ) -> ChocoState:
        changes = jax.tree.map(
            lambda x, c: (x.astype(c.dtype) - c).astype(x.dtype), models, state.copy
        )
        q, mixing = gossip.compressed(changes, phase, form, key)
        return ChocoState(blocks.add(state.copy, q), blocks.add(state.mixing, mixing))

    def step_fn(
        updates: optax.Updates,
        state: ChocoState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, ChocoState]:
        step = blocks.scale(-rate, updates)
        if order == "atc":
            state = send_changes(optax.apply_updates(params, step), state, phase, key)
        step = blocks.add(step, blocks.scale(consensus_rate, state.mixing))
        if order == "awc":
            state = send_changes(optax.apply_updates(params, step), state, phase, key)
        return step, state

    core = blocks.transform_from_step("choco", init_fn, step_fn, learning_rate, gossip=gossip)
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)
