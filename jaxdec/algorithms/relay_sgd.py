"""RelaySGD, which relays every node's model to all others along a tree."""

from typing import NamedTuple

import jax
import numpy as np
import optax

from jaxdec._typing import PyTree
from jaxdec.algorithms import blocks
from jaxdec.gossip import Gossip, exchange, stack_inspection
from jaxdec.gossip.permute import select_for_node
from jaxdec.topology import Topology, trees


class RelayState(NamedTuple):
    """State of `relay_sgd`."""

    momentum: optax.Updates  # The momentum buffer m.
    received: tuple[optax.Params, ...]  # For each exchange, the mean model of the sender's branch.


def relay_sgd(
    gossip: Gossip,
    learning_rate: optax.ScalarOrSchedule,
    momentum: float = 0.9,
    weight_decay: float = 0.0,
    clip_norm: float | None = None,
    decay: blocks.Decay = "all",
) -> optax.GradientTransformationExtraArgs:
    """Creates RelaySGD, which averages all n nodes' models equally by relaying them along a tree.

    Each node first takes a local step from its parameters x with gradient G:
    m ← β m + G and y = x − γ m. Its message to a neighbour combines y with the messages that its
    other neighbours sent in the previous step. A model thus travels one hop per step. The node's
    new parameters are the mean of n models: its own y, and the latest y to arrive from every other
    node. Until a node's first y arrives, the initial model takes its place (Vogels et al., arXiv
    2110.04175). With full-batch gradients, RelaySGD converges to the optimum even with non-IID
    data.

    A message is a mean of models rather than a sum, so the number of models need not be sent.
    The state holds as many models as the tree's largest degree. Delays slow the progress per step,
    so use a larger learning rate than for `dmsgd`.

    Args:
      gossip: The gossip operator. Its topology must be a static undirected tree, whose weights are
        ignored. It must have no `wire_dtype` or `local_axis`.
      learning_rate: The learning rate γ, a number or an optax schedule.
      momentum: The momentum coefficient β, in [0, 1).
      weight_decay: The L2 coefficient λ. The term λ x is added to the gradient.
      clip_norm: If set, each node's gradient is clipped to this global norm.
      decay: The parameters to decay: "all", or "matrices" for those with at least two axes.

    Returns:
      An optax transform. Call its `update` in a function that is written for one node and run on
      all nodes, for example by `jaxdec.nodes.simulate`. Pass the step number as `phase`.

    Raises:
      ValueError: If a hyperparameter is out of range, or `gossip` is unsuitable.

    Examples:
      >>> import jax.numpy as jnp, jaxdec
      >>> topology = jaxdec.topology.chain(2)
      >>> tx = jaxdec.algorithms.relay_sgd(jaxdec.Gossip(topology), learning_rate=0.5)
      >>> def step(x):  # One step on the loss x²/2, whose gradient is x.
      ...     updates, _ = tx.update(x, tx.init(x), x, phase=0)
      ...     return x + updates
      >>> print(jaxdec.nodes.simulate(step)(jnp.array([1.0, 3.0])))
      [1. 1.]
    """
    blocks.check_momentum(momentum=momentum)
    blocks.need_node_axis("relay_sgd", gossip)
    for field in ("wire_dtype", "local_axis"):
        if (value := getattr(gossip, field)) is not None:
            raise ValueError(f"{field}={value!r} is not supported by relay_sgd; set it to None")
    sources = [each.source for each in gossip.topology.rounds[0]]
    send_weights, mean_weights = _weights(gossip.topology)

    def pull(own: PyTree, received: tuple[PyTree, ...], weights: np.ndarray) -> list[PyTree]:
        """Returns `weights[r, i] * (received[r] - own)` for each r, where i is this node.

        Adding these terms to this node's model `own` gives the weighted mean of the models.
        """
        return [
            blocks.scale(select_for_node(weight, gossip.axis_name), blocks.subtract(model, own))
            for model, weight in zip(received, weights, strict=True)
        ]

    def init_fn(params: optax.Params) -> RelayState:
        return RelayState(optax.tree.zeros_like(params), (params,) * len(sources))

    def step_fn(
        updates: optax.Updates,
        state: RelayState,
        params: optax.Params,
        rate: float | jax.Array,
        phase: int | jax.Array,
        key: jax.Array | None,
    ) -> tuple[optax.Updates, RelayState]:
        buffer = blocks.add(blocks.scale(momentum, state.momentum), updates)
        if not gossip.explicit_phase:
            stack_inspection.check_none_skips(gossip.axes)
        step = blocks.scale(-rate, buffer)
        own = optax.apply_updates(params, step)

        def relay(source: tuple[int, ...], weights: np.ndarray) -> PyTree:
            message = blocks.add(own, *pull(own, state.received, weights))
            return jax.tree.map(lambda x: exchange(x, source, gossip.axis_name), message)

        received = tuple(map(relay, sources, send_weights))
        return blocks.add(step, *pull(own, received, mean_weights)), RelayState(buffer, received)

    core = blocks.transform_from_step("relay_sgd", init_fn, step_fn, learning_rate, gossip=gossip)
    return blocks.with_clipping_and_l2(core, weight_decay, clip_norm, decay)


def _weights(topology: Topology) -> tuple[np.ndarray, np.ndarray]:
    """Returns (send, mean), the weights with which a node combines the models that it receives.

    A gossip step consists of several `ppermute` calls, each of which delivers at most one model to
    a node. The model that node i receives in call r is used in two ways:

    - It is forwarded. Its weight in the message that node i sends in call s is `send[s, r, i]`.
    - It is averaged into the new parameters of node i, with the weight `mean[r, i]`.
    """
    if not trees.is_tree(topology):
        raise ValueError(
            f"relay_sgd needs a static undirected tree, but got {topology.name}; use binary_tree, "
            "chain or star"
        )
    n, sizes = topology.n, trees.branch_sizes(topology)
    sources = np.array([each.source for each in topology.rounds[0]], int).reshape(-1, n)
    counts = sizes[np.arange(n), sources]
    send = np.zeros((len(sources), *counts.shape))
    for (index, receiver), sender in np.ndenumerate(sources):
        if sender != receiver:
            others = counts[:, sender] * (sources[:, sender] != receiver)
            send[index, :, sender] = others / sizes[receiver, sender]
    return send, counts / n
