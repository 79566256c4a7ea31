"""Runs a per-node function on devices that hold several nodes each.

XLA cannot divide all of a vmapped function among devices: for `top_k`, or a convolution with
per-node weights, it gathers the operands of all nodes. So whatever needs no collective over the
nodes runs under `shard_map`, as the local stage. Only the rest is left to the compiler.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import core
from jax.sharding import Mesh

from jaxdec.xla.gpu import cudnn
from jaxdec.xla.simulation.per_node import AXIS
from jaxdec.xla.tracing.jaxpr_edit import evaluate
from jaxdec.xla.tracing.jaxpr_split import SplitFunction, split
from jaxdec.xla.tracing.replicated import leaf_axes


def call(
    f: Callable[..., Any],
    args: tuple[Any, ...],
    in_axes: Any,
    out_axes: Any,
    mesh: Mesh,
    over_nodes: Callable[[Callable[..., Any]], Callable[..., Any]],
) -> Any:
    """Computes `jax.vmap(f, in_axes, out_axes, axis_name="node")(*args)` on a mesh.

    `in_axes` holds 0 or None. `over_nodes` maps the local stage over a device's nodes.
    """
    leaves, structure = jax.tree.flatten(args)
    axes = leaf_axes(in_axes, args)
    differs = [axis is not None for axis in axes]
    n = len(leaves[differs.index(True)])
    of_one = jax.tree.unflatten(structure, map(_type_on_node, leaves, differs))
    closed, shapes = jax.make_jaxpr(f, axis_env=[(AXIS, n)], return_shape=True)(*of_one)
    cudnn.register_rules_for(closed.jaxpr)
    halves = split(closed, differs, late=True)
    values = _local_stage(halves, leaves, differs, n, mesh, over_nodes)

    def joint_stage(values: list[jax.Array], leaves: list[jax.Array]) -> Any:
        return evaluate(halves.together, shapes, values, leaves)

    return jax.vmap(joint_stage, (0, axes), out_axes, axis_name=AXIS)(values, leaves)


def _local_stage(
    halves: SplitFunction,
    leaves: Sequence[jax.Array],
    differs: Sequence[bool],
    n: int,
    mesh: Mesh,
    over_nodes: Callable[[Callable[..., Any]], Callable[..., Any]],
) -> list[jax.Array]:
    """Returns the results of `halves.alone`, stacked over all nodes."""
    taken = [*itertools.compress(range(len(leaves)), halves.takes)]
    stacked = jnp.arange(n, dtype=jnp.int32), {i: leaves[i] for i in taken if differs[i]}
    shared = {i: leaves[i] for i in taken if not differs[i]}

    def of_device(stacked: Any, shared: dict[int, jax.Array]) -> list[jax.Array]:
        def of_node(row: Any) -> list[jax.Array]:
            node, own = row
            inputs = map((own | shared).get, taken)
            return core.jaxpr_as_fun(halves.alone)(*[node] * halves.indices, *inputs)

        return over_nodes(of_node)(stacked)

    rows = jax.P(AXIS)
    return jax.shard_map(
        of_device, mesh=mesh, in_specs=(rows, jax.P()), out_specs=rows, check_vma=False
    )(stacked, shared)


def _type_on_node(x: jax.Array, is_stacked: bool) -> jax.ShapeDtypeStruct:
    kind = jax.typeof(x)
    shape = kind.shape[1:] if is_stacked else kind.shape
    return jax.ShapeDtypeStruct(shape, kind.dtype, weak_type=kind.weak_type)
