"""Lets layers look up the device mesh while a model is traced.

jaxdec unsets JAX's current mesh during tracing, so that models can be written as for one device.
Layers that do need the mesh, for example to run a kernel on each device, get it from this module.
"""

import contextlib
import contextvars
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from jax.sharding import AbstractMesh, NamedSharding, PartitionSpec

from jaxdec._typing import PyTree


class StackedParam(nnx.Param):
    """A parameter that holds the values of all layers of a scanned `LayerStack`."""


class _MeshLayout(NamedTuple):
    mesh: AbstractMesh
    fsdp: bool


_LAYOUT = contextvars.ContextVar[_MeshLayout]("layout")


def _layout() -> _MeshLayout:
    return _LAYOUT.get(_MeshLayout(jax.sharding.get_abstract_mesh(), fsdp=False))


@contextlib.contextmanager
def record_mesh(*, fsdp: bool) -> Iterator[None]:
    """Makes the current device mesh available to layers that are traced inside the `with` block.

    `fsdp` tells whether the mesh axis "model" is used for fully sharded data parallelism.
    """
    mesh = jax.sharding.get_abstract_mesh()
    token = _LAYOUT.set(_MeshLayout(mesh, fsdp and not mesh.empty))
    try:
        yield
    finally:
        _LAYOUT.reset(token)


def gather(params: PyTree) -> PyTree:
    """All-gathers `params` over a node's devices if FSDP is in use, and otherwise returns them."""
    mesh, fsdp = _layout()
    if not fsdp:
        return params
    return jax.lax.with_sharding_constraint(params, NamedSharding(mesh, PartitionSpec()))


def has_stacked(params: PyTree) -> bool:
    """Returns whether any parameter is a `StackedParam`, which is stacked over scanned layers."""
    return any(map(_is_stacked, jax.tree.leaves(params, is_leaf=_is_stacked)))


def _is_stacked(x: Any) -> bool:
    return isinstance(x, StackedParam)


def attend_per_device(
    attend: Callable[..., jax.Array], q: jax.Array, k: jax.Array, v: jax.Array, *masks: jax.Array
) -> jax.Array:
    """Calls an attention kernel on each device's share of the examples and heads.

    This function splits the work explicitly, because JAX cannot partition cuDNN's kernel
    automatically inside the `shard_map` over nodes. All heads share the `masks`.
    """
    mesh, fsdp = _layout()
    if not mesh.manual_axes or not mesh.auto_axes:
        return attend(q, k, v, *masks)
    heads = () if fsdp else _dividing(k.shape[2], "model")
    spec = PartitionSpec(_batch_axes(len(k)), None, heads)
    with jax.sharding.use_abstract_mesh(mesh):
        return jax.shard_map(
            attend,
            in_specs=(spec, spec, spec, *[PartitionSpec(spec[0])] * len(masks)),
            out_specs=spec,
            axis_names=set(mesh.auto_axes),
            check_vma=False,
        )(q, k, v, *masks)


def _cannot_index() -> bool:
    """Returns whether XLA would abort on indexing an axis that is sharded over "model".

    It does so inside the `shard_map` over nodes, if the indices are sharded over "data".
    """
    mesh, fsdp = _layout()
    has_nodes = any(mesh.shape[axis] > 1 for axis in mesh.manual_axes)
    return has_nodes and not fsdp and {"data", "model"} <= {*mesh.auto_axes}


def embed(layer: nnx.Embed, tokens: jax.Array) -> jax.Array:
    """Returns `layer(tokens)`, also if tensor parallelism shards the vocabulary."""
    mesh = _layout().mesh
    if not (_cannot_index() and _dividing(layer.num_embeddings, "model")):
        return layer(tokens)

    def own_rows(shard: jax.Array, index: jax.Array, tokens: jax.Array) -> jax.Array:
        rows = jnp.take(shard, tokens - index[0] * len(shard), axis=0)
        owner = jnp.clip(tokens // len(shard), 0, mesh.shape["model"] - 1)
        return jnp.where((owner == index[0])[..., None], rows, 0)[None]

    tokens, batch = tokens.astype(jnp.int32), _batch_axes(len(tokens))
    tokens = jnp.where(tokens < 0, tokens + layer.num_embeddings, tokens)
    table, indices = layer.embedding.astype(layer.dtype), jnp.arange(mesh.shape["model"])
    with jax.sharding.use_abstract_mesh(mesh):
        return jax.shard_map(
            own_rows,
            in_specs=(PartitionSpec("model"), PartitionSpec("model"), PartitionSpec(batch)),
            out_specs=PartitionSpec("model", batch),
            axis_names=set(mesh.auto_axes),
            check_vma=False,
        )(table, indices, tokens).sum(0)


def indexable(logits_BxTxV: jax.Array) -> jax.Array:
    """Returns logits in a layout in which a loss can look up its labels."""
    if not _cannot_index():
        return logits_BxTxV
    spec = PartitionSpec(_dividing(len(logits_BxTxV), "data", "model"))
    return jax.lax.with_sharding_constraint(logits_BxTxV, NamedSharding(_layout().mesh, spec))


def sum_per_device(f: Callable[..., PyTree], weights: jax.Array, *batch: jax.Array) -> PyTree:
    """Calls `f(weights, *batch)` on each device's share of the examples, and adds the results.

    Each device has its own gradient of `weights` until `f` is done. If `f` has a loop, the devices
    therefore reduce that gradient once, and not in every iteration.
    """
    mesh, axes = _layout().mesh, _batch_axes(len(batch[0]))
    devices = math.prod(mesh.shape[axis] for axis in axes)
    if devices == 1:
        return f(weights, *batch)

    def divided(x: jax.Array) -> jax.Array:
        spec = PartitionSpec(axes, *[PartitionSpec.UNCONSTRAINED] * (x.ndim - 1))
        return jax.lax.with_sharding_constraint(x, NamedSharding(mesh, spec))

    copies = jax.lax.broadcast(weights, (devices,))
    shares = (x.reshape(devices, -1, *x.shape[1:]) for x in batch)
    return jax.tree.map(jnp.sum, jax.vmap(f)(divided(copies), *map(divided, shares)))


def _batch_axes(rows: int) -> tuple[str, ...]:
    """Returns the mesh axes over which a node's batch of so many examples is split."""
    return _dividing(rows, "data", "model") if _layout().fsdp else _dividing(rows, "data")


def _dividing(size: int, *names: str) -> tuple[str, ...]:
    """Returns those of a node's mesh axes `names` that together divide `size`."""
    mesh, axes = _layout().mesh, []
    for name in names:
        if name in mesh.auto_axes and size % mesh.shape[name] == 0:
            axes.append(name)
            size //= mesh.shape[name]
    return tuple(axes)
