"""Reads checkpoints: the whole state, one node, or the mean over nodes.

The memory needed does not grow with the number of nodes.
"""

import contextlib
import dataclasses
import functools
import itertools
import json
import shutil
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import jax
import jax.numpy as jnp
import numpy as np

from jaxdec import storage
from jaxdec._lazy import lazy_imports
from jaxdec._typing import PyTree
from jaxdec.errors import CheckpointError, ConfigError, DamagedCheckpointError
from jaxdec.migration import arrays as migration
from jaxdec.migration import momentum
from jaxdec.storage import as_checkpoint_error, is_corruption, retried
from jaxdec.workdir import (
    across_nodes,
    array_names,
    checksums,
    evaluation_point,
    per_node,
    scale_state,
)
from jaxdec.workdir.state import push_weights
from jaxdec.workdir.stored_arrays import (
    Index,
    StoredArray,
    StoredPoint,
    mean_of,
    open_tree,
    place,
    row_of,
)

with lazy_imports():
    import orbax.checkpoint as ocp

MILESTONE = "milestone"  # An empty file in a checkpoint that became a milestone after its save.


def steps(workdir: storage.Path) -> dict[int, list[storage.Path]]:
    """Returns {step: the folders with the nodes' saved states} for each complete checkpoint."""
    stacked = stacked_steps(workdir)
    latest = max(stacked, default=-1)
    by_node = retried(f"listing {workdir}", lambda: per_node.complete_steps(workdir, latest))
    return by_node | {step: [workdir] for step in stacked}


def stacked_steps(workdir: storage.Path) -> list[int]:
    """Returns the steps of the checkpoints that store all nodes stacked along a leading axis."""
    folder = workdir / "checkpoints"
    return retried(f"listing {folder}", lambda: ocp.utils.checkpoint_steps(storage.strict(folder)))


def is_milestone(folder: storage.Path, step: int) -> bool:
    """Returns whether the checkpoint of `step` is one that is never deleted."""
    path = folder / "checkpoints" / str(step) / "log" / "metadata"

    def read() -> bool:
        try:
            is_marked = storage.strict(path.parent.parent / MILESTONE).exists()
            return is_marked or "milestone" in json.loads(path.read_bytes())
        except (FileNotFoundError, ValueError):  # It is unfinished or damaged.
            return False

    return retried(f"reading {path}", read)


def set_aside(workdir: storage.Path, step: int) -> str | None:
    """Moves this disk's files of a damaged checkpoint to damaged/, and returns one new path."""
    aside = None
    for folder in (workdir, *per_node.folders(workdir)):
        if (path := folder / "checkpoints" / str(step)).exists():
            aside = folder / "damaged" / str(step)
            with as_checkpoint_error(f"moving {path} to {aside}"):
                aside.parent.mkdir(exist_ok=True)
                shutil.rmtree(aside, ignore_errors=True)
                path.rename(aside)
                for record in (folder / checksums.FOLDER).glob(f"{step}.*.json"):
                    record.unlink()
    return None if aside is None else str(aside)


class Saved(Protocol):
    """A checkpoint as the processes of a run read it together. See `StoredState`."""

    @property
    def step(self) -> int: ...
    @property
    def nodes(self) -> int: ...
    def verify(self) -> None: ...
    def names(self) -> list[str]: ...
    def log(self) -> dict[str, Any]: ...
    def window(self) -> list[dict[str, list[float]]]: ...
    def restore(self, like: PyTree, sources: Sequence[int] | None) -> PyTree: ...


class StoredState:
    """A checkpoint that is read on demand. Only `restore` may wait for other processes.

    Its methods raise `DamagedCheckpointError` if the checkpoint's content is wrong, and
    `CheckpointError` if it cannot be read for another reason.

    Args:
      workdir: The run's workdir.
      step: The step of the checkpoint.
      folders: Where the nodes were saved: one folder for all nodes, or one folder per node. Each
        has a checkpoints/ subfolder. By default, the workdir is searched for these folders.
      alone: Whether this process verifies all files, instead of its share.

    Attributes:
      step: The step of the checkpoint.
    """

    def __init__(
        self,
        workdir: storage.Path,
        step: int,
        folders: Sequence[storage.Path] = (),
        *,
        alone: bool = False,
    ):
        self.step, self._workdir, self._alone = step, workdir, alone
        folders = folders or steps(workdir).get(step, [workdir])
        self._folders = [storage.absolute(folder) for folder in folders]
        self._paths = [folder / "checkpoints" / str(step) for folder in self._folders]
        self._is_verified = False
        self._pinned: bytes | None = None

    @functools.cached_property
    def _opened(self) -> PyTree:
        """The saved arrays."""
        self._check_unchanged("the state")
        with self._reading():
            tree = open_tree([path / "state" for path in self._paths])
        has_one_row = any(x.shape[0] == 1 for x in jax.tree.leaves(tree["params"]))
        if has_one_row and (nodes := self.log().get("nodes")):
            tree = jax.tree.map(functools.partial(_for_all, nodes), tree)
        return tree

    @functools.cached_property
    def tree(self) -> PyTree:
        """The saved `TrainState`, as nested dicts of `StoredArray`s."""
        tree, masses = dict(self._opened), self._masses
        for part, weights in dict(params=self.weights, statistics=masses, opt_state=masses).items():
            if weights is not None and part in tree:
                weighted = functools.partial(dataclasses.replace, weights=weights / weights.mean())
                tree[part] = jax.tree.map(weighted, tree[part])
        return tree

    @functools.cached_property
    def model(self) -> dict[str, Any]:
        """The "params" at their `evaluation_point`, and the "statistics"."""
        arrays = array_names.named_leaves(self.tree)

        def weights(name: str, y: StoredArray) -> StoredArray:
            others = tuple(arrays[each] for each in self._sources.get(name, ()))
            return StoredPoint(**vars(y), others=others) if others else y

        params = array_names.map_named(weights, {"params": self.tree["params"]})
        return params | {"statistics": self.tree.get("statistics")}

    @functools.cached_property
    def _sources(self) -> dict[str, tuple[str, str]]:
        return evaluation_point.sources(array_names.named_leaves(self.tree))

    @functools.cached_property
    def nodes(self) -> int:
        """The number of saved nodes."""
        return jax.tree.leaves(self._opened["params"])[0].shape[0]

    @functools.cached_property
    def weights(self) -> Any:
        """How much each node counts in the mean model, or None if all count equally.

        They are the run's masses, times the weights of a push-sum algorithm such as `sgp`.
        """
        weights = push_weights(self._opened.get("opt_state"), self._opened["params"])
        if weights is None or not self.log().get("pushes", True):
            return self._masses
        with self._reading():
            rows = np.stack(list(weights.rows())) * (1 if self._masses is None else self._masses)
        return None if (rows == rows[0]).all() else rows

    @functools.cached_property
    def _masses(self) -> np.ndarray | None:
        return np.array(masses) if (masses := self.log().get("masses")) else None

    def log(self) -> dict[str, Any]:
        """Returns the JSON metadata of the checkpoint.

        Any key but the first may be missing:

        - "window": the training metrics that were not yet logged.
        - "dtypes": the dtypes in which the model uses its parameters.
        - "bytes_sent": the bytes that a node has sent so far.
        - "paths": the result of `model_files.ambiguous_paths`.
        - "data": a `data_order.DataPosition`.
        - "milestone": whether the checkpoint is never deleted.
        - "nodes": the number of nodes, if their common state is saved once.
        - "pushes": `Program.pushes`.
        - "masses": `Program.masses`.
        - "group": `Placement.group`.
        """
        path = self._paths[0] / "log" / "metadata"
        with self._reading():
            return retried(f"reading {path}", lambda: json.loads(path.read_bytes()))

    def window(self) -> list[dict[str, list[float]]]:
        """Returns the training metrics that were not logged yet when the checkpoint was saved."""
        return self.log()["window"]

    def verify(self, *, models_only: bool = False) -> None:
        """Raises `DamagedCheckpointError` if a checksum is wrong.

        With `models_only`, the optimizer state is skipped where it has its own checksums, unless
        the models depend on it.
        """
        if not self._is_verified:
            self._verify(models_only)
            if models_only and self._sources:
                self.verify()
        self._is_verified |= not models_only

    def _verify(self, models_only: bool = False) -> None:
        for folder in dict.fromkeys(self._folders):
            checksums.verify(folder, self.step, models_only=models_only, alone=self._alone)

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        """Finds out whether a failed read is due to damage: by checksums, or else by its error."""
        try:
            yield
        except CheckpointError as error:
            self._verify()
            has_checksums = all(checksums.is_noted(folder, self.step) for folder in self._folders)
            if is_corruption(error.__cause__) and not has_checksums:
                raise DamagedCheckpointError(str(error)) from error
            raise

    def names(self) -> list[str]:
        """Returns the dotted paths of the saved arrays."""
        return list(array_names.named_leaves(self.tree))

    def as_saved(self, like: PyTree) -> PyTree:
        """Returns a state with None for the arrays that a checkpoint of its run need not have."""
        return migration.as_saved(like, set(self.names()))

    def arrays(self, like: PyTree) -> dict[str, Any]:
        """Returns lazy handles to the checkpoint's arrays, keyed by dotted path.

        `like` is a `TrainState`, a dict of some of its fields, or a `Selection`. If an array was
        saved under another path, the key is its path in `like`. A dict gets the arrays of `model`.
        """
        wanted = array_names.named_leaves(like)
        saved = self.tree
        if type(like) is dict:
            saved = {part: (self.tree | self.model).get(part) for part in like}
        named = array_names.named_leaves(saved)
        arrays = migration.upgraded(named, wanted, self._workdir, self.nodes)
        arrays = momentum.upgraded(arrays, wanted, self._workdir, self.step, self.nodes)
        # A checkpoint of a run with another dtype may lack the loss scale, or have an unused one.
        first = array_names.named_leaves({"statistics": scale_state.initial({}, (self.nodes,))})
        arrays = {k: x for k, x in (first | arrays).items() if k in wanted or k not in first}
        if isinstance(like, array_names.Selection):
            return {name: x for name, x in arrays.items() if name in like}
        return arrays

    def difference(self, like: PyTree) -> str | None:
        """Describes an array whose per-node shape differs from that in `like`, if there is one."""
        return array_names.difference(self.arrays(like), array_names.named_leaves(like))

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
        self._check_unchanged(f"node {i}")
        with self._reading():
            return jax.tree.map(lambda x: row_of(x, i % self.nodes), arrays)

    def restore(self, like: PyTree, sources: Sequence[int] | None) -> PyTree:
        """Reads the shards that this process needs for `like`, without verifying checksums.

        If the arrays of `like` span several processes, all of them must call this method.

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
        readers = itertools.count()

        def leaf(name: str, target: Any) -> Any:
            if name == "step":
                return place(lambda _: np.asarray(self.step), target)
            if _is_read_together(arrays[name], target, sources):
                return across_nodes.read_mean(arrays[name], target, next(readers))
            return place(shard_reader(arrays[name], target, sources), target)

        with self._reading():
            return array_names.map_named(leaf, like)

    def pin(self) -> None:
        """Makes later reads fail if the checkpoint is replaced. The first read does that too."""
        if self._pinned is None:
            self._pinned = self._manifest()

    def _check_unchanged(self, what: str) -> None:
        self.pin()
        if self._manifest() != self._pinned:
            raise CheckpointError(
                f"{what} cannot be read because its checkpoint {self._paths[0]} was "
                "deleted or replaced after it was opened; call jaxdec.load again"
            )

    def _manifest(self) -> bytes | None:
        """Returns the bytes of Orbax's manifest file, or None if the checkpoint was deleted.

        Every save writes a different manifest, so a change shows that the checkpoint was replaced.
        """
        return storage.read_if_exists(self._paths[0] / "state" / "manifest.ocdbt")


def latest(workdir: storage.Path, named: str | None = None, step: int | None = None) -> StoredState:
    """Opens a workdir's newest checkpoint, or that of `step`.

    `named` is how error messages refer to the workdir.

    Raises:
      ConfigError: There is no such checkpoint.
    """
    named = named or f"workdir={workdir}"
    storage.check_holds_arrays(workdir, named)
    if not (found := steps(workdir)):
        raise ConfigError(f"{named} holds no checkpoint yet; wait until that run has saved one")
    step = max(found) if step is None else step
    if step not in found:
        kept = ", ".join(map(str, sorted(found)))
        raise ConfigError(f"{named} holds no checkpoint of step {step}; use one of {kept}")
    return StoredState(workdir, step, found[step])


def _for_all(nodes: int, x: StoredArray) -> StoredArray:
    """Lets an array that was saved once stand for all nodes."""
    if x.shape[:1] != (1,):
        return x
    return dataclasses.replace(x, shape=(nodes, *x.shape[1:]), is_shared=True)


def _is_read_together(saved: Any, like: Any, sources: Sequence[int] | None) -> bool:
    """Returns whether the nodes of several processes all need the same floating-point numbers."""
    sharding = getattr(like, "sharding", None)
    if sharding is None or sharding.is_fully_addressable or not isinstance(saved, StoredArray):
        return False
    has_floats = jnp.issubdtype(saved.dtype, jnp.inexact) and 0 not in saved.shape
    return has_floats and (sources is None or saved.is_shared)


def shard_reader(saved: Any, like: Any, sources: Sequence[int] | None) -> Callable[[Index], Any]:
    """Returns a function that reads one shard of `like`. See `StoredState.restore`."""
    if getattr(saved, "is_shared", False):
        sources = None
    # For each shard, the source that was read last and its values. Neighbours often share it.
    recent: dict[str, tuple[int | None, np.ndarray]] = {}

    def read(source: int | None, index: Index) -> np.ndarray:
        if source is None and jnp.issubdtype(saved.dtype, jnp.inexact):
            return mean_of(saved, index)
        return row_of(saved, source or 0, index)  # Counters and PRNG keys are not averaged.

    def row(node: int, index: Index) -> np.ndarray:
        source = None if sources is None else sources[node]
        if str(index) not in recent or recent[str(index)][0] != source:
            recent[str(index)] = source, read(source, index)
        return recent[str(index)][1]

    def shard(index: Index) -> np.ndarray:
        wanted = range(like.shape[0])[index[0]]
        reads_all = sources is not None and [sources[i] for i in wanted] == [*range(saved.shape[0])]
        if reads_all and isinstance(saved, StoredArray):
            return np.stack(list(saved.rows(index[1:])))
        return np.stack([row(node, index[1:]) for node in wanted])

    return shard
