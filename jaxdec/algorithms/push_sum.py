"""Push-sum, which runs any optax optimizer on a graph that is only column-stochastic."""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdec.algorithms import blocks, copies
from jaxdec.algorithms.rounds import round_of
from jaxdec.gossip import Gossip
from jaxdec.topology.blocks import edges
from jaxdec.topology.core import TOLERANCE


class PushSumState(NamedTuple):
    """State of `push_sum`."""

    wrapped_state: optax.OptState  # The state of the inner optimizer.
    push_weight: jax.Array  # The scalar w, whose sum over nodes stays n.


def push_sum(
    inner: optax.GradientTransformation, gossip: Gossip
) -> optax.GradientTransformationExtraArgs:
    """Makes an optax optimizer decentralized, on a graph whose links may be one-way and unbalanced.

    A mixing matrix W whose rows do not sum to one biases the average, which push-sum corrects. Each
    node gossips a scalar weight w that starts at one, and divides its model by w. The parameters Z
    are the models after this division. With the update U of `inner` at Z, a step is

    w⁺ = W w; Z⁺ = W (w Z + U) / w⁺.

    This is stochastic gradient push (SGP; Assran et al., arXiv 1811.10792). If W is doubly
    stochastic, w stays one and is not sent, and the step is that of `decentralize` with "atc".

    The mean model is Σ w Z / Σ w, which is what the trainer evaluates and exports. In your own
    loop, get w with `optax.tree.get(state, "push_weight")`.

    Args:
      inner: An optax optimizer, whose state stays on its node. `update` raises ValueError if that
        state has a copy of the parameters, as in `optax.contrib.schedule_free`.
      gossip: The gossip operator. The columns of its mixing matrices must sum to one. See
        `jaxdec.topology.column_stochastic`.

    Returns:
      An optax transform, whose `update` takes `phase` and `key` as that of `decentralize` does.

    Raises:
      ValueError: If the graph is only column-stochastic and `gossip` has a `wire_dtype`, or a node
        would be left without weight.

    Examples:
      >>> import jax.numpy as jnp, optax, jaxdec
      >>> graph = jaxdec.topology.column_stochastic([[0.5, 0.25], [0.5, 0.75]])
      >>> tx = jaxdec.algorithms.push_sum(optax.sgd(0.5), jaxdec.Gossip(graph))
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, state = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates, state.push_weight
      >>> print(*jaxdec.nodes.simulate(step)(jnp.array([2.0, 32.0])))
      [ 6. 10.] [0.75 1.25]
    """
    check("push_sum", gossip)
    gossip.check_graph()
    inner_ = optax.with_extra_args_support(inner)

    def init_fn(params: optax.Params) -> PushSumState:
        return PushSumState(inner_.init(params), jnp.ones([]))

    def update_fn(
        updates: optax.Updates,
        state: PushSumState,
        params: optax.Params | None = None,
        *,
        phase: int | jax.Array | None = None,
        key: jax.Array | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, PushSumState]:
        blocks.need_params("push_sum", params)
        inner_state, weight = state
        phase = round_of(gossip, phase, inner_state)
        if copies.find(inner_, updates, inner_state, params, **extra):
            raise ValueError(
                "push_sum averages only the parameters, but the optimizer has a second copy of "
                "them, as schedule_free does; use another optimizer, or a doubly stochastic graph"
            )
        step, inner_state = inner_.update(updates, inner_state, params, **extra)
        updates, weight = blocks.keep_overflow(push_sum_step, gossip)(
            step, weight, params, gossip, phase, key
        )
        return updates, PushSumState(inner_state, weight)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def push_sum_step(
    step: optax.Updates,
    weight: jax.Array,
    params: optax.Params,
    gossip: Gossip,
    phase: int | jax.Array,
    key: jax.Array | None,
) -> tuple[optax.Updates, jax.Array]:
    """Returns Z⁺ − Z and w⁺, given the local `step` U, the `weight` w and the `params` Z."""
    mass = blocks.add(blocks.scale(weight, params), step)
    if not gossip.topology.column_stochastic:
        return blocks.add(gossip(mass, phase, key), step), weight
    mass = gossip.push(mass, phase, key)
    weight = dataclasses.replace(gossip, specs=None).push(weight, phase)
    return blocks.subtract(blocks.scale(1 / weight, mass), params), weight


def check(algorithm: str, gossip: Gossip) -> None:
    """Raises ValueError if push-sum would be wrong with `gossip`. `algorithm` names the caller."""
    topology = gossip.topology
    if not topology.column_stochastic:
        return
    if gossip.wire_dtype is not None:
        raise ValueError(
            f"wire_dtype={gossip.wire_dtype!r} would bias the push-sum average of {algorithm} on "
            f"{topology.name}; set wire_dtype=None"
        )
    for phase in topology.distinct_phases:
        receiver, _, weight = edges(topology, phase)
        sums = np.bincount(receiver, weight, topology.n)
        if sums.min() < TOLERANCE:
            raise ValueError(
                f"node {sums.argmin()} keeps and receives nothing in round {phase} of "
                f"{topology.name}, so {algorithm} would divide by zero; give it a positive "
                "diagonal entry"
            )
