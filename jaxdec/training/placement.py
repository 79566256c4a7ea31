"""Where a run's arrays lie: all nodes on one device, or one a device, on one host or many."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdec import nodes
from jaxdec._typing import PyTree
from jaxdec.models.adapters.base import is_key
from jaxdec.xla import compiler
from jaxdec.xla.dispatch import Lifted

REPLICATED = PartitionSpec()


@dataclasses.dataclass(frozen=True)
class Placement:
    """The lift of a run, and how arrays come to where it wants them and back.

    >>> placement = Placement(4)
    >>> placement.fetch(placement.lift(lambda x: 2 * x)(placement.put(np.arange(4)))).tolist()
    [0, 2, 4, 6]

    Attributes:
      n: number of nodes.
      mesh: of `nodes.make_mesh`, over the devices of all processes; None: simulated on one device.
      batch_axes: the mesh's, if it has them, whose devices share out a node's batch.
      compiler_options: XLA's, of what is lifted.
      vmapped: as of `nodes.simulate`.
    """

    n: int
    mesh: Mesh | None = None
    batch_axes: tuple[str, ...] = ("data",)
    compiler_options: compiler.Options | None = None
    vmapped: bool | None = None

    def lift(self, f: Callable[..., Any], *, out_shardings: PyTree = None, **kwargs: Any) -> Lifted:
        """`nodes.simulate` or `nodes.on_mesh` of a per-node function."""
        options = self.compiler_options
        if self.mesh is None:
            return nodes.simulate(f, vmapped=self.vmapped, compiler_options=options, **kwargs)
        return nodes.on_mesh(
            f, self.mesh, out_shardings=out_shardings, compiler_options=options, **kwargs
        )

    @property
    def platform(self) -> str:
        """Of the devices: "cpu", "gpu" or "tpu"."""
        devices = jax.devices() if self.mesh is None else self.mesh.devices.flat
        return devices[0].platform

    @property
    def replicated(self) -> NamedSharding | None:
        """The sharding of what all nodes share; None: it is on the one device."""
        return None if self.mesh is None else NamedSharding(self.mesh, PartitionSpec())

    @property
    def stacked(self) -> NamedSharding | None:
        """The sharding of arrays [n, ...] over nodes; None: they are on the one device."""
        if self.mesh is None:
            return None
        local = self.n // self.mesh.shape["node"]
        return NamedSharding(self.mesh, PartitionSpec(("node", "local") if local > 1 else "node"))

    def shardings(self, specs: PyTree) -> PyTree:
        """Of stacked arrays, by the PartitionSpecs of their trailing axes over "model"."""
        stacked = self.stacked

        def lies(spec: PartitionSpec) -> NamedSharding | None:
            if stacked is None:
                return None
            return NamedSharding(stacked.mesh, PartitionSpec(*stacked.spec, *spec))

        return jax.tree.map(lies, specs)

    @functools.cached_property
    def own(self) -> tuple[int, ...]:
        """The nodes that have a device in this process, which makes their batches."""
        if self.mesh is None:
            return tuple(range(self.n))
        by_node = self.mesh.devices.reshape(self.n, -1)
        here = jax.process_index()
        return tuple(i for i in range(self.n) if any(d.process_index == here for d in by_node[i]))

    def put(self, tree: PyTree, specs: PyTree = REPLICATED) -> PyTree:
        """Stacked arrays [n, ...] that every process has whole; only its own parts are copied.

        Args:
          tree: the arrays.
          specs: of their trailing axes over "model", a prefix tree.
        """
        whole = tuple(range(self.n))
        return self._map(lambda x, lies: self._put(np.asarray(x), whole, lies), tree, specs)

    def put_like(self, tree: PyTree, like: PyTree) -> PyTree:
        """Arrays that every process has whole, each where its like lies."""
        return jax.tree.map(lambda x, other: _put_whole(x, other.sharding), tree, like)

    @property
    def _batched(self) -> NamedSharding | None:
        """The sharding of batches [n, B, ...]: over nodes, and over the devices that share one."""
        stacked = self.stacked
        if stacked is None:
            return None
        axes = tuple(axis for axis in self.batch_axes if axis in stacked.mesh.axis_names)
        return NamedSharding(stacked.mesh, PartitionSpec(*stacked.spec, axes or None))

    def put_batch(self, batch: PyTree) -> PyTree:
        """The batch of this process's nodes [len(own), B, ...], as a part of all [n, B, ...]."""
        return jax.tree.map(lambda x: self._put(np.asarray(x), self.own, self._batched), batch)

    def spread(self, tree: PyTree, specs: PyTree = REPLICATED) -> PyTree:
        """One node's arrays [...], to all: [n, ...]."""
        stacked = jax.tree.map(lambda x: np.broadcast_to(np.asarray(x), (self.n, *x.shape)), tree)
        return self.put(stacked, specs)

    def abstract(self, tree: PyTree, specs: PyTree = REPLICATED) -> PyTree:
        """What `spread` would give of one node's arrays [...], as ShapeDtypeStructs [n, ...]."""
        return self.abstract_stacked(self._stacked_shapes(tree), specs)

    def abstract_stacked(self, tree: PyTree, specs: PyTree = REPLICATED) -> PyTree:
        """What `put` would give of arrays [n, ...], as ShapeDtypeStructs."""
        return self._map(_abstract, tree, specs)

    def abstract_batch(self, tree: PyTree) -> PyTree:
        """What `put_batch` would give of one node's batch [B, ...], as ShapeDtypeStructs."""
        batched = self._batched
        return jax.tree.map(lambda x: _abstract(x, batched), self._stacked_shapes(tree))

    def replicate(self, tree: PyTree) -> PyTree:
        """Arrays that every process has whole and all nodes share."""
        return jax.tree.map(lambda x: _put_whole(x, self.replicated), tree)

    def fetch(self, x: jax.Array | np.ndarray) -> np.ndarray:
        """The whole of an array, on every process: a collective where it lies on several."""
        if isinstance(x, np.ndarray) or x.is_fully_addressable:
            return np.asarray(x)
        if x.is_fully_replicated:
            return np.asarray(x.addressable_data(0))
        return np.asarray(multihost_utils.process_allgather(x, tiled=True))

    def fetch_own(self, x: jax.Array) -> np.ndarray:
        """The rows [len(own), ...] of this process's nodes, of an array [n, ...]."""
        if x.is_fully_addressable:
            return np.asarray(x)
        rows = {shard.index[0].start or 0: shard.data for shard in x.addressable_shards}
        return np.concatenate([np.asarray(rows[node]) for node in self.own])

    def gather_own(self, rows: np.ndarray) -> np.ndarray:
        """Rows [len(own), ...] of every process → [n, ...] on every process: a collective."""
        if len(self.own) == self.n:
            return rows
        pairs = multihost_utils.process_allgather((np.asarray(self.own), rows), tiled=True)
        order, gathered = (np.asarray(part) for part in pairs)
        return gathered[np.unique(order, return_index=True)[1]]  # a node may span processes

    def _stacked_shapes(self, tree: PyTree) -> PyTree:
        return jax.tree.map(lambda x: jax.ShapeDtypeStruct((self.n, *x.shape), x.dtype), tree)

    def _map(self, f: Callable[..., Any], tree: PyTree, specs: PyTree) -> PyTree:
        """f(leaf, its sharding) of every leaf below a spec."""

        def below(spec: PartitionSpec, subtree: PyTree) -> PyTree:
            lies = self.shardings(spec)
            return jax.tree.map(lambda x: f(x, lies), subtree)

        return jax.tree.map(below, specs, tree)

    def _put(
        self, rows: np.ndarray, of_nodes: tuple[int, ...], sharding: NamedSharding | None
    ) -> jax.Array:
        if sharding is None:
            return jnp.asarray(rows)
        at = {node: row for row, node in enumerate(of_nodes)}

        def part(index: Any) -> np.ndarray:
            first, last, _ = index[0].indices(self.n)
            return rows[(slice(at[first], at[first] + last - first), *index[1:])]

        return jax.make_array_from_callback((self.n, *rows.shape[1:]), sharding, part)


def _put_whole(x: Any, sharding: jax.sharding.Sharding | None) -> jax.Array:
    """An array that every process has whole; without a sharding, to the one device."""
    if sharding is None:
        return jnp.asarray(x)
    if isinstance(x, jax.Array) and is_key(x):
        data = _put_whole(jax.random.key_data(x), sharding)
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))
    x = np.asarray(x)
    return jax.make_array_from_callback(x.shape, sharding, lambda index: x[index])


def _abstract(x: Any, sharding: NamedSharding | None) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)
