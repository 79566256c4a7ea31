"""Saves and reads arrays that all nodes share, at a cost that does not grow with the nodes."""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec.gossip import feedback
from jaxdec.models.adapters.base import is_key
from jaxdec.workdir import array_names
from jaxdec.workdir.state import TrainState
from jaxdec.workdir.stored_arrays import Index, StoredArray, place


def without_copies(state: TrainState) -> TrainState:
    """Reduces the parameters and optimizer state of identical nodes to a node axis of length 1.

    Batch statistics and rounding errors differ between nodes even with all-reduce, so they stay as
    they are.
    """

    def reduced(name: str, x: Any) -> Any:
        return x if feedback.ERRORS in name.split(".") else _one_row(x)

    params = jax.tree.map(_one_row, state.params)
    opt_state = array_names.map_named(reduced, state.opt_state)
    return dataclasses.replace(state, params=params, opt_state=opt_state)


def _one_row(x: Any) -> Any:
    """On a mesh, declares the nodes' buffers to be replicas, of which Orbax writes a part each."""
    if is_key(x) or x.size == 0:
        return x
    if not isinstance(getattr(x, "sharding", None), jax.NamedSharding):
        return x[:1]
    sharding = x.sharding.update(spec=jax.P(None, *x.sharding.spec[1:]))
    buffers = [shard.data for shard in x.addressable_shards]
    rows = [buffer if len(buffer) == 1 else buffer[:1] for buffer in buffers]
    return jax.make_array_from_single_device_arrays((1, *x.shape[1:]), sharding, rows)


def read_mean(saved: StoredArray, like: Any, first_reader: int) -> jax.Array:
    """Gives each node of `like` the mean of the saved nodes. All processes must call this.

    Each node reads its share of the saved rows, and the devices add up these shares.

    Args:
      saved: An array of floating-point numbers.
      like: The shape, dtype and sharding of the result.
      first_reader: The node that reads the first row, modulo the number of nodes.
    """
    nodes = like.shape[0]
    rows = 1 if saved.is_shared else saved.shape[0]
    readers = (first_reader + np.arange(rows) * nodes // rows) % nodes
    weights = np.ones(rows) if saved.weights is None or saved.is_shared else saved.weights
    dtype = jnp.promote_types(like.dtype, jnp.float32)

    def shard(index: Index) -> np.ndarray:
        shares = np.zeros(like.sharding.shard_shape(like.shape), dtype)
        for i, node in enumerate(range(nodes)[index[0]]):
            for row in np.flatnonzero((readers == node) & (weights > 0)).tolist():
                shares[i] += float(weights[row] / rows) * saved.row(row, index[1:]).astype(dtype)
        return shares

    shares = place(shard, jax.ShapeDtypeStruct(like.shape, dtype, sharding=like.sharding))
    return _sum_for_all(shares, like.dtype, like.sharding)


@functools.partial(jax.jit, static_argnums=(1, 2))
def _sum_for_all(shares: jax.Array, dtype: Any, sharding: jax.NamedSharding) -> jax.Array:
    total = jnp.broadcast_to(shares.sum(axis=0).astype(dtype), shares.shape)
    return jax.lax.with_sharding_constraint(total, sharding)
