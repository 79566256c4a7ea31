"""Runs the mixer beside a trainer's step, on the stacked parameters of all nodes."""

from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.experimental.xla_metadata import set_xla_metadata

from jaxdec.gossip import stacked
from jaxdec.gossip.buffers import Buffers, Mixer
from jaxdec.gossip.stacked import Arrays
from jaxdec.xla.simulation import node_vmap


class StackedMixer(Mixer):
    """A mixer for stacked arrays, whose buffers stay finite so that a trainer can roll back."""

    gossip: stacked.NodesGossip

    def init(self, params: Arrays) -> Buffers:
        return jax.vmap(super().init)([_if_finite(x, 0) for x in params])

    def mix(
        self, params: Arrays, buffers: Buffers, phase: Any, key: jax.Array | None, after: Arrays
    ) -> tuple[Arrays, Buffers]:
        if _shapes(buffers) != _shapes(jax.eval_shape(self.init, params)):
            raise ValueError(
                "step.buffers belong to another model, graph, wire_dtype or gossip_momentum; call "
                "step.reset() to start new ones"
            )
        deltas, moved = super().mix(params, buffers, phase, key, after)
        return deltas, jax.tree.map(_if_finite, moved, buffers)

    def exchange(
        self, params: Arrays, buffers: Buffers, phase: Any, key: jax.Array | None, after: Arrays
    ) -> tuple[Arrays, Buffers]:
        def one_node(params: Arrays, buffers: Buffers, after: Arrays) -> tuple[Arrays, Buffers]:
            # Without the barrier, XLA fuses the encoding with the update, and nothing overlaps.
            sent = lax.optimization_barrier(params)
            return Mixer.exchange(self, sent, buffers, phase, key, after)

        # Otherwise the transfer may wait for a collective of the step, such as a gradient's norm.
        with set_xla_metadata(scheduler_delay_priority="1"):
            if self.has_references:
                return node_vmap.vmap(one_node, 0, self.gossip.mesh)(params, buffers, after)
            round_ = stacked.current_round.value
            round_.sent = [jax.ShapeDtypeStruct(x.shape[1:], x.dtype) for x in params]
            return self.gossip.deltas(phase, params, round_.specs(params), key, after), {}


def _shapes(buffers: Buffers) -> Any:
    return jax.tree.map(lambda x: x.shape, buffers)


def _if_finite(new: jax.Array, old: jax.Array | int) -> jax.Array:
    return jnp.where(jnp.isfinite(new), new, old)
