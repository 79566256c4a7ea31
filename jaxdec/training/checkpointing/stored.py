"""Reads one node's state, or the mean over nodes, from a checkpoint.

The memory needed does not grow with the number of nodes.
"""

import dataclasses
import functools
import json
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp

from jaxdec import storage
from jaxdec._typing import PyTree
from jaxdec.errors import CheckpointError, ConfigError
from jaxdec.training.checkpointing import checksums, migration, per_node
from jaxdec.training.checkpointing.frozen_files import stacked_frozen
from jaxdec.training.checkpointing.retries import retried
from jaxdec.training.checkpointing.stored_arrays import (
    Index,
    StoredArray,
    mean_of,
    open_tree,
    place,
    row_of,
)
from jaxdec.training.state import push_weights


def steps(workdir: storage.Path) -> dict[int, list[storage.Path]]:
    """Returns {step: the folders with the nodes' saved states} for each complete checkpoint."""
    stacked = stacked_steps(workdir)
    latest = max(stacked, default=-1)
    by_node = retried(f"listing {workdir}", lambda: per_node.complete_steps(workdir, latest))
    return by_node | {step: [workdir] for step in stacked}


def stacked_steps(workdir: storage.Path) -> list[int]:
    """Returns the steps of the checkpoints that store all nodes stacked along a leading axis."""
    folder = workdir / "checkpoints"
    return retried(
        f"listing {folder}", lambda: ocp.utils.checkpoint_steps(folder) if folder.is_dir() else []
    )


class StoredState:
    """A checkpoint that is read on demand. No method waits for other processes.

    Args:
      workdir: The run's workdir.
      step: The step of the checkpoint.
      folders: Where the nodes were saved: one folder for all nodes, or one folder per node. Each
        has a checkpoints/ subfolder. By default, the workdir is searched for these folders.

    Attributes:
      step: The step of the checkpoint.
      tree: The saved `TrainState`, as nested dicts of `StoredArray`s.
      nodes: The number of saved nodes.
      weights: How much each node counts when the models are averaged. Only push-sum algorithms such
        as `sgp` have these weights. None means that all nodes count equally.
    """

    def __init__(self, workdir: storage.Path, step: int, folders: Sequence[storage.Path] = ()):
        self.step, self._workdir = step, workdir
        folders = folders or steps(workdir).get(step, [workdir])
        self._folders = [storage.absolute(folder) for folder in folders]
        self._paths = [folder / "checkpoints" / str(step) for folder in self._folders]
        try:
            self.tree = open_tree([path / "state" for path in self._paths])
        except CheckpointError:
            self.verify()  # Names the damaged file, if that is the cause.
            raise
        self.nodes: int = jax.tree.leaves(self.tree["params"])[0].shape[0]
        self._version = self._manifest()
        self.weights = push_weights(self.tree.get("opt_state"))
        if self.weights is not None:
            self.weights = np.stack(list(self.weights.rows()))
            weighted = functools.partial(
                dataclasses.replace, weights=self.weights / self.weights.mean()
            )
            self.tree["params"] = jax.tree.map(weighted, self.tree["params"])

    def log(self) -> dict[str, Any]:
        """Returns the JSON metadata of the checkpoint.

        Its key "window" has the training metrics that were not yet logged. Its key "dtypes", which
        jaxdec 0.1.0 did not write, has the dtypes in which the model uses its parameters. Versions
        after 0.2.0 add "bytes_sent", the bytes that a node has sent so far, and "paths", which
        `model_files.ambiguous_paths` describes.
        """
        path = self._paths[0] / "log" / "metadata"
        return retried(f"reading {path}", lambda: json.loads(path.read_bytes()))

    def verify(self, *, models_only: bool = False) -> None:
        """Raises `DamagedCheckpointError` if a checksum is wrong.

        With `models_only`, the optimizer state is skipped, except in checkpoints of version 0.1.
        """
        for folder in dict.fromkeys(self._folders):
            checksums.verify(folder, self.step, models_only=models_only)

    def arrays(self, like: PyTree) -> dict[str, Any]:
        """Returns lazy handles to the checkpoint's arrays, keyed by dotted path.

        `like` is a `TrainState`, a dict of some of its fields, or a `Selection`. If an earlier
        jaxdec version saved an array under another path, the key is the array's path in `like`.
        """
        wanted = migration.named_leaves(like)
        saved = {part: self.tree.get(part) for part in like} if type(like) is dict else self.tree
        frozen = functools.partial(stacked_frozen, self._workdir, self.nodes)
        arrays = migration.upgraded(migration.named_leaves(saved), wanted, frozen)
        if isinstance(like, migration.Selection):
            return {name: x for name, x in arrays.items() if name in like}
        return arrays

    def difference(self, like: PyTree) -> str | None:
        """Describes an array whose per-node shape differs from that in `like`, if there is one."""
        return migration.difference(self.arrays(like), migration.named_leaves(like))

    def check_matches(self, like: PyTree) -> None:
        """Raises `CheckpointError` unless the saved arrays have the per-node shapes of `like`."""
        if difference := self.difference(like):
            raise CheckpointError(
                f"{self._paths[0]} was saved with a different model or optimizer: {difference}; "
                "use the original model and optimizer, or another workdir"
            )

    def node(self, arrays: PyTree, i: int) -> PyTree:
        """Reads node `i`'s slice of each array in `arrays`, a pytree of this checkpoint's arrays.

        The result is in host memory.

        Raises:
          IndexError: There is no such node.
          CheckpointError: The checkpoint was deleted or replaced after it was opened.
        """
        if not -self.nodes <= i < self.nodes:
            raise IndexError(f"node {i} does not exist; the run has {self.nodes} nodes")
        if self._manifest() != self._version:
            raise CheckpointError(
                f"node {i} cannot be read because its checkpoint {self._paths[0]} was "
                "deleted or replaced after it was opened; call jaxdec.load again"
            )
        return jax.tree.map(lambda x: row_of(x, i % self.nodes), arrays)

    def restore(self, like: PyTree, sources: Sequence[int] | None) -> PyTree:
        """Reads the shards that this process needs for `like`, without verifying checksums.

        Args:
          like: A `TrainState`, or a dict of some of its fields, with the target shapes, dtypes and
            shardings. Leaves that are NumPy arrays are restored to host memory.
          sources: For each node of `like`, the index of the saved node to read. If None, every node
            gets the mean.

        Raises:
          CheckpointError: The checkpoint cannot be read, or does not match `like`.
        """
        self.check_matches(like)
        arrays = self.arrays(like)

        def leaf(name: str, target: Any) -> Any:
            if name == "step":
                return place(lambda _: np.asarray(self.step), target)
            return _restore_array(arrays[name], target, sources)

        return migration.map_named(leaf, like)

    def _manifest(self) -> bytes | None:
        """Returns the bytes of Orbax's manifest file, or None if the checkpoint was deleted.

        Every save writes a different manifest, so a change shows that the checkpoint was replaced.
        """
        path = self._paths[0] / "state" / "manifest.ocdbt"
        return retried(f"reading {path}", lambda: path.read_bytes() if path.exists() else None)


def latest(workdir: storage.Path, named: str | None = None) -> StoredState:
    """Opens a workdir's newest checkpoint. `named` is how error messages refer to the workdir.

    Raises:
      ConfigError: There is no checkpoint.
    """
    if not (found := steps(workdir)):
        named = named or f"workdir={workdir}"
        raise ConfigError(f"{named} holds no checkpoint yet; wait until that run has saved one")
    return StoredState(workdir, max(found), found[max(found)])


def _restore_array(saved: Any, like: Any, sources: Sequence[int] | None) -> Any:
    means: dict[str, np.ndarray] = {}  # The nodes of a process share each shard of the mean.

    def row(node: int, index: Index) -> np.ndarray:
        if sources is not None:
            return row_of(saved, sources[node], index)
        if str(index) not in means:  # Counters and PRNG keys are copied rather than averaged.
            is_float = jnp.issubdtype(saved.dtype, jnp.inexact)
            means[str(index)] = mean_of(saved, index) if is_float else row_of(saved, 0, index)
        return means[str(index)]

    def shard(index: Index) -> np.ndarray:
        wanted = range(like.shape[0])[index[0]]
        reads_all = sources is not None and [sources[i] for i in wanted] == [*range(saved.shape[0])]
        if reads_all and isinstance(saved, StoredArray):
            return np.stack(list(saved.rows(index[1:])))
        return np.stack([row(node, index[1:]) for node in wanted])

    return place(shard, like)
