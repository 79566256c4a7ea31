"""Moves arrays between the host memory of process 0 and the devices of all processes.

They travel over sockets, which need no device memory and no compilation.
"""

import contextlib
import socket
import time
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
from flax import serialization

from jaxdec.distributed import hosts
from jaxdec.distributed.placement import uncached_to_host
from jaxdec.errors import PeerLostError
from jaxdec.workdir import array_names
from jaxdec.workdir.stored_arrays import Index, place


@contextlib.contextmanager
def _wire(process: int) -> Iterator[socket.socket]:
    try:
        yield hosts.wires()[process]
    except OSError as error:
        time.sleep(2 * hosts.GRACE)  # The watchdog knows why a process has ended.
        raise PeerLostError(f"lost process {process} ({error}); rerun to resume") from error


def send(value: Any, *receivers: int) -> None:
    """Sends numbers, strings, NumPy arrays or dicts of them, to or from process 0."""
    content = serialization.msgpack_serialize(value)
    for receiver in receivers:
        with _wire(receiver) as wire:
            wire.sendall(len(content).to_bytes(8))
            wire.sendall(content)


def receive(sender: int) -> Any:
    """Returns the next value from a process."""
    with _wire(sender) as wire:
        return serialization.msgpack_restore(_read(wire, int.from_bytes(_read(wire, 8))))


def _read(wire: socket.socket, size: int) -> Any:
    rest = memoryview(content := bytearray(size))
    while rest:
        if not (count := wire.recv_into(rest)):
            raise ConnectionError("it closed the connection")
        rest = rest[count:]
    return content


def hand_out(value_for: Callable[[int], Any]) -> Any:
    """Returns `value_for(process)` on each process. Process 0 computes the values, in turn."""
    if jax.process_index() > 0:
        return receive(0)
    for process in range(1, jax.process_count()):
        send(value_for(process), process)
    return value_for(0)


def scatter(read: Callable[[Index], np.ndarray], like: Any) -> jax.Array:
    """Like `place`, but only process 0 calls `read`. All processes must call this."""
    indices = like.sharding.devices_indices_map(array_names.stored_shape(like))

    def shards_of(process: int) -> dict[str, np.ndarray]:
        wanted = {str(x): x for device, x in indices.items() if device.process_index == process}
        return {name: read(index) for name, index in wanted.items()}

    shards = hand_out(shards_of)
    return place(lambda index: shards[str(index)], like)


def gather(x: jax.Array | np.ndarray) -> np.ndarray | None:
    """Returns a whole array on process 0. All processes must call this."""
    if isinstance(x, np.ndarray) or x.is_fully_addressable:
        return uncached_to_host(x)
    indices: Any = x.sharding.devices_indices_map(x.shape)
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
