"""Exchanges arrays between nodes of which each device holds several.

Such nodes run under `vmap`, on arrays whose rows are divided among the devices. `ppermute` would
then become a gather, for which XLA copies all rows to every device. The exchange here sends a row
only to the devices that need it, and only once.
"""

import functools
import itertools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh

AXIS = "node"  # Names both the axis of `vmap` and that of the mesh.
Sources = tuple[tuple[int, ...], ...]  # For each exchange, the sender of each node.

# The mesh of the function that is being traced, if its nodes share devices. Unlike a `ContextVar`,
# this is part of the cache key of a `jax.jit` inside that function.
current_mesh = jax.make_user_context(None)


class DevicePermute(NamedTuple):
    """One `ppermute` between devices."""

    pairs: list[tuple[int, int]]  # The sending and the receiving devices.
    rows: np.ndarray  # [devices, count]: which of its own rows each device sends.


@functools.lru_cache(maxsize=64)
def plan(sources: Sources, devices: int) -> tuple[list[DevicePermute], np.ndarray]:
    """Returns the transfers of some exchanges, and where each node then finds its messages.

    The second result has the shape [devices, exchanges, nodes per device]. It indexes a device's
    own rows, followed by those of each transfer.

    >>> transfers, places = plan(((3, 0, 1, 2),), devices=2)
    >>> transfers[0].pairs, transfers[0].rows.tolist(), places.tolist()
    ([(1, 0), (0, 1)], [[1], [1]], [[[2, 0]], [[2, 0]]])
    """
    senders = np.reshape(sources, (len(sources), devices, -1)).swapaxes(0, 1)
    held = senders.shape[-1]
    holders, places = np.divmod(senders, held)
    offsets = (holders - np.arange(devices).reshape(-1, 1, 1)) % devices
    transfers = []
    for offset in np.setdiff1d(offsets, 0).tolist():
        wanted = []
        for device, arrives in enumerate(offsets == offset):
            rows, order = np.unique(places[device, arrives], return_inverse=True)
            wanted.append(rows)
            places[device, arrives] = held + order
        # The messages of a `ppermute` have one size, so devices that want more rows get another.
        for start, end in itertools.pairwise(sorted({0, *map(len, wanted)})):
            pairs = [((i + offset) % devices, i) for i in range(devices) if len(wanted[i]) >= end]
            sent = np.zeros((devices, end - start), np.int32)
            for sender, receiver in pairs:
                sent[sender] = wanted[receiver][start:end]
            transfers.append(DevicePermute(pairs, sent))
        held += max(map(len, wanted))
    return transfers, places.astype(np.int32)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0, 1))
def receive(mesh: Mesh, sources: Sources, x: jax.Array) -> list[jax.Array]:
    """Returns, on node i, the value that `x` has on node `source[i]`, for each of `sources`."""

    @jax.custom_batching.custom_vmap
    def exchange(x: jax.Array, node: jax.Array) -> list[jax.Array]:
        return list(lax.all_gather(x, AXIS)[jnp.array(sources)[:, node]])

    @exchange.def_vmap
    def _(
        size: int, batched: list[bool], x: jax.Array, node: jax.Array
    ) -> tuple[list[jax.Array], list[bool]]:
        differs, is_over_nodes = batched
        if not is_over_nodes:  # The per-node function has a `vmap` of its own.
            received = exchange(x, node)
        elif differs:
            on_device = functools.partial(_on_device, sources)
            spec = jax.P(AXIS)
            received = jax.shard_map(on_device, mesh=mesh, in_specs=spec, out_specs=spec)(x)
        else:
            received = [x] * len(sources)
        return received, [differs] * len(sources)

    return exchange(x, lax.axis_index(AXIS))


def _send_back(
    mesh: Mesh, sources: Sources, _: None, cotangents: list[jax.Array]
) -> tuple[jax.Array]:
    """Gives each sender the cotangents of its messages, for a loss that exchanges values."""
    me, total = lax.axis_index(AXIS), jnp.zeros_like(cotangents[0])
    for source, cotangent in zip(sources, cotangents, strict=True):
        receivers = {sender: i for i, sender in enumerate(source) if sender != i}
        back = tuple(receivers.get(i, i) for i in range(len(source)))
        total += jnp.where(jnp.array(back)[me] != me, receive(mesh, (back,), cotangent)[0], 0)
        total += jnp.where(jnp.array(source)[me] == me, cotangent, 0)
    return (total,)


receive.defvjp(lambda *args: (receive(*args), None), _send_back)


def _on_device(sources: Sources, own: jax.Array) -> list[jax.Array]:
    transfers, places = plan(sources, lax.axis_size(AXIS))

    def take(x: jax.Array, rows_by_device: np.ndarray) -> jax.Array:
        rows = lax.dynamic_index_in_dim(rows_by_device, lax.axis_index(AXIS), keepdims=False)
        return x.at[rows].get(mode="promise_in_bounds", wrap_negative_indices=False)

    arrived = [lax.ppermute(take(own, rows), AXIS, pairs) for pairs, rows in transfers]
    held = jnp.concatenate([own, *arrived])
    return [take(held, places[:, i]) for i in range(len(sources))]
