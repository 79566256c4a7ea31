"""Combines any optax optimizer with gossip, and defines the SGD variants built that way."""

from typing import Any

import jax
import optax

from jaxdec.algorithms import blocks, copies
from jaxdec.algorithms.rounds import round_of
from jaxdec.gossip import Gossip
from jaxdec.gossip.buffers import Mixer


def decentralize(
    inner: optax.GradientTransformation,
    gossip: Gossip,
    order: blocks.Order = "awc",
    *,
    gossip_momentum: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Makes an optax optimizer decentralized.

    Let u(G; X) be the update of `inner` for gradients G at parameters X, and W the mixing matrix.

    - "awc", adapt while communicating: X⁺ = W X + u(G; W X). Gossip does not depend on the
      gradient, and overlaps with its computation. Decoupled weight decay acts on W X.
    - "atc", adapt, then combine: X⁺ = W (X + u(G; X)).

    `update` takes two optional keywords. `phase` is the step number, which selects W on a
    time-varying graph. It defaults to the step counter of `inner`. `key` is a PRNG key for gossip
    with `wire_dtype="int8"`.

    With `wire_dtype="int2"` or `"int4"`, a node sends only the quantized difference between its
    model and a reference, which is a copy of the parameters that both ends of a link hold. The
    state then has one such copy in bfloat16 for each distinct neighbour, and the graph must be
    undirected. No node may discard that state, so put a wrapper that skips updates, such as
    `optax.apply_if_finite`, into `inner`.

    `update` raises ValueError if the graph is time-varying and there is neither a `phase` nor a
    step counter. It also rejects an optimizer that computes new parameters from a saved copy of the
    initial ones, because that would undo the averaging.

    Args:
      inner: An optax optimizer. Its state stays local to each node, except that evolving copies of
        the parameters, as in `optax.contrib.schedule_free`, are averaged too, which "int2",
        "int4" and `gossip_momentum` refuse.
      gossip: The gossip operator.
      order: "awc" or "atc".
      gossip_momentum: A momentum β on gossip, such as 0.95, which keeps the nodes closer together.
        W X becomes W X + β C, and C ← β C + 0.2 (W X − X). It needs the order "awc", and costs one
        copy of the parameters in bfloat16.

    Returns:
      An optax transform with the same state as `inner`. In "int2" and "int4", that state is the
      field `wrapped_state`, beside `link_references`. Momentum wraps it likewise.

    Raises:
      ValueError: If `order` is unknown, "int2" or "int4" is used on a directed graph, or
        `gossip_momentum` is unstable on the graph or has the order "atc".

    Examples:
      >>> import jax, jax.numpy as jnp, optax, jaxdec
      >>> from jaxdec.algorithms import decentralize
      >>> gossip = jaxdec.Gossip(jaxdec.topology.complete(2))
      >>> tx = decentralize(optax.sgd(0.5), gossip)
      >>> def step(x):
      ...     updates, _ = tx.update(2 * x, tx.init(x), x, phase=0)
      ...     return optax.apply_updates(x, updates)
      >>> jax.vmap(step, axis_name="node")(jnp.array([1.0, 3.0]))
      Array([ 1., -1.], dtype=float32)
    """
    blocks.check_order(order, gossip_momentum)
    return decentralize_with_mixer(inner, Mixer(gossip, gossip_momentum), order)


def decentralize_with_mixer(
    inner: optax.GradientTransformation, mixer: Mixer, order: blocks.Order
) -> optax.GradientTransformationExtraArgs:
    """Implements `decentralize`, with a mixer for the parameters."""
    gossip, inner_ = mixer.gossip, optax.with_extra_args_support(inner)

    def init_fn(params: optax.Params) -> optax.OptState:
        return mixer.wrap(inner_.init(params), mixer.init(params))

    def update_fn(
        updates: optax.Updates,
        state: optax.OptState,
        params: optax.Params | None = None,
        *,
        phase: int | jax.Array | None = None,
        key: jax.Array | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, optax.OptState]:
        blocks.need_params("decentralize", params)
        state, buffers = mixer.unwrap(state)
        phase = round_of(gossip, phase, state)
        param_copies = copies.find(inner_, updates, state, params, **extra)
        if param_copies and mixer.has_buffers:
            named, remedy = "gossip_momentum", "gossip_momentum=None"
            if gossip.few_bits:
                named, remedy = f"wire_dtype={gossip.wire_dtype!r}", "wire_dtype='bfloat16'"
            raise ValueError(
                f"{named} sends one model per step, but the optimizer has a second copy of the "
                f"parameters, as schedule_free does; use another optimizer, or {remedy}"
            )
        if order == "awc":
            delta, buffers = mixer.mix(params, buffers, phase, key, after=updates)
            state = copies.mix(gossip, state, param_copies, phase, key)
            mixed = optax.apply_updates(params, delta)
            updates = blocks.gradient_barrier(updates)
            updates, state = inner_.update(updates, state, mixed, **extra)
        else:
            grads = updates
            updates, new_state = inner_.update(grads, state, params, **extra)
            sent = blocks.model_to_send(params, updates, gossip)
            if gossip.safeguards:
                new_state = copies.finite_or(new_state, state, param_copies)
            delta, buffers = mixer.mix(sent, buffers, phase, key, after=grads)
            state = copies.mix(gossip, new_state, param_copies, phase, key)
        # Add in the dtypes of the parameters, so that bfloat16 updates do not round the average.
        return blocks.add(delta, updates), mixer.wrap(state, buffers)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def dsgd(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    order: blocks.Order = "atc",
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates decentralized SGD, which combines a local gradient step with a gossip round.

    With parameters X and gradients G, the update is X⁺ = W (X − γ G) for "atc", and
    X⁺ = W X − γ G for "awc".

    Args:
      gossip: The gossip operator. Its mixing matrices W must be doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
      order: "awc" (adapt while communicating) or "atc" (adapt, then combine).
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform. Call its `update` in a function that is written for one node and run on
      all nodes, for example by `jaxdec.nodes.simulate`. Pass the step number as `phase`.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.complete(2)
      >>> tx = jaxdec.algorithms.dsgd(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1. 1.]
    """
    core = decentralize(optax.sgd(learning_rate), gossip, order)
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)


def dmsgd(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates decentralized momentum SGD, in which each node keeps its own momentum.

    With parameters X and gradients G, the update is m ← β m + G; X⁺ = W (X − γ m). It converges to
    the same point as `dsgd` with the learning rate γ/(1 − β). Momentum therefore amplifies the bias
    from non-IID data (arXiv 2104.11981).

    Args:
      gossip: The gossip operator. Its mixing matrices W must be doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform. Call its `update` in a function that is written for one node and run on
      all nodes, for example by `jaxdec.nodes.simulate`. Pass the step number as `phase`.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.complete(2)
      >>> tx = jaxdec.algorithms.dmsgd(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1. 1.]
    """
    blocks.check_momentum(momentum=momentum)
    core = decentralize(optax.sgd(learning_rate, momentum), gossip, "atc")
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)


def awc_dmsgd(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates decentralized momentum SGD whose gossip overlaps with the gradient computation.

    With parameters X and gradients G, the update is m ← β m + G; X⁺ = W X − γ m ("adapt while
    communicating").

    Args:
      gossip: The gossip operator. Its mixing matrices W must be doubly stochastic.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      weight_decay: The L2 coefficient λ. The term λ X is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform. Call its `update` in a function that is written for one node and run on
      all nodes, for example by `jaxdec.nodes.simulate`. Pass the step number as `phase`.

    Raises:
      ValueError: If a hyperparameter is out of range.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.complete(2)
      >>> tx = jaxdec.algorithms.awc_dmsgd(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1.5 0.5]
    """
    blocks.check_momentum(momentum=momentum)
    core = decentralize(optax.sgd(learning_rate, momentum), gossip, "awc")
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)
