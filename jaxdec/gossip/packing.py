"""Splits pytrees into chunks, or packs them into flat buckets, for sending."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdec._typing import PyTree
from jaxdec.xla.scheduling import streams


def map_leaves(
    f: Callable[[jax.Array, jax.Array | None], Any], tree: PyTree, key: jax.Array | None
) -> PyTree:
    """Applies an exchange `f(leaf, leaf_key)` to every leaf, with a separate PRNG key for each."""
    leaves, structure = jax.tree.flatten(tree)
    keys = leaf_keys(key, len(leaves))
    return jax.tree.unflatten(structure, streams.together(lambda: list(map(f, leaves, keys))))


def leaf_keys(key: jax.Array | None, leaves: int) -> list[jax.Array | None]:
    """Returns one PRNG key per leaf, or a list of None if `key` is None."""
    return [None if key is None else jax.random.fold_in(key, i) for i in range(leaves)]


def partition_leaves(
    leaves: Sequence[jax.Array], parts: int, *, cuts_leaves: bool
) -> list[list[tuple[int, int, int]]]:
    """Divides leaves into about `parts` groups with similar sizes in bytes.

    Each group is a list of tuples (leaf index, i, n). A tuple means that the leaf is split into n
    chunks, and that chunk i belongs to the group. Large leaves are split only if `cuts_leaves` is
    set. Otherwise n is always 1.
    """
    sizes = [x.size * x.dtype.itemsize for x in leaves]
    share = max(1.0, sum(sizes) / parts)
    found: dict[int, list[tuple[int, int, int]]] = {}
    end = 0.0
    for index, size in enumerate(sizes):
        cuts = max(1, round(size / share)) if cuts_leaves else 1
        part = -1
        for i in range(cuts):
            part = max(part + 1, int((end + size / cuts / 2) / share))
            end += size / cuts
            found.setdefault(part, []).append((index, i, cuts))
    return [found[part] for part in sorted(found)]


def update_chunk(
    x: jax.Array,
    f: Callable[[jax.Array], jax.Array],
    i: int | jax.Array,
    pieces: int,
) -> jax.Array:
    """Splits the flattened `x` into `pieces` chunks and applies `f` to chunk `i` only."""
    if pieces == 1:
        return f(x)
    row, size = x.reshape(-1), -(-x.size // pieces)
    start = jnp.minimum(i * size, x.size - size)
    own = lax.dynamic_slice_in_dim(row, start, size)
    new = f(own)
    if x.size % pieces:  # The last slice overlaps the previous chunk, which must not change.
        new = jnp.where(start + jnp.arange(size) < i * size, own, new)
    return lax.dynamic_update_slice_in_dim(row, new, start, axis=0).reshape(x.shape)


def pack(tree: PyTree, buckets: int) -> tuple[list[jax.Array], Callable[..., PyTree]]:
    """Concatenates leaves of equal dtype into flat buckets of similar size.

    Returns:
      The buckets, and a function that converts such buckets back into a tree.
    """
    leaves, structure = jax.tree.flatten(tree)
    share = sum(x.size * x.dtype.itemsize for x in leaves) / buckets
    members: list[list[int]] = []
    filled = 0.0
    for dtype in dict.fromkeys(x.dtype for x in leaves):
        filled = share
        for i in (i for i, x in enumerate(leaves) if x.dtype == dtype):
            if filled >= share:
                members.append([])
                filled = 0.0
            members[-1].append(i)
            filled += leaves[i].size * dtype.itemsize
    packed = [jnp.concatenate([leaves[i].reshape(-1) for i in bucket]) for bucket in members]

    def unpack(results: list[jax.Array]) -> PyTree:
        found = list(leaves)
        for bucket, result in zip(members, results, strict=True):
            for i, part in zip(bucket, unravel(result, [leaves[i] for i in bucket]), strict=True):
                found[i] = part
        return jax.tree.unflatten(structure, found)

    return packed, unpack


def unravel(row: jax.Array, likes: Sequence[Any]) -> list[jax.Array]:
    """Splits a flat array into arrays with the shapes of `likes`.

    >>> [x.tolist() for x in unravel(jnp.arange(3), [np.zeros(1), np.zeros((1, 2))])]
    [[0], [[1, 2]]]
    """
    ends = np.cumsum([like.size for like in likes])[:-1].tolist()
    pieces = jnp.split(row, ends)
    return [x.reshape(like.shape) for x, like in zip(pieces, likes, strict=True)]


def by_shard(f: Callable[..., PyTree], specs: PyTree, out_specs: PyTree) -> Callable[..., PyTree]:
    """Wraps `f(tree, key)` in `shard_map`, so that it runs on each model shard separately.

    Args:
      f: A function of a pytree and a PRNG key.
      specs: The `PartitionSpec` of each input leaf.
      out_specs: The `PartitionSpec` of each output leaf.
    """
    axes = {axis for spec in jax.tree.leaves(specs) for axis in _axes_of(spec)}
    in_specs = (specs, jax.sharding.PartitionSpec())
    return jax.shard_map(f, in_specs=in_specs, out_specs=out_specs, axis_names=axes)


def with_equal_copies(tree: PyTree, specs: PyTree) -> PyTree:
    """Gives a node's devices the same bits for each array that `specs` does not shard.

    GPUs that each compute such an array may differ in the last bit, which quantizing would amplify.
    """
    if not (axes := sorted({axis for spec in jax.tree.leaves(specs) for axis in _axes_of(spec)})):
        return tree

    def leaf(x: jax.Array, spec: jax.sharding.PartitionSpec) -> jax.Array:
        if not (spare := spare_axes(spec, axes)):
            return x
        bits = lax.bitcast_convert_type(x, f"uint{8 * x.dtype.itemsize}")  # These keep a NaN.
        return lax.bitcast_convert_type(lax.pmax(bits, spare), x.dtype)

    specs = jax.tree.broadcast(specs, tree)
    return by_shard(lambda tree, _: jax.tree.map(leaf, tree, specs), specs, specs)(tree, None)


def spare_axes(spec: jax.sharding.PartitionSpec, axes: Sequence[str]) -> tuple[str, ...]:
    """Returns those of the mesh `axes` along which an array with `spec` is replicated."""
    return tuple(axis for axis in axes if axis not in _axes_of(spec))


def on_own_rows(f: Callable[..., PyTree], *arrays: jax.Array) -> PyTree:
    """Computes `f(*arrays)`, and divides the rows among the devices of a node if it has several.

    Row i of each result must depend only on row i of each array.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if not mesh.auto_axes:
        return f(*arrays)
    devices, spec = math.prod(mesh.shape[axis] for axis in mesh.auto_axes), jax.P(mesh.auto_axes)
    rows = len(arrays[0])
    padded = [jnp.pad(x, [(0, -rows % devices)] + [(0, 0)] * (x.ndim - 1)) for x in arrays]
    results = jax.shard_map(
        f, in_specs=spec, out_specs=spec, axis_names=set(mesh.auto_axes), check_vma=False
    )(*padded)
    return jax.tree.map(lambda x: x[:rows], results)


def in_shares(send: Callable[[jax.Array], jax.Array], x: jax.Array) -> jax.Array:
    """Computes `send(x)`, an elementwise collective, so that a node sends `x` only once.

    The devices along the automatic mesh axis "data" all hold `x`. Each sends a share of it, and
    they gather the results. The shares are interleaved, so that any sharding over "model" stays.
    """
    mesh = jax.sharding.get_abstract_mesh()
    devices = mesh.shape["data"] if "data" in mesh.auto_axes and mesh.manual_axes else 1
    if devices == 1 or jnp.size(x) < devices:
        return send(x)
    unit = math.prod(mesh.shape[name] for name in mesh.auto_axes)
    axis = int(np.argmin([-size % unit / size for size in x.shape]))  # It needs the least padding.
    padded = jnp.pad(x, [(0, -size % unit * (i == axis)) for i, size in enumerate(x.shape)])

    def placed(shares: jax.Array, name: str | None) -> jax.Array:
        others = None if unit == devices else jax.P.UNCONSTRAINED
        return lax.with_sharding_constraint(shares, jax.P(name, *[others] * x.ndim))

    split = padded.reshape(*x.shape[:axis], -1, devices, *x.shape[axis + 1 :])
    shares = placed(jnp.moveaxis(split, axis + 1, 0), None)
    results = placed(placed(send(placed(shares, "data")), "data"), None)
    joined = jnp.moveaxis(results, 0, axis + 1).reshape(padded.shape)
    return lax.slice_in_dim(joined, 0, x.shape[axis], axis=axis)


def _axes_of(spec: jax.sharding.PartitionSpec) -> list[str]:
    return [axis for part in spec if part for axis in ((part,) if isinstance(part, str) else part)]
