"""The mixer, which gossips parameters and keeps the buffers of that: references and momentum."""

from typing import Any, NamedTuple

import jax
import optax

from jaxdec._typing import PyTree
from jaxdec.gossip import momentum, references
from jaxdec.gossip.gossip import Gossip
from jaxdec.gossip.stacked import NodesGossip

# "references" has a tree like the parameters for each neighbour, and "velocity" is such a tree.
type Buffers = dict[str, Any]


class ReferencesState(NamedTuple):
    """The state of an algorithm that gossips in "int2" or "int4"."""

    wrapped_state: optax.OptState  # What the algorithm has with other wire formats.
    link_references: tuple[optax.Params, ...]  # One per distinct neighbour; bfloat16.

    @property
    def inner_state(self) -> optax.OptState:
        """The wrapped state under optax's name, by which trainers find the learning rate."""
        return self.wrapped_state


class MomentumState(NamedTuple):
    """The state of an algorithm that gossips with momentum."""

    wrapped_state: optax.OptState  # What the algorithm has without it.
    gossip_velocity: optax.Params  # Like the parameters; bfloat16. Its sum over nodes is zero.

    @property
    def inner_state(self) -> optax.OptState:
        """The wrapped state under optax's name, by which trainers find the learning rate."""
        return self.wrapped_state


class Mixer:
    """Gossips a node's parameters, against references in "int2" and "int4", and with momentum.

    Args:
      gossip: The gossip operator.
      beta: The momentum, or None.
      plain: Whether to send the parameters themselves in "int2" and "int4" too.

    Raises:
      ValueError: If the graph does not suit the wire format or the momentum.
    """

    def __init__(self, gossip: Gossip, beta: float | None = None, *, plain: bool = False):
        self.gossip = gossip
        self.beta = beta
        self.has_references = not plain and gossip.few_bits is not None
        self.has_buffers = self.has_references or beta is not None
        gossip.check_graph()
        if self.has_references:
            references.check(gossip)
        if beta is not None and gossip.checks_stability and not isinstance(beta, jax.core.Tracer):
            momentum.check(gossip.topology, float(beta))

    def init(self, params: PyTree) -> Buffers:
        """Returns the buffers for the start of a run. References cost one global average."""
        buffers: Buffers = {}
        if self.has_references:
            buffers["references"] = list(references.initial_references(self.gossip, params))
        if self.beta is not None:
            buffers["velocity"] = momentum.initial_velocity(params)
        return buffers

    def mix(
        self, params: PyTree, buffers: Buffers, phase: Any, key: jax.Array | None, after: PyTree
    ) -> tuple[PyTree, Buffers]:
        """Returns the change that gossip makes to `params`, and the next buffers.

        `after` is a tree like `params`, such as the gradient, whose computation hides the transfer.
        """
        delta, moved = self.exchange(params, buffers, phase, key, after)
        is_idle = isinstance(self.gossip, NodesGossip) and self.gossip.is_idle
        if self.beta is not None and not is_idle:
            delta, moved["velocity"] = momentum.accelerate(delta, buffers["velocity"], self.beta)
        return delta, buffers | moved

    def exchange(
        self, params: PyTree, buffers: Buffers, phase: Any, key: jax.Array | None, after: PyTree
    ) -> tuple[PyTree, Buffers]:
        """Returns W x − x or its quantized form, and those buffers that the exchange moves."""
        if not self.has_references:
            return self.gossip(params, phase, key), {}
        held = tuple(buffers["references"])
        delta, held = references.exchange(self.gossip, params, held, phase, after)
        return delta, {"references": list(held)}

    def wrap(self, state: optax.OptState, buffers: Buffers) -> optax.OptState:
        """Returns an optimizer's state with the buffers around it."""
        if self.beta is not None:
            state = MomentumState(state, buffers["velocity"])
        if self.has_references:
            state = ReferencesState(state, tuple(buffers["references"]))
        return state

    def unwrap(self, state: Any) -> tuple[Any, Buffers]:
        """Undoes `wrap`."""
        buffers: Buffers = {}
        if self.has_references:
            state, buffers["references"] = state
        if self.beta is not None:
            state, buffers["velocity"] = state
        return state, buffers
