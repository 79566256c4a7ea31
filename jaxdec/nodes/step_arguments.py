"""Finds the batch axes of a step from `Nodes.jit`, and checks that dividing them loses nothing."""

import inspect
import zlib
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.tree_util import KeyPath, keystr

from jaxdec._arrays import is_key
from jaxdec.nodes import stacking
from jaxdec.xla.tracing import replicated

Arguments = tuple[tuple[Any, ...], dict[str, Any]]  # Those after the state, and the keywords.


def prefix(
    batch_axes: Any, train_step: Callable[..., Any], arguments: Arguments, default: int | None = 0
) -> Any:
    """Returns `batch_axes` as a prefix tree. A keyword without an entry takes `default`."""
    if not isinstance(batch_axes, tuple | list):
        return batch_axes
    args, kwargs = arguments
    names = list(inspect.signature(train_step).parameters)[1:] if kwargs else []
    by_name = dict(zip(names, batch_axes, strict=False))
    positional = batch_axes[: len(args)] if len(batch_axes) <= len(names) else batch_axes
    return tuple(positional), {key: by_name.get(key, default) for key in kwargs}


def leaves(axes: Any, arguments: Arguments) -> list[tuple[KeyPath, Any, int | None]]:
    """Returns each array with its path, and the axis along which it is divided, if any."""
    found = jax.tree.leaves_with_path(arguments)
    return [
        (path, x, axis if np.ndim(x) and not stacking.is_raw_key(x) else None)
        for (path, x), axis in zip(found, replicated.leaf_axes(axes, arguments), strict=True)
    ]


def name(path: KeyPath) -> str:
    """Returns the name of an array in messages."""
    return ("args", "kwargs")[path[0].idx] + keystr(path[1:])


def check(
    batch_axes: Any, train_step: Callable[..., Any], arguments: Arguments, mesh: Mesh
) -> None:
    """Checks the arrays that will be divided, although their sharding does not divide them.

    Raises:
      ValueError: If such an array has no entry in `batch_axes`, and so may be a table, or if it
        differs between processes, so that rows would be lost.
    """
    axes = prefix(batch_axes, train_step, arguments)
    divided = [(path, x, axis) for path, x, axis in leaves(axes, arguments) if axis is not None]
    has_entries = isinstance(batch_axes, tuple | list)
    entries = prefix(batch_axes, train_step, arguments, default=None) if has_entries else None
    named = {path for path, _, axis in leaves(entries, arguments) if axis is not None}
    if not mesh.is_multi_process:
        is_placed = any(isinstance(x, jax.Array) and len(x.devices()) > 1 for _, x, _ in divided)
        if not is_placed and len({x.shape[axis] for _, x, axis in divided}) == 1:
            return  # This is a batch in NumPy or on one device, with nothing beside it.
    for path, x, axis in divided:
        if not x.size or _is_sharded_by_node(x, axis, mesh):
            continue
        problem = (
            f'{name(path)} has shape {x.shape}, and its axis {axis} is not sharded over "node"'
        )
        remedy = 'shard a batch over "node" too, as in P(("node", "data"))'
        if mesh.is_multi_process and _copies_differ(x, mesh):
            raise ValueError(
                f"{problem}, but hosts hold different rows, which would be lost; {remedy}"
            )
        if path not in named:
            raise ValueError(
                f"{problem}, but each node would get only its part; {remedy}, or give each "
                f"argument an entry in batch_axes, where None shares it and {axis} divides it"
            )


def _is_sharded_by_node(x: Any, axis: int, mesh: Mesh) -> bool:
    """Returns whether no two nodes hold the same rows. The array may be on another mesh."""
    indices = x.sharding.devices_indices_map(x.shape) if isinstance(x, jax.Array) else {}
    held = {
        (
            place[mesh.axis_names.index("node")],
            indices[device][axis].start if device in indices else None,
        )
        for place, device in np.ndenumerate(mesh.devices)
    }
    return len(held) == len({start for _, start in held})


def _copies_differ(x: Any, mesh: Mesh) -> bool:
    """Compares checksums of the shards that should be equal. All processes must call it."""
    x = jax.random.key_data(x) if is_key(x) else x
    shards = {each.device: (each.index, each.data) for each in getattr(x, "addressable_shards", ())}

    def checksums(row: Any) -> np.ndarray:
        index, data = shards.get(mesh.devices.flat[row[0].start], ((slice(None),) * x.ndim, x))
        return np.array(
            [[*map(zlib.crc32, (str(index).encode(), np.asarray(data).tobytes()))]], "I"
        )

    by_device, whole = NamedSharding(mesh, jax.P(mesh.axis_names)), NamedSharding(mesh, jax.P())
    with jax.transfer_guard("allow"):
        own = jax.make_array_from_callback((mesh.size, 2), by_device, checksums)
        found = np.asarray(jax.jit(lambda x: x, out_shardings=whole)(own))
    return len(np.unique(found, axis=0)) > len(np.unique(found[:, 0]))
