"""The model of a worker that has its own MPI process."""

import jax
import numpy as np

from jaxdec._typing import PyTree
from jaxdec.engines.asynchronous.replica import Cut, Replica, Snapshot, moved
from jaxdec.engines.node import Model
from jaxdec.models.adapters.base import is_key


class ProcessReplica(Replica):
    """A `Replica` that keeps all copies for exchanges, checkpoints and evaluations in host memory.

    The device holds the training state, the gradient, and at most one older version of the
    parameters, for which that gradient is being computed. The update function may donate the
    gradient and the optimizer state. In return, no gradient can be applied while the two models of
    an exchange are copied to the device.
    """

    def compile(self, grads: PyTree) -> None:
        kept, sharding = self._on_host(), jax.tree.leaves(self._model.params)[0].sharding
        jax.block_until_ready(self._update(grads, self._model.opt_state, self._model.params, 0))
        sent = jax.device_get(self.like_sent())
        self._is_finite(kept.params, sent)
        self._mix(Snapshot(sent, -1, kept.params), sent)
        self._model = kept  # Frees the device arrays before new ones are allocated.
        self._model = jax.device_put(kept, sharding)

    def cut(self, number: int) -> Cut:
        with self._changed:
            return super().cut(number)._replace(model=self._on_host())

    def snapshot(self, exchange: int) -> Snapshot:
        return jax.device_get(super().snapshot(exchange))

    def _is_finite(self, params: PyTree, message: PyTree) -> bool:
        if self._pairing.wire_dtype is None:
            return all(np.isfinite(x).all() for x in jax.tree.leaves(message))
        with self._changed:  # Otherwise each array could queue behind a new gradient on the device.
            return all(map(self._pairing.is_finite, *map(jax.tree.leaves, (params, message))))

    def _mix(self, own: Snapshot, other: PyTree) -> None:
        """Replaces one array at a time, and frees each old array before the next is computed."""
        leaves, structure = jax.tree.flatten(self._model.params)
        self._model = self._model._replace(params=None)
        operands = map(jax.tree.leaves, (own.held, own.params, other))
        try:
            for i, (held, sent, received) in enumerate(zip(*operands, strict=True)):
                held, received = jax.device_put((held, received), leaves[i].sharding)
                sent = held if self._pairing.wire_dtype is None else sent
                mean = self._pairing.mean(held, sent, received)
                leaves[i] = mean if self._version == own.version else moved(leaves[i], held, mean)
                leaves[i].block_until_ready()
        finally:
            self._model = self._model._replace(params=jax.tree.unflatten(structure, leaves))

    def _on_host(self) -> Model:
        return jax.tree.map(lambda x: x.copy() if is_key(x) else np.array(x), self._model)
