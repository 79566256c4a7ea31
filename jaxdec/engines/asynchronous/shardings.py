"""Assigns devices to asynchronous workers."""

from collections.abc import Sequence

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec, Sharding

from jaxdec import nodes


def on(device: jax.Device) -> Sharding:
    """Returns the sharding that places an array on `device`.

    The sharding is taken from an array on that device, because constructing it directly would need
    a class name that JAX has deprecated.
    """
    return jax.device_put(np.zeros(()), device).sharding


def worker_shardings(devices: Sequence[jax.Device], each: int = 1) -> list[Sharding]:
    """Divides `devices` among the workers, and returns one replicated sharding per worker.

    The argument `each` is the number of devices per worker. Leftover devices are not used.

    >>> [len(sharding.device_set) for sharding in worker_shardings(jax.devices()[:5], 2)]
    [2, 2]
    """
    if each == 1:
        return [on(device) for device in devices]
    return [
        NamedSharding(nodes.make_mesh(1, data=each, devices=devices[i:]), PartitionSpec())
        for i in range(0, len(devices) - each + 1, each)
    ]
