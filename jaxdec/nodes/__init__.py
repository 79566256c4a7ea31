"""Runs a per-node function on all nodes, either simulated on one device or on a device mesh.

A per-node function is written for a single node, so its arrays have no node axis. `simulate` and
`on_mesh` turn it into a compiled function of stacked arrays, whose shape is [nodes, ...].

As under `nnx.jit`, changes that the function makes to the NNX objects among its arguments reach the
caller's objects. Objects that the function returns are the exception: the caller gets the new ones.
"""

import functools
import math
import re
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from jaxdec._typing import PyTree
from jaxdec.gossip import shared_devices
from jaxdec.nodes import stacking
from jaxdec.xla import compiler, device_order, passes
from jaxdec.xla.calls import in_place
from jaxdec.xla.calls.dispatch import PhasedJit, bind_keywords
from jaxdec.xla.gpu import cudnn, kernel_gradients
from jaxdec.xla.scheduling import overlap, streams
from jaxdec.xla.simulation import per_device
from jaxdec.xla.simulation.per_node import SimulatedFunction
from jaxdec.xla.tracing import replicated

__all__ = ["make_mesh", "mean", "on_mesh", "shard", "simulate", "stack", "xla_options"]

MANUAL_AXES = ("node", "local")


def simulate(
    f: Callable[..., Any],
    in_axes: Any = 0,
    out_axes: Any = 0,
    *,
    donate_argnums: int | Sequence[int] = 0,
    vmapped: bool | None = None,
    compiler_options: dict[str, Any] | None = None,
    disable_passes: str | Collection[str] = (),
) -> SimulatedFunction:
    """Compiles a per-node function to run all nodes on one device.

    The only named axis is "node", which covers all nodes. To simulate a hierarchical topology (one
    that groups nodes by host), create its `Gossip` without the `local_axis` argument. The mixing
    matrices are the same with and without that argument.

    Args:
      f: The per-node function. It may use the axis name "node". Keyword arguments are shared by all
        nodes, and the keyword `phase` (the step number) is static.
      in_axes: The node axis of each positional argument, as in `jax.vmap`. None marks a shared
        argument. Gradients with respect to it are still computed per node.
      out_axes: The node axis of each result. None marks a result that is equal on all nodes.
      donate_argnums: The arguments to donate, by default the first. Donated arrays cannot be used
        again, so pass () for a function such as `tx.init`.
      vmapped: If True, the whole function runs under `jax.vmap`. If False, local computation runs
        node by node, on one thread per core. The rest of `f`, typically gossip and the optimizer,
        is still vmapped. None chooses the mode that is expected to be faster.
      compiler_options: XLA options. On CPUs, they apply only if the whole function is vmapped.
      disable_passes: The names of optimizations to turn off, or "all".

    Returns:
      A compiled function that takes and returns arrays stacked over nodes.

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jaxdec.nodes import simulate
      >>> deviation = simulate(lambda x: x - jax.lax.pmean(x, "node"))
      >>> deviation(jnp.array([1.0, 3.0]))
      Array([-1.,  1.], dtype=float32)
    """
    disabled = passes.parse(disable_passes)
    return SimulatedFunction(
        f, in_axes, out_axes, donate_argnums, vmapped, compiler_options, disabled
    )


def on_mesh(
    f: Callable[..., Any],
    mesh: Mesh,
    in_axes: Any = 0,
    out_axes: Any = 0,
    *,
    donate_argnums: int | Sequence[int] = 0,
    out_shardings: PyTree = None,
    compiler_options: dict[str, Any] | None = None,
    disable_passes: str | Collection[str] = (),
) -> PhasedJit:
    """Compiles a per-node function to run each node on its own device or group of devices.

    The function runs under `jax.shard_map`, with "node" and "local" as manual axes. Other mesh axes
    stay automatic, so a node's arrays may be sharded over them.

    Args:
      f: The per-node function. It may use the axis names "node" and "local". Keyword arguments are
        shared by all nodes, and the keyword `phase` (the step number) is static.
      mesh: A mesh with an axis "node". For hierarchical gossip, "node" indexes the hosts, and a
        second mesh axis "local" indexes the nodes within a host. Arrays are then stacked over
        `mesh.shape["node"] * mesh.shape["local"]` nodes.
      in_axes: For each positional argument, the array axis that indexes the nodes. None marks an
        argument that all nodes share.
      out_axes: For each result, the array axis that indexes the nodes. None marks a result that
        must be equal on all nodes. Equality is checked during tracing.
      donate_argnums: The arguments to donate, by default the first.
      out_shardings: The shardings of the stacked results. By default the compiler chooses them.
      compiler_options: XLA options, such as those from `xla_options`. On GPUs, the latency-hiding
        scheduler is on unless they turn it off.
      disable_passes: The names of optimizations to turn off, or "all".

    Returns:
      A compiled function that takes and returns arrays stacked over nodes.

    Raises:
      ValueError: If the mesh has no axis "node", or `in_axes` or `out_axes` is negative.

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jaxdec.nodes import make_mesh, on_mesh, shard
      >>> n = jax.device_count()
      >>> mesh = make_mesh(node=n)
      >>> total = on_mesh(lambda x: jax.lax.psum(x, "node"), mesh, out_axes=None, donate_argnums=())
      >>> int(total(shard(jnp.ones(n), mesh))) == n
      True
    """
    cudnn.register_rules_on(mesh)
    manual = _manual_axes(mesh)
    spec = functools.partial(_axis_spec, manual=manual)
    in_axes, out_axes = (
        tuple(axes) if isinstance(axes, list) else axes for axes in (in_axes, out_axes)
    )
    for field, axes in (("in_axes", in_axes), ("out_axes", out_axes)):
        if any(axis < 0 for axis in jax.tree.leaves(axes)):
            raise ValueError(f"{field}={axes} has a negative axis; on a mesh, count axes from 0")
    f, out_axes = in_place.with_reported_changes(f, in_axes, donate_argnums), (out_axes, in_axes)
    platform = mesh.devices.flat[0].platform
    disabled = passes.parse(disable_passes)

    def lifted(*args: Any, **static: Any) -> Any:
        def on_device(*blocks: Any) -> Any:
            args = _map_prefix(lambda axis, x: jnp.squeeze(x, axis), in_axes, blocks)
            per_node = bind_keywords(f, static, manual)
            if {"local", "data"} & {*mesh.axis_names} and "overlap" not in disabled:
                shares = compiler.INTERLEAVE_ARGS.get(platform, {})
                per_node = overlap.interleave_collectives(per_node, **shares)
            try:
                result = replicated.call(per_node, args, in_axes, out_axes, manual)
            except Exception as error:
                if mesh.axis_names != manual and re.search("(?i)shard|mesh", str(error)):
                    error.add_note("For a step with shardings of its own, use jaxdec.Nodes.")
                raise
            return _map_prefix(lambda axis, x: jnp.expand_dims(x, axis), out_axes, result)

        result, changed = jax.shard_map(
            on_device,
            mesh=mesh,
            in_specs=_map_axes(spec, in_axes),
            out_specs=_map_axes(spec, out_axes),
            axis_names=set(manual),
            check_vma=False,  # `replicated.call` checks instead
        )(*args)
        if out_shardings is not None and jax.tree.leaves(changed):
            raise ValueError(
                "out_shardings covers only results, but the function updates NNX objects in "
                "place; return those objects, or leave out out_shardings"
            )
        return in_place.join_changes(result, changed)

    lifted = streams.choose(platform, _node_count(mesh), mesh.size, disabled).apply(lifted)
    options = compiler.SCHEDULER.get(platform, {}) | (compiler_options or {})
    return PhasedJit(lifted, donate_argnums, out_shardings, options, disabled)


def on_shared_devices(
    f: Callable[..., Any],
    mesh: Mesh,
    in_axes: Any = 0,
    out_axes: Any = 0,
    *,
    donate_argnums: int | Sequence[int] = 0,
    out_shardings: PyTree = None,
    compiler_options: dict[str, Any] | None = None,
    disable_passes: str | Collection[str] = (),
    vmapped: bool | None = None,
    group: int = 1,
) -> PhasedJit:
    """Like `on_mesh`, but each device along the mesh axis "node" holds several consecutive nodes.

    As with `simulate`, the axis name "node" covers all nodes, and `vmapped=False` makes the nodes
    of a device take turns, `group` at a time. The node axis of an argument must be its first.
    """
    disabled = passes.parse(disable_passes)
    at_once = vmapped is not False or "node_by_node" in disabled
    cudnn.register_rules_on(mesh)
    f, out_axes = in_place.with_reported_changes(f, in_axes, donate_argnums), (out_axes, in_axes)

    def divided(axis: int, x: jax.Array) -> jax.Array:
        return jax.lax.with_sharding_constraint(x, NamedSharding(mesh, _axis_spec(axis, ("node",))))

    def over_nodes(of_node: Callable[..., Any]) -> Callable[..., Any]:
        if not at_once and group == 1:
            return functools.partial(jax.lax.map, of_node)
        in_groups = functools.partial(jax.lax.map, of_node, batch_size=group)
        mapped, platform = (
            jax.vmap(of_node) if at_once else in_groups,
            mesh.devices.flat[0].platform,
        )
        return kernel_gradients.with_batch_groups(mapped, platform, disabled)

    def lifted(*args: Any, **static: Any) -> Any:
        per_node = bind_keywords(f, static, "node")
        with shared_devices.current_mesh(mesh):
            results = per_device.call(per_node, args, in_axes, out_axes, mesh, over_nodes)
        return in_place.join_changes(*_map_prefix(divided, out_axes, results))

    return PhasedJit(lifted, donate_argnums, out_shardings, compiler_options, disabled)


def xla_options(mesh: Mesh, *, waits_for_gradient: bool = False) -> dict[str, Any]:
    """Returns XLA options with which gossip overlaps computation on a mesh.

    Unlike `fit`, this function does not know the graph. It therefore always allows 32 concurrent
    transfers on GPUs, and never gives groups of GPUs their own NCCL communicators.

    Args:
      mesh: A mesh from `make_mesh`. Its platform and axes select the options.
      waits_for_gradient: Whether messages depend on the step's gradient, as in DecentLaM or an
        all-reduce. They are then sent in buckets, instead of one transfer per neighbour.

    Returns:
      The `compiler_options` for `on_mesh`, or for an outermost `jax.jit`.

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jaxdec.nodes import make_mesh, xla_options
      >>> options = xla_options(make_mesh(node=jax.device_count()))
      >>> float(jax.jit(jnp.sum, compiler_options=options)(jnp.ones(3)))
      3.0
    """
    platform = mesh.devices.flat[0].platform
    return compiler.for_mesh(platform, mesh.axis_names, waits=waits_for_gradient, many=True)


def make_mesh(
    node: int,
    local: int = 1,
    data: int = 1,
    model: int = 1,
    devices: Sequence[jax.Device] | None = None,
) -> Mesh:
    """Creates a device mesh for `on_mesh`.

    The mesh may span hosts and TPU slices. The axes "local", "data" and "model" stay within one
    host if they fit. On TPUs, where a slice can span several hosts, axes that are too large for one
    host stay within one slice if possible.

    Args:
      node: The number of model replicas (nodes). If `local` is greater than 1, `node` counts hosts
        instead, and there are node × local replicas.
      local: The number of replicas per host, for hierarchical gossip.
      data: The number of devices over which each replica splits its batch.
      model: The number of devices over which each replica splits its parameters.
      devices: At least node × local × data × model devices. The default is `jax.devices()`.

    Returns:
      A mesh with the axis "node", followed by those of "local", "data" and "model" whose size
      exceeds 1.

    Raises:
      ValueError: If there are too few devices.

    Examples:
      >>> import jax
      >>> from jaxdec.nodes import make_mesh
      >>> make_mesh(node=jax.device_count()).axis_names
      ('node',)
    """
    available = list(jax.devices() if devices is None else devices)
    sizes = {"node": node, "local": local, "data": data, "model": model}
    needed = math.prod(sizes.values())
    if needed > len(available):
        raise ValueError(
            f"a mesh of {' × '.join(f'{axis}={size}' for axis, size in sizes.items())} needs "
            f"{needed} devices, but found {len(available)}; on CPU set "
            f"JAX_NUM_CPU_DEVICES={needed}, or use jaxdec.nodes.simulate"
        )
    sizes = {axis: size for axis, size in sizes.items() if axis == "node" or size > 1}
    arranged = device_order.arrange(available, tuple(sizes.values()))
    return Mesh(arranged, tuple(sizes), axis_types=(AxisType.Auto,) * len(sizes))


def stack(tree: PyTree, n: int) -> PyTree:
    """Replicates a pytree for `n` nodes.

    PRNG keys are not copied. Node i gets `fold_in(key, i)`, so dropout masks differ. A leaf with
    the dtype and shape of a `jax.random.PRNGKey` counts as a key. An array on a mesh of `n` nodes
    keeps its sharding within a node, and each node holds only its own copy.

    Args:
      tree: One node's pytree.
      n: The number of nodes.

    Returns:
      The tree with a leading axis of size `n` on every leaf.

    Raises:
      ValueError: If a leaf has the dtype and shape of several raw keys.

    Examples:
      >>> import jax.numpy as jnp
      >>> from jaxdec.nodes import stack
      >>> stack(jnp.ones(2), 3).shape
      (3, 2)
    """
    stacking.check_keys("tree", tree)

    def replicas(x: Any) -> jax.Array:
        mesh = getattr(getattr(x, "sharding", None), "mesh", None)
        if isinstance(mesh, Mesh) and "node" in mesh.axis_names and _node_count(mesh) == n:
            return stacking.placed_copies(x, mesh, _manual_axes(mesh))
        return stacking.copies(x, n)

    return jax.tree.map(replicas, tree)


def mean(tree: PyTree) -> PyTree:
    """Averages a stacked pytree over nodes.

    Floats are summed in at least float32, and PRNG keys are taken from node 0. Integers and
    booleans keep their dtype if all nodes agree, and otherwise have a floating-point mean. Under
    `jax.jit`, where a dtype cannot depend on values, integers are rounded, and booleans
    are taken from node 0.

    Args:
      tree: A pytree whose leaves have a leading node axis.

    Returns:
      The tree without the node axis.

    Examples:
      >>> import jax.numpy as jnp
      >>> from jaxdec.nodes import mean
      >>> mean(jnp.array([[1.0], [2.0]]))
      Array([1.5], dtype=float32)
      >>> mean([jnp.array([0, 0, 0, 1]), jnp.array([7, 7, 7, 7])])
      [Array(0.25, dtype=float32), Array(7, dtype=int32)]
    """
    return stacking.mean(jax.tree.map(stacking.float_if_unequal, tree))


def shard(tree: PyTree, mesh: Mesh, specs: PyTree | None = None) -> PyTree:
    """Places stacked arrays on a mesh, so that each node's devices hold that node's row.

    Args:
      tree: A pytree whose leaves have a leading node axis.
      mesh: A mesh with an axis "node".
      specs: A prefix tree with the `PartitionSpec` of each leaf's remaining axes. By default, a
        leaf stays sharded over the mesh axes within a node that it is sharded over already.

    Returns:
      The tree of sharded arrays.

    Raises:
      ValueError: If the mesh has no axis "node".

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jaxdec.nodes import make_mesh, shard
      >>> n = jax.device_count()
      >>> shard(jnp.zeros((n, 3)), make_mesh(node=n)).addressable_shards[0].data.shape
      (1, 3)
    """
    manual = _manual_axes(mesh)
    nodes = _axis_spec(0, manual)

    def put(spec: PartitionSpec, subtree: PyTree) -> PyTree:
        return jax.device_put(subtree, NamedSharding(mesh, PartitionSpec(*nodes, *spec)))

    if specs is None:
        return jax.tree.map(lambda x: put(stacking.inner_spec(x, mesh, manual, start=1), x), tree)
    return jax.tree.map(put, specs, tree, is_leaf=lambda x: isinstance(x, PartitionSpec))


def _manual_axes(mesh: Mesh) -> tuple[str, ...]:
    if "node" not in mesh.axis_names:
        raise ValueError(f'the mesh has axes {mesh.axis_names}; it needs "node" (use make_mesh)')
    return tuple(axis for axis in MANUAL_AXES if axis in mesh.axis_names)


def _node_count(mesh: Mesh) -> int:
    return math.prod(mesh.shape[axis] for axis in _manual_axes(mesh))


def _axis_spec(axis: int | None, manual: tuple[str, ...]) -> PartitionSpec:
    if axis is None:
        return PartitionSpec()
    return PartitionSpec(*(None,) * axis, manual if len(manual) > 1 else manual[0])


def _is_axis(axis: Any) -> bool:
    return axis is None or isinstance(axis, int)


def _map_axes(f: Callable[[int | None], Any], axes: Any) -> Any:
    return jax.tree.map(f, axes, is_leaf=_is_axis)


def _map_prefix(f: Callable[[int, jax.Array], jax.Array], axes: Any, tree: PyTree) -> PyTree:
    """Applies `f(axis, leaf)` to every leaf whose entry in the prefix tree `axes` is not None."""

    def below(axis: int | None, subtree: PyTree) -> PyTree:
        return subtree if axis is None else jax.tree.map(lambda x: f(axis, x), subtree)

    return jax.tree.map(below, axes, tree, is_leaf=_is_axis)
