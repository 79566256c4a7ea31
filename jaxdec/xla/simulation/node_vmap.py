"""A `vmap` over the mesh axis "node" that keeps each node's arrays on its devices.

JAX's rules fail at that for three primitives. XLA gathers the operands of the grouped convolutions
and batched FFTs that they make, and `device_put` applies one node's sharding to the stacked array.
The rules here recognize this `vmap` by its axis name, and leave any other to JAX's.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax import lax
from jax.extend import core
from jax.interpreters import batching
from jax.sharding import Mesh, NamedSharding

from jaxdec import errors

Dims = Sequence[int | None]


@dataclasses.dataclass(frozen=True)
class _AxisName:
    mesh: Mesh


def vmap(f: Callable[..., Any], in_axes: Any, mesh: Mesh) -> Callable[..., Any]:
    """Like `jax.vmap`, for arrays whose mapped axis is sharded over "node"."""
    try:
        _extend(lax.conv_general_dilated_p, _on_each_node)
        _extend(lax.fft_p, _on_each_node)
        _extend(lax.device_put_p, _put)
    except (AttributeError, KeyError):
        consequence = "convolutions, FFTs and device_put may move arrays between nodes"
        errors.warn(errors.unsupported("jax", "the known vmap rules", consequence), RuntimeWarning)
    spmd_name = None if "node" in mesh.explicit_axes else "node"
    return jax.vmap(f, in_axes, axis_name=_AxisName(mesh), spmd_axis_name=spmd_name)


@functools.cache
def _extend(primitive: core.Primitive, ours: Callable[..., Any]) -> None:
    theirs = batching.fancy_primitive_batchers[primitive]

    def rule(axis: Any, operands: Sequence[jax.Array], dims: Dims, **params: Any) -> Any:
        is_stacked = isinstance(axis.name, _AxisName) and any(dim is not None for dim in dims)
        if is_stacked and "node" not in jax.sharding.get_abstract_mesh().manual_axes:
            return ours(primitive, axis, operands, dims, **params)
        return theirs(axis, operands, dims, **params)

    batching.fancy_primitive_batchers[primitive] = rule


def _on_each_node(
    primitive: core.Primitive, axis: Any, operands: Sequence[jax.Array], dims: Dims, **params: Any
) -> tuple[jax.Array, int]:
    """Applies the primitive in a `shard_map` that leaves a node's own axes as they are."""

    def on_node(*rows: jax.Array) -> jax.Array:
        if (sharding := params.get("out_sharding")) is not None:
            params["out_sharding"] = sharding.update(mesh=jax.sharding.get_abstract_mesh())
        own = [x if dim is None else x.squeeze(dim) for x, dim in zip(rows, dims, strict=True)]
        return primitive.bind(*own, **params)[None]

    current = jax.sharding.get_abstract_mesh()
    result = jax.shard_map(
        on_node,
        mesh=axis.name.mesh if current.empty else current,
        in_specs=tuple(_with_nodes(jax.P(), dim) for dim in dims),
        out_specs=jax.P("node"),
        axis_names={"node"},
        check_vma=False,
    )(*operands)
    varying = tuple(jax.typeof(operands[0]).mat.varying)  # Within the step's own `shard_map`.
    return lax.pcast(result, varying, to="varying"), 0


def _put(
    primitive: core.Primitive, axis: Any, operands: Sequence[jax.Array], dims: Dims, **params: Any
) -> tuple[list[jax.Array], Dims]:
    params["devices"] = tuple(
        to.update(spec=_with_nodes(to.spec, dim))
        if isinstance(to, NamedSharding)
        and "node" in {*to.mesh.shape} - {*jax.tree.leaves([*to.spec])}
        else to
        for to, dim in zip(params["devices"], dims, strict=True)
    )
    return primitive.bind(*operands, **params), dims


def _with_nodes(spec: jax.P, dim: int | None) -> jax.P:
    return spec if dim is None else jax.P(*[*spec, *[None] * dim][:dim], "node", *spec[dim:])
