"""The shardings of workers: on one device each, or on several that share a worker's batches."""

from collections.abc import Sequence

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec, Sharding

from jaxdec import nodes
from jaxdec._typing import PyTree


def on(device: jax.Device) -> Sharding:
    """The sharding of what lies on one device; JAX deprecates the name of its class."""
    return jax.device_put(np.zeros(()), device).sharding


def worker_shardings(devices: Sequence[jax.Device], each: int = 1) -> list[Sharding]:
    """The shardings of as many workers as fit, with so many devices each; models are replicated.

    >>> [len(sharding.device_set) for sharding in worker_shardings(jax.devices()[:5], 2)]
    [2, 2]
    """
    if each == 1:
        return [on(device) for device in devices]
    return [
        NamedSharding(nodes.make_mesh(1, data=each, devices=devices[i:]), PartitionSpec())
        for i in range(0, len(devices) - each + 1, each)
    ]


def shard_batch(batch: PyTree, model: PyTree) -> PyTree:
    """Split a batch evenly over the devices that hold a model."""
    sharding = jax.tree.leaves(model)[0].sharding
    if len(sharding.device_set) == 1:
        return batch
    return jax.device_put(batch, NamedSharding(sharding.mesh, PartitionSpec("data")))


def replicate_outputs(tree: PyTree, each: int) -> PyTree:
    """Replicate what a traced function computes of a sharded batch on all of its devices.

    So gradients are averaged here, and what another thread does to the model beside it needs no
    device to wait for another one.
    """
    if each == 1:
        return tree
    mesh = nodes.make_mesh(1, data=each).abstract_mesh
    return jax.lax.with_sharding_constraint(tree, NamedSharding(mesh, PartitionSpec()))
