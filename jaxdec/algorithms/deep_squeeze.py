"""DeepSqueeze, which gossips compressed models with error feedback."""

from typing import NamedTuple

import jax
import optax

from jaxdec.algorithms import blocks
from jaxdec.gossip import Gossip


class DeepSqueezeState(NamedTuple):
    """State of `deep_squeeze`."""

    error: optax.Updates  # The compression error e of the last step, in float32 or wider.


def deep_squeeze(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    consensus_rate: float,
    compressor: str | None = None,
    keep: float | None = None,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates DeepSqueeze, which sends compressed models and carries the error to the next step.

    With parameters X and gradients G, the update is v = X − γ G + e; c = Q(v); e ← v − c;
    X⁺ = X − γ G + α (W − I) c, with the compression error e starting at zero (Tang et al., arXiv
    1907.07346). Without compression, this is `dsgd` with the mixing matrix I + α (W − I).

    Args:
      gossip: The gossip operator. Its mixing matrices W must be doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
      consensus_rate: The gossip step size α, in (0, 1]. Strong compression needs a small value.
      compressor: The compressor Q: "top_k", "random_k", "int8", or None for no compression.
      keep: The fraction of each leaf's entries that "top_k" and "random_k" send.
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform. Call its `update` in a function that is written for one node and run on
      all nodes, for example by `jaxdec.nodes.simulate`. Pass the step number as `phase`.

    Raises:
      ValueError: If a hyperparameter is invalid, or `gossip` has a `wire_dtype` or `local_axis`.

    Examples:
      One step with zero gradients. `state.inner.error` is the compression error e.

      >>> import jax, jax.numpy as jnp, optax, jaxdec
      >>> from jaxdec.algorithms import deep_squeeze
      >>> gossip = jaxdec.Gossip(jaxdec.topology.complete(2))
      >>> tx = deep_squeeze(gossip, 0.5, consensus_rate=0.5, compressor="top_k", keep=0.5)
      >>> def step(x):
      ...     updates, state = tx.update(0 * x, tx.init(x), x, phase=0)
      ...     return optax.apply_updates(x, updates), state.inner.error
      >>> x, error = jax.vmap(step, axis_name="node")(jnp.array([[1.0, 8.0], [3.0, 4.0]]))
      >>> x.tolist(), error.tolist()
      ([[1.0, 7.0], [3.0, 5.0]], [[1.0, 0.0], [3.0, 0.0]])
    """
    form = blocks.compressor("deep_squeeze", gossip, consensus_rate, compressor, keep)

    def init_fn(params: optax.Params) -> DeepSqueezeState:
        return DeepSqueezeState(blocks.wide_zeros(params))

    def step_fn(
        updates: optax.Updates,
        state: DeepSqueezeState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, DeepSqueezeState]:
        step = blocks.scale(-rate, updates)
        value = blocks.add(state.error, optax.apply_updates(params, step))
        sent = jax.tree.map(lambda v, x: v.astype(x.dtype), value, params)
        c, mixing = gossip.compressed(sent, phase, form, key)
        step = blocks.add(step, blocks.scale(consensus_rate, mixing))
        return step, DeepSqueezeState(blocks.subtract(value, c))

    core = blocks.transform_from_step(
        "deep_squeeze", init_fn, step_fn, learning_rate, gossip=gossip
    )
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)
