"""Outer optimizers, which combine the nodes' models after a series of local steps.

Pass one to `local_steps`. In each outer step, a node sends one model to each neighbour.

In the formulas, z is a node's parameters after the previous outer step, x its parameters after the
local steps, d = z − x the outer gradient, and W the mixing matrix of the outer step.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax

from jaxdec.algorithms import blocks
from jaxdec.algorithms.decentralize import decentralize
from jaxdec.gossip import Gossip

__all__ = ["diloco", "gasloc", "local_sgd", "nesterov", "noloco"]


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
    return decentralize(optax.sgd(learning_rate, momentum, nesterov=True), gossip, "atc")


def diloco(
    gossip: Gossip, learning_rate: optax.ScalarOrSchedule = 0.7, momentum: float = 0.9
) -> optax.GradientTransformationExtraArgs:
    """Creates DiLoCo's outer optimizer: Nesterov momentum, with an average over all nodes.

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
    topology = gossip.topology
    if topology.n > 1 and len(topology.means) < topology.period:
        raise ValueError(
            f"diloco averages over all nodes, but the topology is {topology.name}; use the "
            "topology 'complete', or the outer optimizer 'nesterov' on this graph"
        )
    return nesterov(gossip, learning_rate, momentum)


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
    return decentralize(optax.sgd(learning_rate), gossip, "atc")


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

    return blocks.stepped(
        "noloco", blocks.zeros_like, step_fn, learning_rate, gossip.explicit_phase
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

    return blocks.stepped("gasloc", init_fn, step_fn, learning_rate, gossip.explicit_phase)


NAMES: dict[str, Callable[..., optax.GradientTransformationExtraArgs]] = {
    "diloco": diloco,
    "gasloc": gasloc,
    "local_sgd": local_sgd,
    "nesterov": nesterov,
    "noloco": noloco,
}
