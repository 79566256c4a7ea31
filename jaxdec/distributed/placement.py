"""Places a run's arrays on one device or on a mesh, which may span several hosts."""

import dataclasses
import functools
import math
import weakref
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdec import nodes
from jaxdec._arrays import default_device
from jaxdec._typing import PyTree
from jaxdec.models.adapters.base import is_key
from jaxdec.xla import compiler
from jaxdec.xla.calls import determinism
from jaxdec.xla.calls.dispatch import PhasedJit

REPLICATED = PartitionSpec()
# The copies of device arrays that are in use, by the original's id and the copy's sharding.
_COPIES: weakref.WeakValueDictionary[Any, jax.Array] = weakref.WeakValueDictionary()


@dataclasses.dataclass(frozen=True)
class Placement:
    """Maps nodes to devices, and transfers arrays between the host and those devices.

    Attributes:
      n: The number of nodes.
      mesh: A mesh from `nodes.make_mesh`, or None to simulate all nodes on one device. If it has
        fewer devices than there are nodes, each holds several consecutive nodes.
      batch_axes: The mesh axes over which a node's batch is split. Names that are not in `mesh` are
        ignored.
      compiler_options: The XLA options with which `lift` and `jit` compile functions.
      vmapped: Whether nodes on one device run under `jax.vmap` or in turn. None chooses
        automatically.
      disable_passes: The optimizations that `lift` leaves out. See `xla.passes`.
      group: How many of a device's nodes `lift` computes at once, if they do not all fit.

    Examples:
      Give each of four nodes a number, double it on every node, and copy the results to the host:

      >>> placement = Placement(4)
      >>> placement.fetch(placement.lift(lambda x: 2 * x)(placement.put(np.arange(4)))).tolist()
      [0, 2, 4, 6]
    """

    n: int
    mesh: Mesh | None = None
    batch_axes: tuple[str, ...] = ("data",)
    compiler_options: compiler.Options | None = None
    vmapped: bool | None = None
    disable_passes: frozenset[str] = frozenset()
    group: int | None = None

    def lift(
        self, f: Callable[..., Any], *, out_shardings: PyTree = None, **kwargs: Any
    ) -> PhasedJit:
        """Turns `f`, a function of one node's arrays, into a function that runs on all nodes."""
        kwargs |= dict(compiler_options=self.compiler_options, disable_passes=self.disable_passes)
        lifted: PhasedJit
        vmapped = False if self.group else self.vmapped
        if self.mesh is None:
            lifted = simulated = nodes.simulate(f, vmapped=vmapped, **kwargs)
            simulated.group = self.group or 1
        elif self.nodes_per_device > 1:
            kwargs |= dict(vmapped=vmapped, group=self.group or 1)
            lifted = nodes.on_shared_devices(f, self.mesh, out_shardings=out_shardings, **kwargs)
        else:  # `Run` applies these two passes itself.
            kwargs["disable_passes"] = {*self.disable_passes, "overlap", "second_stream"}
            lifted = nodes.on_mesh(f, self.mesh, out_shardings=out_shardings, **kwargs)
        lifted.watches_phase = False  # A run knows its phases.
        return lifted

    def jit(self, f: Callable[..., Any]) -> Any:
        """Compiles a function of one model for all devices, with replicated results."""
        mesh = self.mesh
        if mesh is None:
            return determinism.jit(f)

        @functools.wraps(f)
        def on_mesh(*args: PyTree) -> PyTree:
            with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
                return f(*args)

        options = self.compiler_options
        return determinism.jit(on_mesh, out_shardings=self.replicated, compiler_options=options)

    @property
    def device(self) -> jax.Device:
        """The first of the devices, which are all of one kind."""
        return default_device() if self.mesh is None else self.mesh.devices.flat[0]

    @property
    def nodes_per_device(self) -> int:
        """The number of nodes for which one device computes."""
        return self.n if self.mesh is None else max(1, self.n // self.mesh.size)

    @property
    def platform(self) -> str:
        """The platform of the devices: "cpu", "gpu" or "tpu"."""
        return self.device.platform

    @property
    def replicated(self) -> NamedSharding | None:
        """The sharding that replicates an array on all devices, or None without a mesh."""
        return None if self.mesh is None else NamedSharding(self.mesh, PartitionSpec())

    @property
    def stacked(self) -> NamedSharding | None:
        """The sharding that splits the leading axis over nodes, or None without a mesh."""
        if self.mesh is None:
            return None
        local = self.mesh.shape.get("local", 1)
        return NamedSharding(self.mesh, PartitionSpec(("node", "local") if local > 1 else "node"))

    def shardings(self, specs: PyTree) -> PyTree:
        """Returns shardings for arrays of shape [nodes, ...], given one node's `specs`."""
        stacked = self.stacked

        def sharding(spec: PartitionSpec) -> NamedSharding | None:
            if stacked is None:
                return None
            return NamedSharding(stacked.mesh, PartitionSpec(*stacked.spec, *spec))

        return jax.tree.map(sharding, specs)

    @functools.cached_property
    def own(self) -> tuple[int, ...]:
        """The indices of the nodes that this process trains and loads batches for."""
        if self.mesh is None:
            return tuple(range(self.n))
        by_node = self.mesh.devices.repeat(self.nodes_per_device).reshape(self.n, -1)
        here = jax.process_index()
        return tuple(i for i in range(self.n) if any(d.process_index == here for d in by_node[i]))

    @functools.cached_property
    def own_shards(self) -> tuple[bool, ...]:
        """For each equal part of a node's batch, whether a device of this process gets it."""
        if (batched := self._batched) is None:
            return (True,)
        count = math.prod(batched.mesh.shape[axis] for axis in jax.tree.leaves(batched.spec[1]))
        indices: Any = batched.addressable_devices_indices_map((self.n, count))
        own = {rows.start or 0 for _, rows in indices.values()}
        return tuple(i in own for i in range(count))

    def put(self, tree: PyTree, specs: PyTree = REPLICATED) -> PyTree:
        """Copies host arrays with a leading node axis to the devices of this process.

        Args:
          tree: Arrays of shape [nodes, ...], identical on all processes.
          specs: PartitionSpecs that shard each node's slice over the mesh axis "model". They omit
            the node axis. One spec may cover a whole subtree of `tree`.
        """
        whole = tuple(range(self.n))
        return self._map(lambda x, sharding: self._put(np.asarray(x), whole, sharding), tree, specs)

    def put_own(self, tree: PyTree, specs: PyTree = REPLICATED) -> PyTree:
        """Like `put`, for arrays whose leading axis covers only the nodes of this process."""
        return self._map(lambda x, sharding: self._put(x, self.own, sharding), tree, specs)

    def put_like(self, tree: PyTree, like: PyTree) -> PyTree:
        """Copies host arrays, identical on all processes, to the shardings of `like`."""
        return jax.tree.map(lambda x, other: _put_whole(x, other.sharding), tree, like)

    @property
    def _batched(self) -> NamedSharding | None:
        """The sharding of a batch of shape [nodes, examples, ...].

        The first axis is split over the nodes, and the second over each node's devices.
        """
        stacked = self.stacked
        if stacked is None:
            return None
        axes = tuple(axis for axis in self.batch_axes if axis in stacked.mesh.axis_names)
        return NamedSharding(stacked.mesh, PartitionSpec(*stacked.spec, axes or None))

    def put_batch(self, batch: PyTree) -> PyTree:
        """Builds the global device batch [nodes, examples, ...] from this process's host arrays.

        The leading axis of `batch` covers only the nodes that this process trains.
        """
        return jax.tree.map(lambda x: self._put(np.asarray(x), self.own, self._batched), batch)

    def spread(self, tree: PyTree, specs: PyTree = REPLICATED) -> PyTree:
        """Copies one node's arrays to the devices of all nodes, which adds a leading node axis."""
        whole = tuple(range(self.n))

        def spread(x: Any, sharding: NamedSharding | None) -> jax.Array:
            return self._put(np.broadcast_to(np.asarray(x), (self.n, *x.shape)), whole, sharding)

        return self._map(spread, tree, specs)  # One array at a time, since they may be on disk.

    def abstract(self, tree: PyTree, specs: PyTree = REPLICATED) -> PyTree:
        """Returns sharded `ShapeDtypeStruct`s of shape [nodes, ...], given one node's arrays."""
        return self.abstract_stacked(self._stacked_shapes(tree), specs)

    def abstract_stacked(self, tree: PyTree, specs: PyTree = REPLICATED) -> PyTree:
        """Returns sharded `ShapeDtypeStruct`s for arrays that already have a leading node axis."""
        return self._map(_abstract, tree, specs)

    def abstract_batch(self, tree: PyTree) -> PyTree:
        """Returns sharded `ShapeDtypeStruct`s for the global batch, given one node's batch."""
        batched = self._batched
        return jax.tree.map(lambda x: _abstract(x, batched), self._stacked_shapes(tree))

    def replicate(self, tree: PyTree, specs: PyTree = REPLICATED) -> PyTree:
        """Copies arrays that all nodes share to the devices, sharded within a node by `specs`."""
        return jax.tree.map(
            lambda x, spec: _put_whole(x, self.shared(spec)), tree, jax.tree.broadcast(specs, tree)
        )

    def shared(self, specs: PyTree) -> PyTree:
        """Returns shardings for arrays without a node axis, given their PartitionSpecs."""
        mesh = self.mesh
        return None if mesh is None else jax.tree.map(lambda spec: NamedSharding(mesh, spec), specs)

    def abstract_shared(self, tree: PyTree, specs: PyTree = REPLICATED) -> PyTree:
        """Returns `ShapeDtypeStruct`s for arrays that all nodes share, sharded by `specs`."""
        return jax.tree.map(
            lambda x, spec: _abstract(x, self.shared(spec)), tree, jax.tree.broadcast(specs, tree)
        )

    def row_specs(self, batch: PyTree) -> PyTree:
        """Returns PartitionSpecs that split a batch's leading axis over one node's devices.

        An array whose leading axis does not divide evenly is replicated.
        """
        sizes = {} if self.mesh is None else self.mesh.shape
        axes = tuple(axis for axis in self.batch_axes if axis in sizes)
        shards = math.prod(sizes[axis] for axis in axes)

        def spec(x: Any) -> PartitionSpec:
            return (
                PartitionSpec(axes) if axes and x.ndim and x.shape[0] % shards == 0 else REPLICATED
            )

        return jax.tree.map(spec, batch)

    def fetch(self, x: jax.Array | np.ndarray) -> np.ndarray:
        """Copies an array to the host. If it spans processes, all of them must call this."""
        return to_host(x)

    def fetch_own(self, x: jax.Array | np.ndarray) -> np.ndarray:
        """Copies to the host the slices of `x` [nodes, ...] that belong to this process's nodes."""
        if isinstance(x, np.ndarray) or x.is_fully_addressable:
            return np.asarray(x)
        rows = {shard.index[0].start or 0: shard.data for shard in x.addressable_shards}
        firsts = self.own[:: self.nodes_per_device]
        return np.concatenate([np.asarray(rows[node]) for node in firsts])

    def gather_own(self, rows: np.ndarray) -> np.ndarray:
        """Gathers per-node values from all processes into a host array of shape [all nodes, ...].

        `rows` has one entry for each node that this process trains.
        """
        if len(self.own) == self.n:
            return rows
        pairs = multihost_utils.process_allgather((np.asarray(self.own), rows), tiled=True)
        order, gathered = (np.asarray(part) for part in pairs)
        return gathered[np.unique(order, return_index=True)[1]]  # a node may span processes

    def _stacked_shapes(self, tree: PyTree) -> PyTree:
        return jax.tree.map(lambda x: jax.ShapeDtypeStruct((self.n, *x.shape), x.dtype), tree)

    def _map(self, f: Callable[..., Any], tree: PyTree, specs: PyTree) -> PyTree:
        """Applies `f(leaf, sharding)` to every leaf. `specs` is a prefix of `tree`."""

        def map_subtree(spec: PartitionSpec, subtree: PyTree) -> PyTree:
            sharding = self.shardings(spec)
            return jax.tree.map(lambda x: f(x, sharding), subtree)

        return jax.tree.map(map_subtree, specs, tree)

    def _put(
        self, rows: np.ndarray, of_nodes: tuple[int, ...], sharding: NamedSharding | None
    ) -> jax.Array:
        if sharding is None:
            return jax.device_put(rows.copy())  # `jnp.asarray` would compile for each shape.
        at = {node: row for row, node in enumerate(of_nodes)}

        def part(index: Any) -> np.ndarray:
            first, last, _ = index[0].indices(self.n)
            return rows[(slice(at[first], at[first] + last - first), *index[1:])]

        return jax.make_array_from_callback((self.n, *rows.shape[1:]), sharding, part)


def to_host(x: jax.Array | np.ndarray) -> np.ndarray:
    """Copies an array to the host. If it spans processes, all of them must call this."""
    if isinstance(x, np.ndarray) or x.is_fully_addressable:
        return np.asarray(x)
    if x.is_fully_replicated:
        return np.asarray(x.addressable_data(0))
    return np.asarray(multihost_utils.process_allgather(x, tiled=True))


def uncached_to_host(x: jax.Array | np.ndarray) -> np.ndarray:
    """Returns the values of one process's array on the host. On a CPU, they are a view of it.

    An array would keep its copy from an accelerator for as long as it lives, so a twin is asked.
    """
    if isinstance(x, np.ndarray):
        return x
    shards = [shard.data for shard in x.addressable_shards]
    return np.asarray(jax.make_array_from_single_device_arrays(x.shape, x.sharding, shards))


def _put_whole(x: Any, sharding: jax.sharding.Sharding | None) -> jax.Array:
    """Copies a host array to `sharding`, or to the default device if that is None."""
    if sharding is None:
        # An array that is committed to another device would move the computation there.
        is_elsewhere = isinstance(x, jax.Array) and default_device() not in x.devices()
        return jax.device_put(jax.device_get(x)) if is_elsewhere else jnp.asarray(x)
    if isinstance(x, jax.Array) and x.sharding == sharding:
        return x
    if isinstance(x, jax.Array) and is_key(x):
        data = _put_whole(jax.random.key_data(x), sharding)
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))
    if isinstance(x, jax.Array) and len(x.devices()) == 1 and sharding.is_fully_replicated:
        return _replicated(x, sharding)
    x = np.asarray(x)
    return jax.make_array_from_callback(x.shape, sharding, lambda index: x[index])


def _replicated(x: jax.Array, sharding: jax.sharding.Sharding) -> jax.Array:
    """Replicates an array so that each device holds it once, however many callers ask for it."""
    key = id(x), sharding
    if (found := _COPIES.get(key)) is None:
        devices = sharding.addressable_devices
        parts = [x if {each} == x.devices() else jax.device_put(x, each) for each in devices]
        found = jax.make_array_from_single_device_arrays(x.shape, sharding, parts)
        _COPIES[key] = found
        weakref.finalize(x, _COPIES.pop, key, None)  # Another array may get the same id.
    return found


def _abstract(x: Any, sharding: NamedSharding | None) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)
