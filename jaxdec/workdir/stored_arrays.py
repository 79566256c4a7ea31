"""Reads slices of the arrays in an Orbax checkpoint, without involving other processes."""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec._typing import PyTree
from jaxdec.migration import unmerged
from jaxdec.models.adapters.base import is_key, is_overwritten
from jaxdec.nodes import stacking
from jaxdec.storage import retried
from jaxdec.workdir import empty_arrays, evaluation_point

with lazy_imports():
    import orbax.checkpoint as ocp
    import tensorstore as ts

Index = tuple[slice, ...]


def kvstore_spec(folder: storage.Path) -> dict[str, Any]:
    """Returns the TensorStore spec of the key-value store that Orbax wrote to a folder."""
    return {"driver": "ocdbt", "base": storage.tensorstore_spec(folder)}


@dataclasses.dataclass(frozen=True)
class StoredArray:
    """An array on disk. Indexing reads only the chunks that the index touches.

    Attributes:
      folders: The Orbax checkpoint that holds the array, or one checkpoint per node, each with one
        slice of the leading axis.
      name: The array's name in the checkpoint.
      shape: The shape of the whole array.
      dtype: The stored dtype.
      weights: The weight of each node in the mean over nodes, or None for equal weights.
      is_shared: Whether the disk holds one row, which stands for all nodes.
    """

    folders: Sequence[storage.Path]
    name: str
    shape: tuple[int, ...]
    dtype: np.dtype
    weights: np.ndarray | None = None
    is_shared: bool = False

    def read(self, index: Index = ()) -> np.ndarray:
        """Reads `array[index]` from disk. The array must not be split over several checkpoints."""
        if self.is_shared:
            return np.broadcast_to(self.row(0), self.shape)[index]
        [folder] = self.folders
        return self._with_store(folder, lambda store: store[index].read().result())

    def row(self, i: int, index: Index = ()) -> np.ndarray:
        """Reads `array[i][index]` from disk, where `i` selects a node along the leading axis."""
        folder, row = (self.folders[0], i) if len(self.folders) == 1 else (self.folders[i], 0)
        row = 0 if self.is_shared else row
        return self._with_store(folder, lambda store: store[row][index].read().result())

    def rows(self, index: Index = ()) -> Iterator[np.ndarray]:
        """Yields `array[i][index]` for each node i, and decodes each chunk on disk only once."""
        if self.is_shared:
            yield from itertools.repeat(self.row(0, index), self.shape[0])
            return
        size = self._with_store(
            self.folders[0],
            lambda store: 1 if store.kvstore is None else store.chunk_layout.read_chunk.shape[0],
        )
        for first in range(0, self.shape[0], size):
            if size == 1:
                yield self.row(first, index)
            else:
                yield from self.read((slice(first, min(first + size, self.shape[0])), *index))

    def mean(self, index: Index = ()) -> np.ndarray:
        """Returns the mean of `array[i][index]` over nodes i, or the maximum of FP8 scales."""
        if self.is_shared:
            return self.row(0, index)
        rows = self.rows(index)
        if self.weights is not None:  # A node of weight 0 may not be finite.
            rows = itertools.compress(rows, self.weights)
        if is_overwritten(self.name):
            return functools.reduce(np.maximum, rows)
        if not jnp.issubdtype(self.dtype, jnp.inexact):
            return np.asarray(stacking.mean(np.stack(list(rows))))
        if self.weights is not None:
            rows = map(np.multiply, self.weights[self.weights > 0], rows)
        total = np.array(next(rows), np.promote_types(self.dtype, np.float32))
        for row in rows:
            total += row
            del row  # Free it before the next one is read.
        total *= 1 / self.shape[0]
        return total.astype(self.dtype, copy=False)

    def _with_store(self, folder: storage.Path, use: Callable[[Any], Any]) -> Any:
        if 0 in self.shape:
            return use(ts.array(np.zeros(self.shape, self.dtype)))
        spec = {
            "driver": "zarr",
            "kvstore": kvstore_spec(folder) | {"path": self.name},
            "fill_missing_data_reads": False,
        }
        return retried(
            f"reading {self.name} in {folder}", lambda: use(ts.open(spec, read=True).result())
        )


@dataclasses.dataclass(frozen=True)
class StoredPoint(StoredArray):
    """The `evaluation_point` of a stored parameter, which `others` of the optimizer determine."""

    others: tuple[StoredArray, ...] = ()

    def read(self, index: Index = ()) -> np.ndarray:
        if self.is_shared:
            return super().read(index)
        z, b1 = self.others
        return evaluation_point.model_weights(
            super().read(index), z.read(index), b1.read(index[:1])
        )

    def row(self, i: int, index: Index = ()) -> np.ndarray:
        z, b1 = self.others
        return np.asarray(
            evaluation_point.model_weights(super().row(i, index), z.row(i, index), b1.row(i))
        )


def row_of(x: StoredArray | np.ndarray, i: int, index: Index = ()) -> np.ndarray:
    """Returns `x[i][index]`, a slice of node `i`'s values, whether `x` is on disk or in memory."""
    return x.row(i, index) if isinstance(x, StoredArray) else x[i][index]


def mean_of(x: StoredArray | np.ndarray, index: Index = ()) -> np.ndarray:
    """Returns the mean of `x[i][index]` over all nodes i, whether `x` is on disk or in memory."""
    return x.mean(index) if isinstance(x, StoredArray) else np.asarray(stacking.mean(x))[index]


def open_tree(folders: Sequence[storage.Path]) -> PyTree:
    """Opens a checkpoint as a pytree of arrays that are read on demand.

    If there are several `folders`, each holds the checkpoint of one node, and their arrays are
    concatenated along the leading axis.
    """
    folders = [retried(f"reading {x}", functools.partial(unmerged.readable, x)) for x in folders]
    first = storage.strict(folders[0])
    metadata = retried(f"reading {first}", lambda: ocp.PyTreeCheckpointHandler().metadata(first))

    def stored(x: Any) -> StoredArray:
        shape = (len(folders) * x.shape[0], *x.shape[1:]) if x.shape else ()
        return StoredArray(folders, x.name, shape, np.dtype(x.dtype))

    tree = jax.tree.map(stored, metadata.tree)
    return empty_arrays.restore_empty(tree, functools.partial(StoredArray, folders, "empty"))


def place(read: Callable[[Index], np.ndarray], like: Any) -> Any:
    """Creates an array with the shape, dtype and sharding of `like`.

    `read(index)` is called to get the values of each shard that this process holds.

    If `like` is a NumPy array, so is the result.
    """
    if is_key(like):
        shape = jax.eval_shape(jax.random.key_data, like)
        data = place(read, jax.ShapeDtypeStruct(shape.shape, shape.dtype, sharding=like.sharding))
        return jax.random.wrap_key_data(data, dtype=like.dtype)

    shards: dict[str, np.ndarray] = {}  # With data parallelism, several devices hold each shard.

    def shard(index: Any) -> np.ndarray:
        if str(index) in shards:
            return shards[str(index)].copy()  # CPU devices would share the memory.
        return shards.setdefault(str(index), np.asarray(read(index), like.dtype))

    if isinstance(getattr(like, "sharding", None), jax.NamedSharding):
        return jax.make_array_from_callback(like.shape, like.sharding, shard)
    whole = shard((slice(None),) * like.ndim)
    return whole if isinstance(like, np.ndarray) else jax.device_put(whole)
