"""Outer optimizers, which combine the nodes' models after a series of local steps.

Pass one to `local_steps`. In each outer step, a node sends one model to each neighbour, or with
`sparseloco` a small part of its update to every node.

In the formulas, z is a node's parameters after the previous outer step, x its parameters after the
local steps, d = z − x the outer gradient, and W the mixing matrix of the outer step.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdec.algorithms import blocks, linear, stability
from jaxdec.algorithms.decentralize import decentralize_with_mixer
from jaxdec.algorithms.table import AlgorithmSpec
from jaxdec.gossip import Gossip, packing, sparse
from jaxdec.gossip.buffers import Mixer
from jaxdec.gossip.gossip import ALLOW

__all__ = ["diloco", "fedavg", "gasloc", "local_sgd", "nesterov", "noloco", "sparseloco"]

KEEP = 1 / 32  # The default of `sparseloco`.


def nesterov(
    gossip: Gossip, learning_rate: optax.ScalarOrSchedule = 0.7, momentum: float = 0.75
) -> optax.GradientTransformationExtraArgs:
    """Creates the default outer optimizer: a local Nesterov step, followed by gossip.

    The update is m ← μ m + d; z ← W (z − η (d + μ m)), where m is the momentum buffer.

    Here z is a node's model after the previous outer step, d is z minus its model after the local
    steps, and W is the mixing matrix.

    Args:
      gossip: The gossip operator.
      learning_rate: The outer learning rate η, a number or an optax schedule over outer steps.
      momentum: The outer momentum coefficient μ, in [0, 1).

    Returns:
      A transform to pass to `local_steps` as `outer`.

    Raises:
      ValueError: If the momentum is out of range.

    Examples:
      >>> import optax, jaxdec
      >>> gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(8))
      >>> outer = jaxdec.algorithms.outer.nesterov(gossip)
      >>> tx = jaxdec.algorithms.local_steps(optax.adamw(1e-3), outer, every=30)
    """
    blocks.check_momentum(momentum=momentum)
    _check_rate(gossip, learning_rate, momentum)
    sgd = optax.sgd(learning_rate, momentum, nesterov=True)
    return decentralize_with_mixer(sgd, Mixer(gossip, plain=True), "atc")


class RoundingState(NamedTuple):
    """The part of `diloco`'s state that exists only with a `wire_dtype`."""

    rounding_error: optax.Updates  # Like the parameters, in float32 or wider.


def diloco(
    gossip: Gossip, learning_rate: optax.ScalarOrSchedule = 0.7, momentum: float = 0.9
) -> optax.GradientTransformationExtraArgs:
    """Creates DiLoCo's outer optimizer: Nesterov momentum, with an average over all nodes.

    The update is m ← μ m + d̄; z ← z − η (d̄ + μ m). Here z is the model after the previous outer
    step, and d̄ is z minus the mean of the nodes' models after their local steps.

    If `gossip` has a `wire_dtype` of 2 to 16 bits, the nodes send their updates d in that format
    (see `Gossip.rounded_mean`), and each adds its rounding error to its next update. They must then
    start from the same model, and their z stay bitwise equal.

    Args:
      gossip: The gossip operator.
      learning_rate: The outer learning rate η, a number or an optax schedule over outer steps.
      momentum: The outer momentum coefficient μ, in [0, 1).

    Returns:
      A transform to pass to `local_steps` as `outer`.

    Raises:
      ValueError: If the momentum is out of range, or the graph is not complete.

    Examples:
      >>> import optax, jaxdec
      >>> gossip = jaxdec.Gossip(jaxdec.topology.complete(8))
      >>> outer = jaxdec.algorithms.outer.diloco(gossip)
      >>> tx = jaxdec.algorithms.local_steps(optax.adamw(1e-3), outer, every=30)
    """
    _need_complete("diloco", gossip)
    if not gossip.slices_means or gossip.topology.outer is not None:
        return nesterov(gossip, learning_rate, momentum)
    blocks.check_momentum(momentum=momentum)
    _check_rate(gossip, learning_rate, momentum)
    sgd = optax.sgd(learning_rate, momentum, nesterov=True)

    def init_fn(params: optax.Params) -> optax.OptState:
        # The momentum has the same path as in `nesterov`, so that checkpoints convert.
        return (*sgd.init(params), RoundingState(blocks.wide_zeros(params)))

    def update_fn(
        gradient: optax.Updates,
        state: Any,
        params: optax.Params | None = None,
        *,
        key: jax.Array | None = None,
        **extra: Any,
    ) -> tuple[optax.Updates, optax.OptState]:
        del params, extra
        wanted = blocks.add(state[-1].rounding_error, gradient)
        mean, error = gossip.rounded_mean(packing.with_equal_copies(wanted, gossip.specs), key)
        updates, new = sgd.update(optax.tree.cast_like(mean, gradient), state[:-1])
        return updates, (*new, RoundingState(error))

    return optax.GradientTransformationExtraArgs(init_fn, blocks.keep_overflow(update_fn, gossip))


def _check_rate(gossip: Gossip, rate: optax.ScalarOrSchedule, momentum: float) -> None:
    """Refuses a rate that is unstable even without a delay. See `outer_rates`."""
    if gossip.checks_stability and isinstance(rate, int | float) and not blocks.is_traced(momentum):
        limit = 2 * (1 + momentum) / (1 + 2 * momentum)
        if rate > limit:
            raise ValueError(
                f"the outer learning_rate={rate:g} with momentum {momentum:g} is unstable; use a "
                f"rate below {limit:.3g}; {ALLOW}"
            )


def _need_complete(name: str, gossip: Gossip) -> None:
    topology = gossip.topology
    if topology.n > 1 and len(topology.means) < topology.period:
        raise ValueError(
            f"{name} averages over all nodes, but the topology is {topology.name}; use the "
            "topology 'complete', or the outer optimizer 'nesterov' on this graph"
        )


class SparseLocoState(NamedTuple):
    """State of `sparseloco`."""

    unsent: optax.Updates  # The error buffer e. Like the parameters, in float32 or wider.


def sparseloco(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule = 1.0,
    momentum: float = 0.9,
    keep: float = KEEP,
) -> optax.GradientTransformationExtraArgs:
    """Creates SparseLoCo's outer optimizer: sparse 2-bit updates with error feedback.

    The update is e ← μ e + d; q = Q(e); e ← e − q; z ← z − η q̄.

    Here z is the model after the previous outer step, d is z minus a node's model after the local
    steps, and e is that node's error buffer. Q keeps the largest entries of each chunk of up to
    4096, as a sign and one of two magnitudes (see `jaxdec.gossip.sparse.SparseCodec`). Every node
    receives the q of all nodes, and q̄ averages each entry over the nodes that sent it.

    All nodes compute the same q̄ from the same bytes, so their z stay bitwise equal. They must
    start from the same model, because only updates are sent.

    The recursion is that of Templar's implementation of SparseLoCo (arXiv 2508.15706). It differs
    in three ways: chunks are runs of the flattened array rather than 64 × 64 blocks, the four
    values are symmetric and chosen per chunk, and messages are not clipped to their median norm.

    Args:
      gossip: The gossip operator, on the complete graph.
      learning_rate: The outer learning rate η, a number or an optax schedule over outer steps.
      momentum: The factor μ by which the error buffer decays in each outer step, in [0, 1).
      keep: The fraction of entries to send, in (0, 1]. Each takes 14 bits.

    Returns:
      A transform to pass to `local_steps` as `outer`.

    Raises:
      ValueError: If `momentum` or `keep` is out of range, the graph is not complete, or `gossip`
        has a `wire_dtype` or `local_axis`.

    Examples:
      >>> import jax, jax.numpy as jnp, jaxdec
      >>> gossip = jaxdec.Gossip(jaxdec.topology.complete(2))
      >>> outer = jaxdec.algorithms.outer.sparseloco(gossip, learning_rate=0.5, keep=0.25)
      >>> def step(d):
      ...     return outer.update(d, outer.init(d), d)[0]
      >>> d = jnp.array([[-8.0, 1.0, 2.0, 3.0], [1.0, 2.0, -6.0, 3.0]])
      >>> print(jax.vmap(step, axis_name="node")(d))
      [[4. 0. 3. 0.]
       [4. 0. 3. 0.]]
    """
    blocks.check_momentum(momentum=momentum)
    _need_complete("sparseloco", gossip)
    if gossip.wire_dtype is not None:
        raise ValueError(
            f"wire_dtype={gossip.wire_dtype!r} is set, but sparseloco sends 2-bit values; set "
            "wire_dtype=None"
        )
    gossip._check_flat("sparseloco")
    blocks.need_node_axis("sparseloco", gossip)
    codec = sparse.SparseCodec(keep)

    def init_fn(params: optax.Params) -> SparseLocoState:
        return SparseLocoState(blocks.wide_zeros(params))

    def step_fn(
        gradient: optax.Updates,
        state: SparseLocoState,
        anchor: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, SparseLocoState]:
        message, unsent = codec.encode(blocks.add(blocks.scale(momentum, state.unsent), gradient))
        step = codec.add(optax.tree.zeros_like(gradient), gossip.gathered(message), -rate)
        return step, SparseLocoState(unsent)

    return blocks.transform_from_step("sparseloco", init_fn, step_fn, learning_rate, gossip=gossip)


def local_sgd(
    gossip: Gossip, learning_rate: optax.ScalarOrSchedule = 1.0
) -> optax.GradientTransformationExtraArgs:
    """Creates the outer step of local SGD, z ← W (z − η d). With η = 1 it averages the models.

    Here z is a node's model after the previous outer step, d is z minus its model after the local
    steps, and W is the mixing matrix.

    Args:
      gossip: The gossip operator.
      learning_rate: The outer learning rate η, a number or an optax schedule over outer steps.

    Returns:
      A transform to pass to `local_steps` as `outer`.

    Examples:
      >>> import optax, jaxdec
      >>> gossip = jaxdec.Gossip(jaxdec.topology.complete(8))
      >>> outer = jaxdec.algorithms.outer.local_sgd(gossip)
      >>> tx = jaxdec.algorithms.local_steps(optax.adamw(1e-3), outer, every=30)
    """
    _check_rate(gossip, learning_rate, 0.0)
    return decentralize_with_mixer(optax.sgd(learning_rate), Mixer(gossip, plain=True), "atc")


def fedavg(
    gossip: Gossip, learning_rate: optax.ScalarOrSchedule = 1.0
) -> optax.GradientTransformationExtraArgs:
    """Creates the server step of FedAvg (arXiv 1602.05629): `local_sgd` on the complete graph.

    The two differ in `fit` with `participation`. With `fedavg`, absent nodes take the average too,
    so that they start from the server's model when they return.

    Args:
      gossip: The gossip operator, on the complete graph.
      learning_rate: The server's learning rate, a number or an optax schedule over outer steps.

    Returns:
      A transform to pass to `local_steps` as `outer`.

    Raises:
      ValueError: If the graph is not complete.

    Examples:
      >>> import optax, jaxdec
      >>> outer = jaxdec.algorithms.outer.fedavg(jaxdec.Gossip(jaxdec.topology.complete(8)))
      >>> tx = jaxdec.algorithms.local_steps(optax.sgd(0.1), outer, every=5)
    """
    _need_complete("fedavg", gossip)
    return local_sgd(gossip, learning_rate)


def noloco(
    gossip: Gossip, learning_rate: optax.ScalarOrSchedule = 0.7, momentum: float = 0.5
) -> optax.GradientTransformationExtraArgs:
    """Creates NoLoCo's outer optimizer: a momentum step towards the neighbourhood's mean model.

    The update is m ← μ m + η (W x − z); z ← z + m. This is heavy-ball momentum. In NoLoCo, each
    node averages with one random partner. A large momentum can be unstable (see
    `analysis.check_outer`).

    Here z is a node's model after the previous outer step, x its model after the local steps, m the
    momentum, and W the mixing matrix.

    Args:
      gossip: The gossip operator.
      learning_rate: The outer learning rate η, a number or an optax schedule over outer steps.
      momentum: The outer momentum coefficient μ, in [0, 1).

    Returns:
      A transform to pass to `local_steps` as `outer`.

    Raises:
      ValueError: If the momentum is out of range.

    Examples:
      >>> import optax, jaxdec
      >>> gossip = jaxdec.Gossip(jaxdec.topology.random_matching(8))
      >>> outer = jaxdec.algorithms.outer.noloco(gossip)
      >>> tx = jaxdec.algorithms.local_steps(optax.adamw(1e-3), outer, every=30)
    """
    blocks.check_momentum(momentum=momentum)
    if isinstance(learning_rate, int | float):
        stability.check("noloco", gossip, linear.noloco(learning_rate), momentum)

    def step_fn(
        gradient: optax.Updates,
        velocity: optax.Updates,
        anchor: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, optax.OptState]:
        delta = gossip(blocks.subtract(anchor, gradient), phase, key)
        step = blocks.scale(rate, blocks.subtract(delta, gradient))
        velocity = blocks.add(blocks.scale(momentum, velocity), step)
        return velocity, velocity

    return blocks.transform_from_step(
        "noloco", optax.tree.zeros_like, step_fn, learning_rate, gossip=gossip
    )


def gasloc(
    gossip: Gossip, learning_rate: optax.ScalarOrSchedule = 0.7, momentum: float = 0.5
) -> optax.GradientTransformationExtraArgs:
    """Creates the outer optimizer of the GASLoC method, which adds momentum after gossip.

    Let z be a node's model after the previous outer step, and x its model after the local steps.
    Each node computes v = z − η (z − x). The update is then z ← W v + μ (v − v₋), where W is the
    mixing matrix and v₋ is the v of the previous outer step. In the first outer step, v₋ = z.

    A large momentum can be unstable (see `analysis.check_outer`). The defaults are not tuned.

    Args:
      gossip: The gossip operator.
      learning_rate: The outer learning rate η, a number or an optax schedule over outer steps.
      momentum: The outer momentum coefficient μ, in [0, 1).

    Returns:
      A transform to pass to `local_steps` as `outer`.

    Raises:
      ValueError: If the momentum is out of range.

    Examples:
      >>> import optax, jaxdec
      >>> gossip = jaxdec.Gossip(jaxdec.topology.one_peer_exponential(8))
      >>> outer = jaxdec.algorithms.outer.gasloc(gossip)
      >>> tx = jaxdec.algorithms.local_steps(optax.adamw(1e-3), outer, every=30)
    """
    blocks.check_momentum(momentum=momentum)
    stability.check("gasloc", gossip, linear.decentlam, momentum)

    def step_fn(
        gradient: optax.Updates,
        previous: optax.Params,
        anchor: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, optax.OptState]:
        step = blocks.scale(-rate, gradient)
        sent = optax.apply_updates(anchor, step)
        push = blocks.scale(momentum, blocks.subtract(sent, previous))
        return blocks.add(step, gossip(sent, phase, key), push), sent

    def init_fn(params: optax.Params) -> optax.Params:
        return jax.tree.map(jnp.array, params)

    return blocks.transform_from_step("gasloc", init_fn, step_fn, learning_rate, gossip=gossip)


TABLE = {
    "diloco": AlgorithmSpec(diloco, None),
    "fedavg": AlgorithmSpec(fedavg, None),
    "gasloc": AlgorithmSpec(gasloc, None),
    "local_sgd": AlgorithmSpec(local_sgd, None),
    "nesterov": AlgorithmSpec(nesterov, None),
    "noloco": AlgorithmSpec(noloco, None),
    "sparseloco": AlgorithmSpec(sparseloco, None, compresses=True, averaged_state=("unsent",)),
}
NEED_COMPLETE = ("diloco", "fedavg", "sparseloco")  # These run only on the complete graph.
NAMES = {name: row.factory for name, row in TABLE.items()}
