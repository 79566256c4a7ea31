"""Gossip beside a trainer's step, with references and momentum outside the trainer's state."""

from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.experimental.xla_metadata import set_xla_metadata

from jaxdec.gossip import momentum, references, stacked
from jaxdec.gossip.stacked import Arrays
from jaxdec.xla import node_vmap

# "references" has a list like the parameters for each neighbour, and "velocity" is such a list.
Buffers = dict[str, Any]


class Mixing:
    """Mixes stacked parameters while a step updates them.

    Raises:
      ValueError: If the graph does not suit the wire format, or the momentum `beta`.
    """

    def __init__(self, gossip: stacked.Stacked, beta: float | None):
        if gossip.few_bits:
            references.check(gossip)
        if beta is not None:
            momentum.check(gossip.topology, beta)
        self._gossip = gossip
        self._beta = beta
        self.has_buffers = bool(gossip.few_bits) or beta is not None

    def first(self, params: Arrays) -> Buffers:
        """Returns the buffers for the start of a run, which costs one global average."""
        buffers: Buffers = {}
        if self._gossip.few_bits:
            each_node = jax.vmap(lambda own: references.first(self._gossip, own))
            buffers["references"] = list(each_node([_if_finite(x, 0) for x in params]))
        if self._beta is not None:
            buffers["velocity"] = momentum.first(params)
        return buffers

    def mix(
        self, round_: stacked.Round, old: Arrays, new: Arrays, buffers: Buffers | None
    ) -> tuple[Arrays, Buffers | None]:
        """Returns `new` + W `old` − `old`, and the next buffers.

        Raises:
          ValueError: If the buffers are not those of these parameters.
        """
        assert round_.phase is not None
        moved = dict(buffers or {})
        if _shapes(moved) != _shapes(jax.eval_shape(self.first, old)):
            raise ValueError(
                "step.buffers belong to another model, graph, wire_dtype or gossip_momentum; call "
                "step.reset() to start new ones"
            )
        # Otherwise the transfer may wait for a collective of the step, such as a gradient's norm.
        with set_xla_metadata(scheduler_delay_priority="1"):
            if self._gossip.few_bits:
                deltas, moved["references"] = self._exchange(round_, old, new, moved["references"])
            else:
                deltas = self._gossip.deltas(round_.phase, old, round_.specs(old), round_.key, new)
                round_.sent = [jax.ShapeDtypeStruct(x.shape[1:], x.dtype) for x in old]
        if self._beta is not None:
            deltas, moved["velocity"] = momentum.accelerate(deltas, moved["velocity"], self._beta)
        mixed = [x + delta for x, delta in zip(new, deltas, strict=True)]
        # A NaN in the buffers would outlive the trainer's rollback.
        return mixed, jax.tree.map(_if_finite, moved, buffers) if buffers else None

    def _exchange(
        self, round_: stacked.Round, old: Arrays, new: Arrays, held: list[Arrays]
    ) -> tuple[Arrays, list[Arrays]]:
        gossip = self._gossip

        def one_node(old: Arrays, new: Arrays, held: list[Arrays]) -> tuple[Arrays, list[Arrays]]:
            # Without the barrier, XLA fuses the encoding with the update, and nothing overlaps.
            sent = lax.optimization_barrier(old)
            deltas, moved = references.exchange(gossip, sent, tuple(held), gossip.phase, after=new)
            return deltas, list(moved)

        with stacked.current_round(round_):
            return node_vmap.vmap(one_node, 0, gossip.mesh)(old, new, held)


def _shapes(buffers: Buffers) -> Any:
    return jax.tree.map(lambda x: x.shape, buffers)


def _if_finite(new: jax.Array, old: jax.Array | int) -> jax.Array:
    return jnp.where(jnp.isfinite(new), new, old)
