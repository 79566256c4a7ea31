"""Moves arrays between the host memory of process 0 and the devices of all processes.

They pass through JAX's coordination service, which needs no device memory and no further port.
"""

import collections
import itertools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from etils import epy
from flax import serialization

from jaxdec.distributed import hosts
from jaxdec.training.checkpointing import migration
from jaxdec.training.checkpointing.stored_arrays import Index, place
from jaxdec.training.placement import uncached_to_host

with epy.lazy_imports():
    import orbax.checkpoint as ocp

PART_BYTES = 2**23  # The service copies each value several times.
_parts: dict[tuple[int, int], itertools.count] = collections.defaultdict(itertools.count)


def _next_key(sender: int, receiver: int) -> str:
    return f"jaxdec/parts/{sender}/{receiver}/{next(_parts[sender, receiver])}"


def send(value: Any, *receivers: int) -> None:
    """Sends numbers, NumPy arrays or dicts of them, without waiting for `receive`."""
    client = ocp.multihost.get_jax_distributed_client()
    content = serialization.msgpack_serialize(value)
    for receiver, start in itertools.product(receivers, range(0, len(content) + 1, PART_BYTES)):
        key = _next_key(jax.process_index(), receiver)
        client.key_value_set_bytes(key, content[start : start + PART_BYTES])


def receive(sender: int) -> Any:
    """Returns the next value from a process."""
    client = ocp.multihost.get_jax_distributed_client()
    parts: list[bytes] = []
    while not parts or len(parts[-1]) == PART_BYTES:
        key = _next_key(sender, jax.process_index())
        parts.append(client.blocking_key_value_get_bytes(key, hosts.FOREVER))
        client.key_value_delete(key)
    return serialization.msgpack_restore(b"".join(parts))


def hand_out(value_for: Callable[[int], Any]) -> Any:
    """Returns `value_for(process)` on each process. Process 0 computes the values, in turn."""
    if jax.process_index() > 0:
        value = receive(0)
        send(None, 0)
        return value
    for process in range(1, jax.process_count()):
        send(value_for(process), process)
        receive(process)  # The service would otherwise fill up behind a slow link.
    return value_for(0)


def scatter(read: Callable[[Index], np.ndarray], like: Any) -> jax.Array:
    """Like `place`, but only process 0 calls `read`. All processes must call this."""
    indices = like.sharding.devices_indices_map(migration.stored_shape(like))

    def shards_of(process: int) -> dict[str, np.ndarray]:
        wanted = {str(x): x for device, x in indices.items() if device.process_index == process}
        return {name: read(index) for name, index in wanted.items()}

    shards = hand_out(shards_of)
    return place(lambda index: shards[str(index)], like)


def gather(x: jax.Array | np.ndarray) -> np.ndarray | None:
    """Returns a whole array on process 0. All processes must call this."""
    if isinstance(x, np.ndarray) or x.is_fully_addressable:
        return uncached_to_host(x)
    indices = x.sharding.devices_indices_map(x.shape)
    holders: dict[str, jax.Device] = {}
    for device in sorted(indices, key=lambda each: (each.process_index, each.id)):
        holders.setdefault(str(indices[device]), device)
    own = {shard.device: shard.data for shard in x.addressable_shards}
    if jax.process_index() > 0:
        for device in filter(own.__contains__, holders.values()):
            send(uncached_to_host(own[device]), 0)
        return None
    whole = np.empty(x.shape, x.dtype)
    for device in holders.values():
        shard = uncached_to_host(own[device]) if device in own else receive(device.process_index)
        whole[indices[device]] = shard
    return whole
