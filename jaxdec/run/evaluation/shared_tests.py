"""Lets each process read a share of the test set, and passes its batches between the devices.

Each node's own metrics need the whole test set, so only the reading can be divided.
"""

import dataclasses
import functools
import json
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from jaxdec._typing import PyTree
from jaxdec.data.indexed import InOrder
from jaxdec.distributed.placement import REPLICATED, Placement
from jaxdec.run.evaluation.tally import Pass, Position, padded
from jaxdec.xla.calls import determinism

_BYTES_PER_COLUMN = 128  # For its shape and dtype in JSON.


def groups(
    each: Pass, batches: InOrder, placement: Placement
) -> Iterator[tuple[PyTree, dict[int, Position]]]:
    """Puts batch i on the devices of node i mod n. All processes must iterate together.

    Yields:
      Batches of equal shapes and their positions, both stacked over the nodes, and the position
      of each node that holds one. The other nodes have zeros.
    """
    n, own = placement.n, placement.own
    columns, structure = jax.tree.flatten(batches.examples.take(np.zeros(1, int)))
    width = _BYTES_PER_COLUMN * len(columns)
    read = batches.only(i for i in range(len(batches)) if i % n in own)
    positions = each.positions(batches)
    for first in range(0, len(batches), n):
        present = range(min(n, len(batches) - first))
        held = {node: padded(next(read), each.size) for node in own if node in present}
        # Only its reader knows the shapes of a batch.
        described = np.stack([_described(held.get(node), width) for node in own])
        kinds = [bytes(row) for row in placement.gather_own(described)]
        here = [positions[min(i, len(positions) - 1)] for i in range(first, first + n)]
        numbers = placement.put(jax.tree.map(lambda *x: np.stack(x), *here))
        for kind in dict.fromkeys(kinds[node] for node in present):
            holders = {node: here[node] for node in present if kinds[node] == kind}
            leaves = [np.zeros(shape, jnp.dtype(dtype)) for shape, dtype in json.loads(kind)]
            zeros = jax.tree.unflatten(structure, leaves)
            rows = [held[node] if node in holders else zeros for node in own]
            yield (_put(rows, placement), numbers), holders


def _described(batch: PyTree, width: int) -> np.ndarray:
    text = json.dumps([(x.shape, x.dtype.name) for x in jax.tree.leaves(batch)])
    return np.frombuffer(text.ljust(width).encode(), np.uint8)


def _put(batches: list[PyTree], placement: Placement) -> PyTree:
    """Puts each of this process's nodes' batches on its devices, split over them if possible."""
    if jax.tree.leaves(placement.row_specs(batches[0]))[0] == REPLICATED:
        placement = dataclasses.replace(placement, batch_axes=())
    return placement.put_batch(jax.tree.map(lambda *x: np.stack(x), *batches))


def broadcast(stacked: PyTree, node: int, placement: Placement) -> PyTree:
    """Copies one node's part of arrays from `groups` to all nodes."""
    leaves, structure = jax.tree.flatten(stacked)
    specs = tuple(PartitionSpec(*x.sharding.spec[1:]) for x in leaves)
    select = _selector(placement.shared(specs))
    return jax.tree.unflatten(structure, select(leaves, placement.replicate(np.int32(node))))


@functools.lru_cache(maxsize=8)
def _selector(shardings: tuple[NamedSharding, ...]) -> Any:
    def select(x: jax.Array, node: jax.Array) -> jax.Array:
        # A sum becomes an all-reduce of one batch, whereas `x[node]` would gather those of all.
        is_chosen = jax.lax.broadcasted_iota(np.int32, x.shape, 0) == node
        is_summable = x.dtype.name not in ("bool", "int16", "uint16")  # By NCCL.
        wide = x if is_summable else x.astype(np.int32)
        return jnp.sum(jnp.where(is_chosen, wide, 0), axis=0, dtype=wide.dtype).astype(x.dtype)

    return determinism.jit(
        lambda leaves, node: tuple(select(x, node) for x in leaves), out_shardings=shardings
    )
